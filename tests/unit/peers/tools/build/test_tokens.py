"""Tests the tokenizer that a member's fine-tuned model is stored with.

If the run has no tokenizer, every byte is a token, and the model gets a byte tokenizer that `transformers` can load. A
run that began from a pretrained model keeps that model's tokenizer. `reading_of` tells which of the two a folder has.
"""

from pathlib import Path

import pytest
from transformers import AutoTokenizer, LlamaConfig

from peers.data.byte_tokens import SPECIAL
from peers.data.tokenizer import copy_tokenizer
from peers.models.reading import encoder, reading_of, write_tokenizer
from tests.unit.peers.models.checkpoints import write_llama_checkpoint

TEXTS = (
    "Plain words, and: a\ttab\nand a line.  Two spaces ",
    "Grüße, naïve Œuvre — ½ €",
    "山に川あり 한국어 tiếng Việt",
    "\U0001f9f5 \x00 \x7f \u00ad",
    "<|end|",  # This is not quite a special token.
)
CONTEXT_LENGTH = 512
END_ID = 255
PAD_ID = 254
USER_ID = 253
ASSISTANT_ID = 252
SYSTEM_ID = 251


@pytest.fixture
def byte_tokenizer_folder(tmp_path: Path) -> Path:
    folder = tmp_path / "model"
    folder.mkdir()
    write_tokenizer(folder, CONTEXT_LENGTH)
    return folder


def test_ids_are_bytes_and_come_back_as_text(byte_tokenizer_folder: Path) -> None:
    tokenizer = AutoTokenizer.from_pretrained(byte_tokenizer_folder)

    assert len(tokenizer) == 256
    assert tokenizer.model_max_length == CONTEXT_LENGTH
    for text in TEXTS:
        ids = tokenizer(text)["input_ids"]
        assert bytes(ids) == text.encode()
        assert tokenizer.decode(ids) == text
    for ascii_code in range(128):
        assert tokenizer(chr(ascii_code))["input_ids"] == [ascii_code]


def test_special_tokens_use_bytes_that_utf8_never_contains(byte_tokenizer_folder: Path) -> None:
    tokenizer = AutoTokenizer.from_pretrained(byte_tokenizer_folder)

    assert set(SPECIAL) == {SYSTEM_ID, ASSISTANT_ID, USER_ID, PAD_ID, END_ID}
    assert tokenizer.eos_token_id == END_ID
    assert tokenizer.pad_token_id == PAD_ID


def test_chat_template_puts_each_turn_between_its_role_and_an_end_token(byte_tokenizer_folder: Path) -> None:
    tokenizer = AutoTokenizer.from_pretrained(byte_tokenizer_folder)
    question = {"role": "user", "content": "Wer?"}
    answer = {"role": "assistant", "content": "Ich."}

    chat_ids = tokenizer.apply_chat_template([question, answer], return_dict=False)
    prompt_ids = tokenizer.apply_chat_template([question], add_generation_prompt=True, return_dict=False)

    assert chat_ids == [USER_ID, *b"Wer?", END_ID, ASSISTANT_ID, *b"Ich.", END_ID]
    assert chat_ids[: len(prompt_ids)] == prompt_ids
    assert tokenizer.decode(chat_ids, skip_special_tokens=True) == "Wer?Ich."


def test_a_tokenizer_that_transformers_saved_again_still_reads_bytes(
    byte_tokenizer_folder: Path, tmp_path: Path
) -> None:
    AutoTokenizer.from_pretrained(byte_tokenizer_folder).save_pretrained(tmp_path / "saved")

    for folder in (byte_tokenizer_folder, tmp_path / "saved"):
        reading = reading_of(folder, LlamaConfig())
        encode = encoder(reading)
        assert reading.tokenizer is None
        assert list(encode(b"\xff\x00a")) == [0xFF, 0x00, ord("a")]


def test_build_uses_the_tokenizer_stored_with_its_base(tmp_path: Path) -> None:
    base = tmp_path / "base"
    base.mkdir()
    copy_tokenizer(write_llama_checkpoint(tmp_path / "checkpoint"), base)

    reading = reading_of(base, LlamaConfig(eos_token_id=0))

    assert reading.tokenizer is not None
    assert reading.boundary == 0, "the end token separates documents"
    encode = encoder(reading)
    expected_ids = AutoTokenizer.from_pretrained(base)("the river")["input_ids"]
    assert encode(b"the river\xff") == expected_ids, "a byte that is not UTF-8 is dropped"
