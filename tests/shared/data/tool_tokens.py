# SPDX-License-Identifier: Apache-2.0
"""Runs the preprocessing of Axolotl, LLaMA-Factory or TRL, in that tool's environment.

Usage: tool_tokens.py TOOL CASES OUT. A case has a model, a mode, rows and the tool's settings. OUT
gets [ids, labels] of each sequence of each case, with the chosen side of a pair first.
"""

import copy
import datetime
import json
import sys
from pathlib import Path
from types import SimpleNamespace

from datasets import Dataset
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM
from transformers.utils import chat_template_utils

IGNORED = -100
CLOCK = SimpleNamespace(now=lambda: datetime.date(2024, 7, 26))  # The date of Yeto's templates.


def llama_factory_message(message):
    if "tool_calls" in message:
        return {"role": "function", "content": json.dumps(message["tool_calls"])}
    return {**message, "role": message["role"].replace("tool", "observation")}


def llama_factory_columns(row, mode):
    messages = row.get("messages") or [{"role": "user", "content": row["text"]}, None]
    *prompt, answer = [message and llama_factory_message(message) for message in messages]
    system = prompt.pop(0)["content"] if prompt[0]["role"] == "system" else ""
    other = [] if mode == "sft" else [{"role": "assistant", "content": row.get("rejected", "")}]
    tools = json.dumps(row["tools"]) if "tools" in row else ""
    columns = {"_prompt": prompt, "_response": [answer, *other], "_system": system, "_tools": tools}
    columns |= dict.fromkeys(["_images", "_videos", "_audios"])
    return {name: [value] for name, value in columns.items()}


def llama_factory(tokenizer, mode, rows, settings):
    from llamafactory.data import loader, mm_plugin, template, tool_utils
    from llamafactory.hparams import DataArguments

    tool_utils.datetime = CLOCK
    arguments = DataArguments(**settings)
    known = template.TEMPLATES
    template.TEMPLATES = {name: copy.copy(one) for name, one in known.items()}  # It changes them.
    chosen = template.get_template_and_fix_tokenizer(tokenizer, arguments)
    template.TEMPLATES = known
    chosen.mm_plugin = mm_plugin.get_mm_plugin("base")  # The others demand an image processor.
    stage = "pt" if "text" in rows[0] else mode.replace("dpo", "rm")
    processor = loader._get_dataset_processor(arguments, stage, chosen, tokenizer, None)
    for row in rows:
        out = processor.preprocess_dataset(llama_factory_columns(row, mode))
        for side in ("chosen_", "rejected_") if mode == "dpo" else ("",):
            ids = out[side + "input_ids"]
            yield ids[0], out.get(side + "labels", ids)[0]


def with_openai_calls(row):
    row = copy.deepcopy(row)
    for message in row.get("messages", ()):
        if calls := message.get("tool_calls"):
            message["tool_calls"] = [{"type": "function", "function": call} for call in calls]
    return row


def trl_row(row, mode):
    row = with_openai_calls(row)
    if "messages" in row and (mode != "sft" or "train" in row["messages"][0]):
        *row["prompt"], answer = row.pop("messages")
        row["completion"] = [answer]
        if mode == "dpo":
            row["rejected"] = [{**answer, "content": row["rejected"]}]
    if mode == "dpo":
        row["chosen"] = row.pop("completion")
    return row | {"label": True} if mode == "kto" else row


def run_trainer(trainer_class, config_class, tokenizer, rows, settings):
    sizes = dict(hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1)
    models = {"model": LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), **sizes))}
    if "SFT" not in trainer_class.__name__:
        models["ref_model"] = copy.deepcopy(models["model"])
    config = config_class(output_dir="out", use_cpu=True, bf16=False, report_to=[], **settings)
    data = Dataset.from_list([row | {"number": number} for number, row in enumerate(rows)])
    trainer = trainer_class(**models, args=config, train_dataset=data, processing_class=tokenizer)
    for example in trainer.train_dataset.sort("number"):
        batch = trainer.data_collator([example])
        for index, ids in enumerate(batch["input_ids"]):
            if "labels" in batch:
                labels = batch["labels"][index]
            else:
                labels = ids.masked_fill(batch["completion_mask"][index] == 0, IGNORED)
            length = batch["attention_mask"][index].sum()
            yield ids[:length].tolist(), labels[:length].tolist()


def trl(tokenizer, mode, rows, settings):
    import trl

    classes = [getattr(trl, mode.upper() + part) for part in ("Trainer", "Config")]
    return run_trainer(*classes, tokenizer, [trl_row(row, mode) for row in rows], settings)


def axolotl_preferences(tokenizer, mode, rows, config):
    from axolotl.core.trainers import AxolotlDPOTrainer, AxolotlKTOTrainer
    from axolotl.core.trainers.dpo.args import AxolotlDPOConfig
    from axolotl.core.training_args import AxolotlKTOConfig
    from axolotl.prompt_strategies.dpo.chat_template import default

    rows = [trl_row(row, mode) for row in rows]
    if mode == "kto":
        return run_trainer(AxolotlKTOTrainer, AxolotlKTOConfig, tokenizer, rows, {})
    if isinstance(rows[0]["prompt"], list):
        transform, _ = default({**config, "datasets": [{"field_messages": "prompt"}]})
        rows = [transform(row, tokenizer) for row in rows]
    return run_trainer(AxolotlDPOTrainer, AxolotlDPOConfig, tokenizer, rows, {})


def axolotl_images(tokenizer, rows, name):
    """The image collator's text and mask, with placeholders that are not expanded."""
    from axolotl.processing_strategies import get_processing_strategy
    from axolotl.utils.chat_templates import get_chat_template

    template = get_chat_template(name)
    strategy = get_processing_strategy(SimpleNamespace(tokenizer=tokenizer), template, name)
    for row in rows:
        question = row["messages"][0]
        before, _, after = (
            {"type": "text", "text": one} for one in question["content"].split("\0")
        )
        question["content"] = [before, {"type": "image"}, after]
        ids = tokenizer.apply_chat_template(
            row["messages"], chat_template=template, return_tensors="pt", return_dict=False
        )
        yield ids[0].tolist(), strategy.process_labels(ids)[0].tolist()


def axolotl(tokenizer, mode, rows, settings):
    from axolotl.prompt_strategies import chat_template, completion, user_defined
    from axolotl.utils.dict import DictDefault

    config = DictDefault(sequence_len=4096, **settings)
    tokenizer.add_special_tokens(settings.get("special_tokens", {}))
    if mode != "sft":
        return axolotl_preferences(tokenizer, mode, rows, config)
    if config.processor_type:
        return axolotl_images(tokenizer, rows, config.chat_template)
    if "text" in rows[0]:
        texts = {"text": [row["text"] for row in rows]}
        out = completion.load(tokenizer, config).tokenize_prompt(texts)
        return zip(out["input_ids"], out["labels"], strict=True)
    if "messages" in rows[0]:
        strategy = chat_template.load(tokenizer, config)
    else:
        fields = user_defined.UserDefinedDatasetConfig(
            field_instruction="prompt", field_output="completion", no_input_format="{instruction}"
        )
        strategy = user_defined.load(tokenizer, config, fields)
    examples = [strategy.tokenize_prompt(with_openai_calls(row)) for row in rows]
    return [(example["input_ids"], example["labels"]) for example in examples]


def main(tool, cases, out):
    preprocess = {"axolotl": axolotl, "llama-factory": llama_factory, "trl": trl}[tool]
    chat_template_utils.datetime = CLOCK
    results = []
    for case in json.loads(Path(cases).read_text()):
        print(case["model"], case["mode"], case["settings"], flush=True)
        tokenizer = AutoTokenizer.from_pretrained(case["model"])
        results.append(list(preprocess(tokenizer, case["mode"], case["rows"], case["settings"])))
    Path(out).write_text(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
