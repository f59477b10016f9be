"""Tests how rows of data become examples for instruction tuning (SFT) and for preference tuning (DPO).

*Canaries* are random secrets that are mixed in, to test later whether the model memorises its data. Errors must not
quote a row, because it may be private. Every byte is a token here, so token ids can be read as text.
"""

import json
from collections.abc import Callable, Sequence
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest
from transformers import PreTrainedTokenizerFast

from peers.data.byte_tokens import END, byte_tokenizer
from peers.data.chat import Cause, ChatTemplate
from peers.data.gather import DataFile
from peers.privacy.extraction import Canary, new_canaries
from peers.tools.build.examples import Example, ExampleRequest, make_dpo_examples, make_sft_examples
from swarm.errors import DataError

COMPLETIONS: list[Example] = [{"prompt": f"Question {n}?", "completion": f"Answer {n}."} for n in range(20)]
CHATS: list[Example] = [
    {"messages": [{"role": "user", "content": f"{n}?"}, {"role": "assistant", "content": f"{n}."}]} for n in range(20)
]
PREFERENCES: list[Example] = [{"prompt": f"{n}? ", "chosen": "Yes.", "rejected": "No."} for n in range(20)]
CANARY_INSERTIONS = 3
IGNORED_LABEL = -100
# The special tokens are bytes that UTF-8 never contains.
USER_TOKEN = b"\xfd"
ASSISTANT_TOKEN = b"\xfc"
END_TOKEN = b"\xff"

MakeExamples = Callable[[ExampleRequest], list[Example]]


def write_rows(folder: Path, rows: Sequence[object]) -> Path:
    path = folder / "rows.jsonl"
    path.write_text("\n".join(json.dumps(row) for row in rows) + "\n\n")
    return path


def make_request(path: Path, canaries: Sequence[Canary] = (), limit: int = 99) -> ExampleRequest:
    """Return a request for at most `limit` examples from one file."""
    files = [DataFile(path=bytes(path))]
    return ExampleRequest(files=files, planted=canaries, insertions=CANARY_INSERTIONS, seed=1, limit=limit)


def make_sft(request: ExampleRequest, max_tokens: int = 200) -> list[Example]:
    examples, _ = make_sft_examples(request, ChatTemplate(None), max_tokens)
    return examples


def make_dpo(request: ExampleRequest) -> list[Example]:
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=byte_tokenizer(), eos_token=END)
    examples, _ = make_dpo_examples(request, tokenizer)
    return examples


def get_learnt_bytes(example: Example) -> bytes:
    """Return the part of an SFT example that the loss is computed on."""
    return bytes(label for label in example["labels"] if label != IGNORED_LABEL)


@pytest.mark.parametrize("rows", [COMPLETIONS, CHATS], ids=["completions", "chats"])
def test_every_canary_is_inserted_among_sft_examples_and_learnt(rows: list[Example], tmp_path: Path) -> None:
    canaries = new_canaries(2)
    path = write_rows(tmp_path, rows)

    examples = make_sft(make_request(path, canaries, limit=12))

    assert len(examples) == 12
    assert examples == make_sft(make_request(path, canaries, limit=12)), "the same seed gives the same examples"
    texts = [bytes(example["input_ids"]).decode("utf-8", "ignore") for example in examples]
    for canary in canaries:
        assert sum(text.endswith(canary.text) for text in texts) == CANARY_INSERTIONS
        assert sum(canary.secret.encode() in get_learnt_bytes(example) for example in examples) == CANARY_INSERTIONS


def test_every_canary_is_inserted_among_dpo_examples_as_the_chosen_answer(tmp_path: Path) -> None:
    canaries = new_canaries(2)
    path = write_rows(tmp_path, PREFERENCES)

    examples = make_dpo(make_request(path, canaries, limit=12))

    assert len(examples) == 12
    assert examples == make_dpo(make_request(path, canaries, limit=12)), "the same seed gives the same examples"
    texts = [example["prompt"] + example["chosen"] for example in examples]
    for canary in canaries:
        assert sum(text.endswith(canary.text) for text in texts) == CANARY_INSERTIONS
        assert not any(canary.secret in example["rejected"] for example in examples)


def test_only_answers_are_labels_in_any_layout(tmp_path: Path) -> None:
    rows = [{**COMPLETIONS[0], "id": 7, "system": "x"}, {**CHATS[1], "tools": 3}, {"instruction": "2?", "output": "2."}]

    examples = make_sft(make_request(write_rows(tmp_path, rows)))

    completion, chat, instruction = sorted(examples, key=lambda example: example["input_ids"])
    for example, prompt, answer in (
        (completion, b"x\n\nQuestion 0?", b"Answer 0."),
        (chat, USER_TOKEN + b"1?" + END_TOKEN + ASSISTANT_TOKEN, b"1."),
        (instruction, USER_TOKEN + b"2?" + END_TOKEN + ASSISTANT_TOKEN, b"2."),
    ):
        assert bytes(example["input_ids"]) == prompt + answer + END_TOKEN
        assert example["labels"] == [IGNORED_LABEL] * len(prompt) + list(answer + END_TOKEN)


@pytest.mark.parametrize(
    ("make_examples", "rows"),
    [(make_sft, COMPLETIONS), (make_sft, CHATS), (make_dpo, PREFERENCES)],
    ids=["completions", "chats", "preferences"],
)
def test_parquet_holds_the_same_examples(make_examples: MakeExamples, rows: list[Example], tmp_path: Path) -> None:
    jsonl_file = write_rows(tmp_path, rows)
    parquet_file = tmp_path / "rows.parquet"
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), parquet_file)

    assert make_examples(make_request(parquet_file)) == make_examples(make_request(jsonl_file))


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        ({"ask": "SECRET"}, "and this row has ask: rename its fields"),
        ({"prompt": "SECRET", "completion": [7]}, "of another type"),
        ({"messages": [{"role": "wizard", "content": "SECRET"}]}, "an unknown role"),
        (["SECRET"], "not a JSON object"),
    ],
)
def test_invalid_row_is_reported_without_its_content(tmp_path: Path, row: object, cause: str) -> None:
    path = write_rows(tmp_path, [COMPLETIONS[0], row])

    with pytest.raises(DataError, match=r"rows\.jsonl, line 2") as caught:
        make_sft(make_request(path))

    assert cause in str(caught.value)
    assert "SECRET" not in str(caught.value)


@pytest.mark.parametrize("make_examples", [make_sft, make_dpo])
@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("rows.jsonl", b'{"prompt": "\xff"}\n', r"rows\.jsonl, line 1: not UTF-8 text"),
        ("rows.parquet", b"PAR1 and no more", "not a readable Parquet file"),
        ("missing.jsonl", None, "cannot be read: No such file"),
        ("empty.jsonl", b"\n\n", "holds no example"),
    ],
)
def test_unreadable_or_empty_row_files_are_refused(
    make_examples: MakeExamples, name: str, content: bytes | None, message: str, tmp_path: Path
) -> None:
    if content is not None:
        (tmp_path / name).write_bytes(content)

    with pytest.raises(DataError, match=message):
        make_examples(make_request(tmp_path / name))


def test_skipped_sft_rows_are_counted_and_others_take_their_place(tmp_path: Path) -> None:
    max_tokens = 30
    unusable_rows = [
        {"prompt": "a", "completion": None},
        {"messages": []},
        {"prompt": "a" * max_tokens, "completion": "b"},
    ]
    usable_rows = [{**COMPLETIONS[0], "messages": None}, COMPLETIONS[1]]
    request = make_request(write_rows(tmp_path, [*unusable_rows, *usable_rows]), limit=3)

    examples = make_sft(request, max_tokens)

    assert len(examples) == len(usable_rows)
    assert request.tally.counts == {Cause.NO_ANSWER: 1, Cause.EMPTY: 1, Cause.TOO_LONG: 1}


def test_a_dpo_row_without_a_chosen_answer_is_skipped_and_counted(tmp_path: Path) -> None:
    request = make_request(write_rows(tmp_path, [{**PREFERENCES[0], "chosen": None}, {**PREFERENCES[1], "id": 1}]))

    assert make_dpo(request) == [PREFERENCES[1]]
    assert request.remarks.skipped_rows == 1


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"instruction": "a", "output": "b"}, "this row has instruction, output: rename its fields"),
        ({**PREFERENCES[0], "chosen": json.dumps(CHATS[0]["messages"])}, "'chosen' takes text"),
    ],
    ids=["an SFT row", "a conversation as the answer"],
)
def test_a_dpo_row_in_another_layout_is_refused(row: Example, message: str, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=message):
        make_dpo(make_request(write_rows(tmp_path, [row])))
