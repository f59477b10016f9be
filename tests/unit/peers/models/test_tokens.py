"""A checkpoint's own tokens: its special tokens, and bits per byte that count every byte of the text."""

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

TEXT = "The river holds a small bright stone. " * 40
BOUNDARY = 0


def test_the_string_of_a_special_token_is_text(tmp_path: Path) -> None:
    tokenizer = read_tokenizer(write_tiny_checkpoint("llama", tmp_path))
    text = "Close it with </s>, not <s>."
    packed = TokenizerEncoding(tokenizer, EOS).encode([DocumentPart(text.encode(), True, True)]).tokens_T
    assert packed.tolist() == tokenizer.encode(text)
    assert not {BOS, EOS} & set(tokenizer.encode(text))
    assert tokenizer.tokenizer.decode(tokenizer.encode(text)) == text
    assert tokenizer.bos == BOS


def test_bits_per_byte_are_those_of_the_whole_text(checkpoint: Path) -> None:
    """Compares them with one token at a time, each predicted from the tokens before it in its window."""
    model = AutoModelForCausalLM.from_pretrained(checkpoint)
    tokenizer = read_tokenizer(checkpoint)
    text = TEXT[:150]
    window = 9
    ids = tokenizer.encode(text)
    nats = 0.0
    with torch.no_grad():
        for number, token in enumerate(ids):
            before = [BOUNDARY, *ids[number - number % window : number]]
            logits = model(input_ids=torch.tensor([before])).logits[0, -1].double()
            nats -= float(torch.log_softmax(logits, -1)[token])
    expected = nats / math.log(2) / len(text.encode())
    found = bits_per_byte_of_tokens(model, tokenizer, BOUNDARY, text.encode(), window)
    assert found == pytest.approx(expected, rel=1e-4)
    with pytest.raises(ValueError, match="too short"):
        bits_per_byte_of_tokens(model, tokenizer, BOUNDARY, b"", window)


def test_boundary_is_the_eos_token_or_else_bos(checkpoint: Path) -> None:
    config = AutoModelForCausalLM.from_pretrained(checkpoint).config
    assert boundary_of(config) == 0
    config.eos_token_id = [7, 8]
    assert boundary_of(config) == 7
    config.eos_token_id = None
    config.bos_token_id = 3
    assert boundary_of(config) == 3


def test_invalid_tokenizer_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "tokenizer.json").write_text("{}")
    with pytest.raises(ModelError, match="cannot be read"):
        read_tokenizer(tmp_path)
