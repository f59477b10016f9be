"""Reading data files into the *examples* that differential privacy protects, each independently of all others.

The data's policy names the *unit* that makes one example: a sequence, a document or a conversation. The guarantee holds
only if changing one example leaves the tokens of every other example as they are.
"""

import json
import math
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

SEQUENCE_LENGTH = 40
EXAMPLE_TOKENS = SEQUENCE_LENGTH + 1
"""The most tokens in a drawn example: the inputs, and one more as the last target."""
EOS = 0
BOS = 1


def conversation(question: str, *answers: str) -> object:
    turns = [{"role": "user", "content": question}]
    turns += [{"role": "assistant", "content": answer} for answer in answers]
    return {"messages": turns}


def write_jsonl(path: Path, rows: Sequence[object]) -> DataFile:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return DataFile(path=os.fsencode(path))


def tokens_of_all(examples: Examples, random_number: int = 0) -> list[list[int]]:
    """Return each example's tokens. The random number chooses the stretch of a document that is too long."""
    return [examples.tokens(index, random_number).tolist() for index in range(len(examples))]


def make_reader(tokenizer: Path, bos: int | None = None) -> ExampleReader:
    encoding = TokenizerEncoding(read_tokenizer(tokenizer), EOS, bos)
    return ExampleReader(sequence_length=SEQUENCE_LENGTH, tokenizer=tokenizer, encoding=encoding)


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_chat_tokenizer(tmp_path_factory.mktemp("tokenizer"))


FIRST = conversation("what is it?", "here")
LAST = conversation("and this?", "the answer")
ODD_CONVERSATIONS = [
    conversation("no answer"),  # is left out
    conversation("x " * 99, "too late"),  # is left out, because no token of its answer fits
    conversation("cut", "y " * 99),  # is cut inside its answer
]


def test_conversation_is_one_example_independent_of_its_neighbours(tmp_path: Path, tokenizer: Path) -> None:
    without_neighbours = write_jsonl(tmp_path / "a.jsonl", [FIRST, LAST])
    with_neighbours = write_jsonl(tmp_path / "b.jsonl", [FIRST, *ODD_CONVERSATIONS, LAST])
    expected = tokens_of_all(make_reader(tokenizer).read([without_neighbours], "conversation"))

    examples = make_reader(tokenizer).read([with_neighbours], "conversation")

    first, cut, last = tokens_of_all(examples, random_number=12345)
    assert [first, last] == expected
    assert len(first) < EXAMPLE_TOKENS
    assert len(cut) == EXAMPLE_TOKENS


def test_the_targets_of_a_conversation_begin_with_its_answer(tmp_path: Path, tokenizer: Path) -> None:
    examples = make_reader(tokenizer).read([write_jsonl(tmp_path / "a.jsonl", [FIRST, LAST])], "conversation")

    tokens_T = examples.tokens(0, 0)
    targets = ids_of(tokens_T[is_target(tokens_T)]).tolist()
    assert read_tokenizer(tokenizer).tokenizer.decode(targets, skip_special_tokens=False).startswith("here<|im_end")


def test_odd_conversations_are_counted_and_reported_once(tmp_path: Path, tokenizer: Path) -> None:
    reader = make_reader(tokenizer)

    reader.read([write_jsonl(tmp_path / "a.jsonl", [FIRST, *ODD_CONVERSATIONS, LAST])], "conversation")

    assert reader.tally.counts == {"no_answer": 1, "too_long": 1, "cut_inside": 1}
    # The trainer leaves these remarks in a folder, and reading them from there removes them.
    leave_remarks(tmp_path, reader.tally.anonymous_lines)
    assert take_remarks(tmp_path) == reader.tally.anonymous_lines
    assert not take_remarks(tmp_path)


def test_a_changed_word_changes_one_sequence_and_no_sequence_has_two_rows(tmp_path: Path, tokenizer: Path) -> None:
    def read_sequences(first_row: str) -> list[list[int]]:
        file = write_jsonl(tmp_path / "a.jsonl", [{"text": first_row}, {"text": "next"}])
        return tokens_of_all(make_reader(tokenizer).read([file], "sequence"))

    text = "the answer is here. " * 30
    original = read_sequences(text)
    # The new word has as many bytes as the old one, but more tokens.
    changed = read_sequences(text.replace("answer", "QZXJVK", 1))

    assert changed[0] != original[0]
    assert changed[1:] == original[1:]
    # A row is cut into sequences by bytes, not by tokens, and the next row begins a new one.
    sequences_of_first_row = math.ceil(len(text) / (BYTES_PER_TOKEN * EXAMPLE_TOKENS))
    assert len(original) == sequences_of_first_row + 1
    assert original[-1] == [*read_tokenizer(tokenizer).encode("next"), EOS]


def test_draws_of_a_long_document_reach_all_of_it_and_begin_with_bos(tmp_path: Path, tokenizer: Path) -> None:
    text = "A" + "äöü 字 " * 16 + "Z"  # some cuts fall inside characters
    examples = make_reader(tokenizer, BOS).read([write_jsonl(tmp_path / "a.jsonl", [{"text": text}])], "document")
    assert len(examples) == 1

    drawn_tokens: set[int] = set()
    for random_number in range(0, 2000, 3):
        (tokens,) = tokens_of_all(examples, random_number)
        assert len(tokens) == EXAMPLE_TOKENS
        assert tokens[0] == BOS
        drawn_tokens.update(tokens)

    assert drawn_tokens == {BOS, *read_tokenizer(tokenizer).encode(text), EOS}


@pytest.mark.parametrize(
    ("rows", "wrong_unit", "right_unit"),
    [
        pytest.param([FIRST], "sequence", "conversation", id="conversations as sequences"),
        pytest.param([FIRST, {"text": "a text"}], "conversation", "document", id="mixed data as conversations"),
    ],
)
def test_a_unit_that_does_not_fit_is_refused_with_one_that_does(
    tmp_path: Path, tokenizer: Path, rows: list[object], wrong_unit: Unit, right_unit: Unit
) -> None:
    files = [write_jsonl(tmp_path / f"{number}.jsonl", [row]) for number, row in enumerate(rows)]

    with pytest.raises(PolicyError, match=f'write unit = "{right_unit}"'):
        make_reader(tokenizer).read(files, wrong_unit)

    examples = make_reader(tokenizer).read(files, right_unit)
    distinct_examples = {tuple(tokens) for tokens in tokens_of_all(examples)}
    assert len(distinct_examples) == len(rows)


def test_a_conversation_is_one_example_beside_sequences_of_text(tmp_path: Path, tokenizer: Path) -> None:
    chat = write_jsonl(tmp_path / "chat.jsonl", [FIRST])
    text = write_jsonl(tmp_path / "text.jsonl", [{"text": "a text " * 500}])
    sequences = tokens_of_all(make_reader(tokenizer).read([text], "sequence"))
    (conversation,) = tokens_of_all(make_reader(tokenizer).read([chat], "conversation"))

    examples = make_reader(tokenizer).read([chat, text], "sequence")

    assert len(sequences) > 1
    assert tokens_of_all(examples) == [*sequences, conversation]


def test_data_without_a_usable_conversation_is_refused(tmp_path: Path, tokenizer: Path) -> None:
    file = write_jsonl(tmp_path / "a.jsonl", [conversation("no answer")])

    with pytest.raises(DataError, match=r"no conversation to train on; .* no answer: 1"):
        make_reader(tokenizer).read([file], "conversation")


def test_conversations_need_a_chat_template(tmp_path: Path) -> None:
    tokenizer = write_chat_tokenizer(tmp_path / "tokenizer", template="")
    file = write_jsonl(tmp_path / "a.jsonl", [conversation("what?", "this")])

    with pytest.raises(ModelError, match="no chat template"):
        make_reader(tokenizer).read([file], "conversation")
