"""Working with a checkpoint's own tokenizer: its special tokens, and scores in bits per byte of the original text.

The *boundary* is the token that separates documents.
"""

import math
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM

from peers.data.shards.encoding import TokenizerEncoding
from peers.data.shards.pieces import DocumentPart
from peers.data.tokens import boundary_of, read_tokenizer
from peers.models.scoring import bits_per_byte_of_tokens
from swarm.errors import ModelError
from tests.unit.peers.models.architectures import BOS, EOS, write_tiny_checkpoint

TEXT = ("The river holds a small bright stone. " * 40)[:150]
BOUNDARY = 0
"""The EOS token of the fixture `checkpoint`."""
WINDOW = 9


def test_the_string_of_a_special_token_is_text(tmp_path: Path) -> None:
    tokenizer = read_tokenizer(write_tiny_checkpoint("llama", tmp_path))
    text = "Close it with </s>, not <s>."

    tokens = tokenizer.encode(text)
    packed = TokenizerEncoding(tokenizer, EOS).encode([DocumentPart(text.encode(), begins=True, ends=True)])

    assert tokenizer.bos == BOS
    assert not {BOS, EOS} & set(tokens)
    assert tokenizer.tokenizer.decode(tokens) == text
    assert packed.tokens_T.tolist() == tokens


def test_bits_per_byte_are_those_of_the_whole_text(checkpoint: Path) -> None:
    model = AutoModelForCausalLM.from_pretrained(checkpoint)
    tokenizer = read_tokenizer(checkpoint)

    # Predict one token at a time, from the boundary and the tokens before it in its window.
    tokens = tokenizer.encode(TEXT)
    total_nats = 0.0
    with torch.no_grad():
        for position, token in enumerate(tokens):
            window_start = position - position % WINDOW
            context = [BOUNDARY, *tokens[window_start:position]]
            logits = model(input_ids=torch.tensor([context])).logits[0, -1].double()
            total_nats -= float(torch.log_softmax(logits, -1)[token])
    expected = total_nats / math.log(2) / len(TEXT.encode())

    score = bits_per_byte_of_tokens(model, tokenizer, BOUNDARY, TEXT.encode(), WINDOW)

    assert score == pytest.approx(expected, rel=1e-4)


def test_empty_text_cannot_be_scored(checkpoint: Path) -> None:
    model = AutoModelForCausalLM.from_pretrained(checkpoint)

    with pytest.raises(ValueError, match="too short"):
        bits_per_byte_of_tokens(model, read_tokenizer(checkpoint), BOUNDARY, b"", WINDOW)


def test_boundary_is_the_eos_token_or_else_bos(checkpoint: Path) -> None:
    config = AutoModelForCausalLM.from_pretrained(checkpoint).config
    assert boundary_of(config) == BOUNDARY

    config.eos_token_id = [7, 8]
    assert boundary_of(config) == 7

    config.eos_token_id = None
    config.bos_token_id = 3
    assert boundary_of(config) == 3


def test_invalid_tokenizer_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "tokenizer.json").write_text("{}")

    with pytest.raises(ModelError, match="cannot be read"):
        read_tokenizer(tmp_path)
