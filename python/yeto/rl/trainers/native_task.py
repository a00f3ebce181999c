# SPDX-License-Identifier: Apache-2.0
"""The policy-gradient task of the PyTorch backend: a causal language model without data."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

import torch

from yeto.backends.pretrained import load_tokenizer
from yeto.backends.serving import ServingFiles
from yeto.backends.torch._context_parallel import group_of, whole
from yeto.backends.torch.model import TrainableModel, disable_dropout
from yeto.decoder import linear_attention
from yeto.decoder.head import Sampler
from yeto.errors import YetoError
from yeto.kernels.attention import Attention
from yeto.learner.base import BaseFolder
from yeto.learner.model.stop_rows import inherited_rows
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.rl.algorithms import AlgorithmSpec
from yeto.rl.trainers.batch_loss import BatchLoss, split_scores
from yeto.rl.trainers.native_batch import Bin, PolicyBatch, collate
from yeto.rl.trainers.port import Scores
from yeto.rl.trainers.value_head import ValueHead
from yeto.tasks.causal_lm import prefixes
from yeto.tasks.causal_lm.artifact import Saver
from yeto.tasks.causal_lm.batch import Batch
from yeto.tasks.causal_lm.check import check_policy
from yeto.tasks.causal_lm.logprobs import TargetLogprobs
from yeto.tasks.causal_lm.model import load_adapted
from yeto.tasks.causal_lm.task import CausalModel
from yeto.text._image_limits import ImageLimits
from yeto.text.processor import ImageProcessor

_CHECK_TOKENS = 8
_KEYS_COST = 1 / 32  # The `repeat_cost` of attention, if all layers are recomputed.


class PolicyLoss:
    """The `Loss` of a policy. It keeps the scores of the samples that it sees in `scores`."""

    def __init__(self, model: TrainableModel, options: Options, spec: AlgorithmSpec) -> None:
        self.logprobs = TargetLogprobs(model.model, options.loss_chunk, model.compute, model.run)
        self.sampler = Sampler(
            options.rollout_temperature, options.rollout_top_k, options.rollout_top_p
        )
        self.value_head: ValueHead | None = None
        self.scores: dict[int, Scores] = {}
        self._model = model
        self._batch_loss = BatchLoss(spec)
        self._scale = 1.0

    def scale_gradients(self, factor: float) -> None:
        """The optimizer calls this whenever it begins to accumulate."""
        self._scale = factor
        if self.value_head is not None:
            self.value_head.clear()

    def __call__(self, batch: PolicyBatch) -> torch.Tensor:
        loss = self._model.run(lambda: self._sum(batch))
        value = loss.detach() if batch.inputs.is_counted else 0
        return value + self._scale * (loss - loss.detach())

    def score(self, batches: Iterable[PolicyBatch], sampler: Sampler) -> None:
        with torch.no_grad():
            for batch in batches:
                self._model.run(partial(self._forward, batch.to(self._model.device), sampler))

    def _forward(
        self, batch: PolicyBatch, sampler: Sampler
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor | None]:
        """The fields of `Scores`, over all targets."""
        (logprobs, truncated, hidden), join = self.logprobs.own_targets(batch.inputs, sampler)
        values = join(self.value_head(hidden)) if self.value_head else None
        found = join(logprobs), join(truncated), values
        scores = split_scores(list(batch.samples.values()), *found)
        self.scores.update(zip(batch.samples, scores, strict=True))
        return found

    def _sum(self, batch: PolicyBatch) -> torch.Tensor:
        return self._batch_loss(list(batch.samples.values()), *self._forward(batch, self.sampler))


class PolicyTask(CausalModel):
    loss: PolicyLoss

    @classmethod
    def check(cls, options: Options) -> dict[str, Any]:
        return check_policy(options)

    def __init__(
        self, options: Options, base: BaseFolder, ranks: Ranks, spec: AlgorithmSpec
    ) -> None:
        self.tokenizer = load_tokenizer(base, options.trains_vocabulary)
        self._token_ids = inherited_rows(options)
        self._load_model(options, base, ranks)
        self._saver = Saver(self.model, options, base, ServingFiles(base, self.tokenizer))
        self._set_losses(ranks, spec)

    def _set_losses(self, ranks: Ranks, spec: AlgorithmSpec) -> None:
        options, base = self._options, self._base
        self.loss = self.reference_loss = PolicyLoss(self.model, options, spec)
        ids = torch.arange(_CHECK_TOKENS)
        probe = Batch(ids[None], ids, ids + 1, _CHECK_TOKENS, ())
        self._choose_kernels(self.model, self.loss.logprobs, probe)
        disable_dropout(self.model.model)
        if spec.kl_coef and options.tuning == "full":
            copy = load_adapted(options, base, ranks, images=self.processor is not None)
            copy.model.eval()
            self.reference_loss = PolicyLoss(copy, options, spec)
            self._choose_kernels(copy, self.reference_loss.logprobs, probe)
        if spec.has_values:
            if not self.loss.logprobs.selective:
                what = "a value head needs hidden states, which this model does not expose"
                raise YetoError("E_MODEL", what, options.model, "use --rl-algorithm grpo")
            width = self.model.base.get_output_embeddings().weight.shape[1]
            self.loss.value_head = ValueHead(width, self.model.device, spec.value_lr, ranks)

    def collate(self, sequences: Sequence[Bin]) -> PolicyBatch:
        if group := group_of(sequences):
            batch = collate(whole(sequences), packed=True)
            return replace(batch, inputs=replace(batch.inputs, group=group))
        return collate(sequences, self.packing)

    def count_positions(self, sequences: Sequence[Bin], batch: Any) -> int:
        """With the varlen kernel, a token that repeats another row's keeps only its keys and
        values. Otherwise, and in recurrent layers, it counts in full."""
        tokens = super().count_positions(sequences, batch)
        is_cheap = self.kernels.uses(Attention) and self.repeat_cost == _KEYS_COST
        shared = prefixes.find(batch.inputs) if is_cheap and not batch.inputs.group else None
        if shared is None:
            return tokens
        config = self.model.base.config.get_text_config()
        heads, hidden = config.num_attention_heads, config.hidden_size
        head_dim = getattr(config, "head_dim", None) or hidden // heads
        keys_and_values = 2 * (getattr(config, "num_key_value_heads", None) or heads) * head_dim
        # A computed token also keeps at least eight vectors of the hidden size.
        share = keys_and_values / (keys_and_values + 8 * hidden)
        return len(shared.kept) + int(share * (tokens - len(shared.kept)))

    @cached_property
    def repeat_cost(self) -> float:
        """The memory of a token that repeats another row's, as a share of a computed token's. It
        needs only its keys and values, or all inputs of a recurrent layer."""
        if not self.shares_prefixes:
            return 1
        return 1 / 2 if linear_attention.install(self.model.base) else _KEYS_COST

    def set_chat(self, stop_ids: Sequence[int], uses_template: bool) -> None:
        arguments = self._options.recipe.get("template_arg", ())
        serving = ServingFiles(self._base, self.tokenizer, stop_ids, uses_template, arguments)
        self._saver = replace(self._saver, serving=serving)

    @contextmanager
    def reference(self) -> Iterator[PolicyLoss]:
        """Gives what scores samples under the base model."""
        if self._options.tuning == "full":
            assert self.reference_loss is not self.loss, (
                "only a KL penalty loads the base model again"
            )
            yield self.reference_loss
        else:
            with self.model.model.disable_adapter():
                yield self.loss


class ImagePolicyTask(PolicyTask):
    def __init__(
        self, options: Options, base: BaseFolder, ranks: Ranks, spec: AlgorithmSpec
    ) -> None:
        self.processor = ImageProcessor(base.path, *ImageLimits.of(options.recipe))
        super().__init__(options, base, ranks, spec)
