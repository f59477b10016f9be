"""Tokenizing examples for differential privacy: each is independent of the others, and the unit must fit the data."""

import json
import os
from collections.abc import Sequence
from pathlib import Path

import pytest

from peers.data.gather import DataFile
from peers.data.handover import leave_remarks, take_remarks
from peers.data.masks import ids_of, is_target
from peers.data.shards.encoding import TokenizerEncoding
from peers.data.tokens import read_tokenizer
from peers.privacy.examples import BYTES_PER_TOKEN, ExampleReader, Examples
from swarm.errors import DataError, ModelError, PolicyError
from swarm.sovereignty.policy import Unit
from tests.unit.peers.models.chat_tokenizers import write_chat_tokenizer

L = 40
END = 0
BOS = 1
PIECE_BYTES = BYTES_PER_TOKEN * (L + 1)


def chat(question: str, *answers: str) -> object:
    turns = [{"role": "user", "content": question}] + [{"role": "assistant", "content": each} for each in answers]
    return {"messages": turns}


def rows(path: Path, written: Sequence[object]) -> DataFile:
    path.write_text("".join(json.dumps(row) + "\n" for row in written))
    return DataFile(path=os.fsencode(path))


def drawn(records: Examples, random: int = 0) -> list[list[int]]:
    return [records.tokens(number, random).tolist() for number in range(len(records))]


def reader_of(tokenizer: Path, bos: int | None = None) -> ExampleReader:
    return ExampleReader(
        sequence_length=L, tokenizer=tokenizer, encoding=TokenizerEncoding(read_tokenizer(tokenizer), END, bos)
    )


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_chat_tokenizer(tmp_path_factory.mktemp("tokenizer"))


def test_conversation_is_one_example_independent_of_its_neighbours(tmp_path: Path, tokenizer: Path) -> None:
    short = [chat("what is it?", "here"), chat("and this?", "the answer")]
    odd = [chat("no answer"), chat("x " * 99, "too late"), chat("cut", "y " * 99)]
    alone = reader_of(tokenizer).read([rows(tmp_path / "a.jsonl", short)], "conversation")
    reader = reader_of(tokenizer)
    among = reader.read([rows(tmp_path / "b.jsonl", [short[0], *odd, short[1]])], "conversation")
    first, cut, last = drawn(among, random=12345)
    assert [first, last] == drawn(alone)
    assert len(first) < len(cut) == L + 1
    tokens_T = alone.tokens(0, 0)
    decode = read_tokenizer(tokenizer).tokenizer.decode
    assert decode(ids_of(tokens_T[is_target(tokens_T)]).tolist(), skip_special_tokens=False).startswith("here<|im_end")
    assert reader.tally.counts == {"no_answer": 1, "too_long": 1, "cut_inside": 1}
    leave_remarks(tmp_path, reader.tally.anonymous_lines)
    assert take_remarks(tmp_path) == reader.tally.anonymous_lines
    assert not take_remarks(tmp_path)


def test_a_changed_word_changes_one_sequence_and_no_sequence_has_two_rows(tmp_path: Path, tokenizer: Path) -> None:
    text = "the answer is here. " * 30
    found = [
        drawn(reader_of(tokenizer).read([rows(tmp_path / "a.jsonl", [{"text": each}, {"text": "next"}])], "sequence"))
        for each in (text, text.replace("answer", "QZXJVK", 1))  # of the same bytes, and more tokens
    ]
    assert len(found[0]) == -(-len(text) // PIECE_BYTES) + 1
    assert found[0][0] != found[1][0]
    assert found[0][1:] == found[1][1:]
    assert found[0][-1] == [*read_tokenizer(tokenizer).encode("next"), END]


def test_draws_of_a_long_document_reach_all_of_it_and_begin_with_bos(tmp_path: Path, tokenizer: Path) -> None:
    words = read_tokenizer(tokenizer)
    text = "A" + "äöü 字 " * 16 + "Z"  # cuts fall inside characters
    records = reader_of(tokenizer, BOS).read([rows(tmp_path / "a.jsonl", [{"text": text}])], "document")
    draws = [records.tokens(0, random).tolist() for random in range(0, 2000, 3)]
    assert len(records) == 1
    assert {(len(draw), draw[0]) for draw in draws} == {(L + 1, BOS)}
    assert {token for draw in draws for token in draw} == {BOS, *words.encode(text), END}


@pytest.mark.parametrize(
    ("unit", "names", "remedy"),
    [("sequence", "c", "conversation"), ("sequence", "ct", "document"), ("conversation", "ct", "document")],
)
def test_a_unit_that_does_not_fit_is_refused_with_one_that_does(
    tmp_path: Path, tokenizer: Path, unit: Unit, names: str, remedy: Unit
) -> None:
    kinds = {"c": chat("what is it?", "here"), "t": {"text": "a text"}}
    files = [rows(tmp_path / f"{name}.jsonl", [kinds[name]]) for name in names]
    with pytest.raises(PolicyError, match=f'write unit = "{remedy}"'):
        reader_of(tokenizer).read(files, unit)
    assert len({tuple(each) for each in drawn(reader_of(tokenizer).read(files, remedy))}) == len(names)


def test_no_usable_conversation_and_a_missing_template_are_reported(tmp_path: Path, tokenizer: Path) -> None:
    with pytest.raises(DataError, match=r"no conversation to train on; .* no answer: 1"):
        reader_of(tokenizer).read([rows(tmp_path / "a.jsonl", [chat("no answer")])], "conversation")
    without = write_chat_tokenizer(tmp_path / "without", template="")
    with pytest.raises(ModelError, match="no chat template"):
        reader_of(without).read([rows(tmp_path / "a.jsonl", [chat("what?", "this")])], "conversation")
