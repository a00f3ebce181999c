# SPDX-License-Identifier: Apache-2.0
"""A long row is tokenized in windows, with the ids that tokenizing it whole would give."""

import random
from types import SimpleNamespace

import pytest
from shared.data.encoders import chat, encoder
from shared.models.chat_fixtures import talk
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers

from yeto.text import pieces, tokens

RANDOM = random.Random(7)
WORDS = [
    "tide",
    "harbour",
    " ",
    " ",
    "\n\n",
    "12345",
    "é",
    "😀",
    "潮",
    "<end>",
    "aaaa",
    "...",
    "\t",
]
TEXTS = {
    "mixed": "".join(RANDOM.choices(WORDS, k=4000)),
    "one letter": "b" + "a" * 9000,
    "blanks": "x" + " " * 9000 + "y",
    "digits": "7" * 9001,
    "split characters": "🦭" * 5000,
}


@pytest.fixture(scope="module", params=["bytes", "sentencepiece", "prepended"])
def backend(request):
    made = Tokenizer(models.BPE(byte_fallback=True))
    special = ["<end>"]
    if request.param == "bytes":
        made.normalizer = normalizers.NFC()
        made.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        made.decoder = decoders.ByteLevel()
    else:
        if request.param == "sentencepiece":
            made.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
        else:
            steps = [normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")]
            made.normalizer = normalizers.Sequence(steps)
        steps = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()]
        made.decoder = decoders.Sequence([*steps, decoders.Strip(" ", 1, 0)])
        special += [f"<0x{byte:02X}>" for byte in range(256)]
    trainer = trainers.BpeTrainer(
        vocab_size=620 if len(special) > 1 else 360,
        special_tokens=special,
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        max_token_length=16,
        show_progress=False,
    )
    made.train_from_iterator([TEXTS["mixed"][:3000], *["a" * 16, " " * 16, "7" * 8] * 50], trainer)
    return made


@pytest.mark.parametrize("name", TEXTS)
def test_windows_give_the_tokens_of_the_whole_text(backend, name, monkeypatch):
    text = TEXTS[name]
    places = [*range(0, len(text), 37), len(text)]
    whole = tokens.tokenize(backend, text, places)
    assert whole.ids == backend.encode(text, add_special_tokens=False).ids
    lengths = []

    def encode(part, **options):
        lengths.append(len(part))
        return backend.encode(part, **options)

    monkeypatch.setattr(tokens, "WINDOW", 1000)
    monkeypatch.setattr(tokens, "_MARGIN", 100)
    windowed = tokens.tokenize(SimpleNamespace(encode=encode), text, places)
    assert list(windowed.ids) == whole.ids and windowed.edges == whole.edges
    assert max(lengths) == 1000


def test_blocks_give_the_text_of_the_whole_row(backend, monkeypatch):
    ids = backend.encode(TEXTS["mixed"][:2000], add_special_tokens=False).ids
    cuts = list(range(5, len(ids), 25))
    whole = pieces.text_pieces(backend, ids, cuts)
    monkeypatch.setattr(pieces, "_BLOCK", 40)
    assert pieces.text_pieces(backend, ids, cuts) == whole


def test_a_long_row_keeps_its_mask(monkeypatch):
    text = TEXTS["mixed"]
    rows = [
        chat(talk(text, text, "q", "a")),
        chat(talk(text + "<|im_end|>", text)),
        {"kind": "completion", "prompt": text, "completion": text},
    ]
    whole = encoder("llama3").encode(rows) + encoder("qwen").encode(rows)
    monkeypatch.setattr(tokens, "WINDOW", 5000)
    windowed = encoder("llama3").encode(rows) + encoder("qwen").encode(rows)
    for one, other in zip(whole, windowed, strict=True):
        assert [(list(s.ids), s.spans) for s in other.samples] == one.samples != []
