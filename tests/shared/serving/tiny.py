# SPDX-License-Identifier: Apache-2.0
"""Tiny random models that llama.cpp can convert, stored as Transformers 4 stored them, and a task
that they learn in seconds."""

import base64
import io
import json
from collections.abc import Sequence
from pathlib import Path

import sentencepiece
import torch
import transformers
from PIL import Image
from safetensors.torch import load, save_file
from tokenizers import Tokenizer

from shared.models.chat_fixtures import talk
from shared.models.published import download
from shared.serving.calls import UNTIDY_TOOLS, calling, results
from shared.serving.programs import train

TOPICS = {"parcel": "delivery", "invoice": "billing", "password": "account", "crash": "technical"}
_SIZE = dict(
    hidden_size=64, intermediate_size=128, num_hidden_layers=2, num_attention_heads=2,
    num_key_value_heads=1, head_dim=32, max_position_embeddings=1024, rms_norm_eps=1e-6,
    initializer_range=0.15, rope_theta=1e6,
)  # fmt: skip
# Its default system prompt depends on an argument. Ollama knows no template like it.
_TEMPLATE = (
    "{{ bos_token }}{% if messages[0].role != 'system' %}OPENsystem\n"
    "{{ 'Be \"quick\".' if enable_thinking is false else 'Think it over.' }}CLOSE\n{% endif %}"
    "{% for message in messages %}OPEN{{ message.role }}\n"
    "{% if message.content is string %}{{ message.content }}{% else %}"
    "{% for part in message.content %}"
    "{{ part.text if part.type == 'text' else '<start_of_image>' }}{% endfor %}{% endif %}"
    "CLOSE\n{% endfor %}{% if add_generation_prompt %}OPENassistant\n{% endif %}"
)
_GEMMA_TOKENS = """<pad> <eos> <bos> <unk> <start_of_turn> <end_of_turn> <mask> <start_of_image>
    <end_of_image> <image_soft_token>""".split()


def _write_json(path: Path, **values: object) -> None:
    path.write_text(json.dumps(values))


def _save_weights(folder: Path, architecture: str, **config: object) -> None:
    model_class = getattr(transformers, architecture)
    config |= dict(model_type=model_class.config_class.model_type, architectures=[architecture])
    text = json.dumps(config | dict(torch_dtype="bfloat16", transformers_version="4.51.0"))
    torch.manual_seed(0)
    model = model_class(model_class.config_class.from_dict(json.loads(text)))
    for name, weight in model.named_parameters():
        if "mm_input_projection" in name:  # It starts as zero, which would hide every image.
            torch.nn.init.normal_(weight, std=0.15)
    model.bfloat16().save_pretrained(folder)
    (folder / "config.json").write_text(text)
    file = folder / "model.safetensors"
    published = {
        name.replace("vision_tower.", "vision_tower.vision_model."): tensor
        for name, tensor in load(file.read_bytes()).items()
    }
    save_file(published, file, {"format": "pt"})


def bpe_model(
    folder: Path, architecture: str = "LlamaForCausalLM", new: Sequence[str] = (), **config: object
) -> Path:
    """With SmolLM2's vocabulary, since the converter takes only BPE tokenizers that it knows.
    The embedding has no rows for the tokens in `new`."""
    published = download("HuggingFaceTB/SmolLM2-135M-Instruct")
    tokenizer = Tokenizer.from_file(f"{published}/tokenizer.json")
    config |= dict(vocab_size=tokenizer.get_vocab_size(), bos_token_id=0, eos_token_id=2)
    _save_weights(folder, architecture, **_SIZE | {"tie_word_embeddings": True} | config)
    tokenizer.add_tokens(list(new))
    tokenizer.save(str(folder / "tokenizer.json"))
    _write_json(
        folder / "tokenizer_config.json",
        tokenizer_class="PreTrainedTokenizerFast",
        model_input_names=["input_ids", "attention_mask"],
        bos_token="<|endoftext|>",
        add_bos_token=False,
        eos_token="<|im_end|>",
        additional_special_tokens=["<|im_start|>", "<|im_end|>"],
        chat_template=_TEMPLATE.replace("OPEN", "<|im_start|>").replace("CLOSE", "<|im_end|>"),
    )
    return folder


def qwen_vision_model(folder: Path) -> Path:
    """Qwen2-VL with the vocabulary of `bpe_model`."""
    names = ("vision_start", "image", "vision_end")
    tokens = ("<|vision_start|>", "<|image_pad|>", "<|vision_end|>")
    bpe_model(folder, new=tokens)
    first = json.loads((folder / "config.json").read_text())["vocab_size"]
    tower = dict(depth=3, embed_dim=64, hidden_size=64, mlp_ratio=2, num_heads=2, patch_size=14)
    _save_weights(
        folder, "Qwen2VLForConditionalGeneration", vision_config=tower, vocab_size=first + 3,
        rope_scaling=dict(type="mrope", mrope_section=[4, 6, 6]), bos_token_id=0, eos_token_id=2,
        **{f"{name}_token_id": first + index for index, name in enumerate(names)}, **_SIZE,
    )  # fmt: skip
    _write_json(
        folder / "preprocessor_config.json", image_processor_type="Qwen2VLImageProcessor",
        min_pixels=3136, max_pixels=12845056, patch_size=14, merge_size=2, image_mean=[0.5] * 3,
        image_std=[0.5] * 3,
    )  # fmt: skip
    settings = folder / "tokenizer_config.json"
    settings.write_text(settings.read_text().replace("<start_of_image>", "".join(tokens)))
    return folder


def gemma_model(folder: Path, images: bool = False) -> Path:
    """Gemma 3 with a SentencePiece vocabulary. It needs no download."""
    ends = dict(bos_token_id=2, eos_token_id=[1, 5], pad_token_id=0)
    text = _SIZE | dict(vocab_size=384, sliding_window=512, query_pre_attn_scalar=32)
    text["num_hidden_layers"] = 6  # llama.cpp needs one with full attention, which is the sixth.
    if images:
        tower = dict(
            model_type="siglip_vision_model", hidden_size=64, intermediate_size=128, image_size=32,
            patch_size=4, num_hidden_layers=1, num_attention_heads=2, vision_use_head=False,
        )  # fmt: skip
        _save_weights(
            folder, "Gemma3ForConditionalGeneration", vision_config=tower, mm_tokens_per_image=4,
            text_config=text | dict(model_type="gemma3_text"), boi_token_index=7, eoi_token_index=8,
            image_token_index=9, **ends,
        )  # fmt: skip
        processor = dict(processor_class="Gemma3Processor", image_seq_length=4)
        _write_json(folder / "processor_config.json", **processor)
        _write_json(
            folder / "preprocessor_config.json", image_processor_type="Gemma3ImageProcessor",
            size=dict(height=32, width=32), image_mean=[0.5] * 3, image_std=[0.5] * 3, **processor,
        )  # fmt: skip
    else:
        _save_weights(folder, "Gemma3ForCausalLM", **text, **ends)
    _save_sentencepiece(folder)
    return folder


def _save_sentencepiece(folder: Path) -> None:
    words = "Help with my system user assistant red green blue".split()
    words += [*TOPICS, *TOPICS.values()]
    newlines = ["\n" * count for count in range(1, 5)]  # vLLM looks these up.
    with open(folder / "tokenizer.model", "wb") as file:
        sentencepiece.SentencePieceTrainer.train(
            sentence_iterator=iter([*words, " ".join(words)]), model_writer=file, vocab_size=384,
            model_type="bpe", byte_fallback=True, add_dummy_prefix=False, minloglevel=2,
            normalization_rule_name="identity", remove_extra_whitespaces=False, pad_id=0, eos_id=1,
            bos_id=2, unk_id=3, bos_piece="<bos>", eos_piece="<eos>",
            user_defined_symbols=[*_GEMMA_TOKENS[4:], *newlines],
        )  # fmt: skip
    template = _TEMPLATE.replace("OPEN", "<start_of_turn>").replace("CLOSE", "<end_of_turn>")
    added = [dict(content=token, special=True, normalized=False) for token in _GEMMA_TOKENS]
    roles = dict(zip(("boi_token", "eoi_token", "image_token"), _GEMMA_TOKENS[7:], strict=True))
    _write_json(
        folder / "tokenizer_config.json", tokenizer_class="GemmaTokenizer", add_bos_token=True,
        bos_token="<bos>", eos_token="<eos>", pad_token="<pad>", unk_token="<unk>",
        added_tokens_decoder=dict(enumerate(added)), extra_special_tokens=roles,
        chat_template=template,
    )  # fmt: skip
    if (folder / "processor_config.json").exists():
        _write_json(folder / "chat_template.json", chat_template=template)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    tokenizer.backend_tokenizer.save(str(folder / "tokenizer.json"))


def topic_rows(answer: str = "{}") -> list[list[dict]]:
    return [talk(f"Help with my {word}", answer.format(topic)) for word, topic in TOPICS.items()]


def tool_round() -> list[dict]:
    """A question, a call of one of `UNTIDY_TOOLS`, its result, and the answer."""
    question, answer = talk("Help", "billing")
    return [question, calling(("find", {"word": "my"})), *results("invoice"), answer]


def color_rows() -> list[list[dict]]:
    """Only the image tells the answer."""
    rows = []
    for color in ("red", "green", "blue"):
        Image.new("RGB", (32, 32), color).save(file := io.BytesIO(), "PNG")
        url = "data:image/png;base64," + base64.b64encode(file.getvalue()).decode()
        parts = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": "Help"}]
        rows.append(talk(parts, color))
    return rows


def memorize(base: Path, rows: list[list[dict]], *flags: str) -> Path:
    """An adapter that gives the answers of `rows`. A row with a result has `UNTIDY_TOOLS`."""
    data = base.parent / "rows.jsonl"
    with data.open("w") as file:
        for messages in rows:
            tools = UNTIDY_TOOLS if any(one["role"] == "tool" for one in messages) else None
            print(json.dumps({"messages": messages, "tools": tools}), file=file)
    full_batches = "--epochs=60 --lr=5e-3 --seq-len=1024 --global-batch-size=1".split()
    return train(base, data, base.parent / "adapter", *full_batches, *flags)
