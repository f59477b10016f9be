"""Converting rows to SFT and DPO examples, inserting canaries, and refusing bad rows without showing their content."""

import json
from collections.abc import Sequence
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

ANSWERS: list[Example] = [{"prompt": f"Question {n}?", "completion": f"Answer {n}."} for n in range(20)]
CHATS: list[Example] = [
    {"messages": [{"role": "user", "content": f"{n}?"}, {"role": "assistant", "content": f"{n}."}]} for n in range(20)
]
CHOICES: list[Example] = [{"prompt": f"{n}? ", "chosen": "Yes.", "rejected": "No."} for n in range(20)]


def rows(folder: Path, found: Sequence[object], name: str = "rows.jsonl") -> Path:
    path = folder / name
    path.write_text("\n".join(json.dumps(row) for row in found) + "\n\n")
    return path


def order_of(path: Path, planted: Sequence[Canary] = (), limit: int = 99) -> ExampleRequest:
    return ExampleRequest(files=[DataFile(path=bytes(path))], planted=planted, insertions=3, seed=1, limit=limit)


def sft(order: ExampleRequest, longest: int = 200) -> list[Example]:
    return make_sft_examples(order, ChatTemplate(None), longest)[0]


def dpo(order: ExampleRequest) -> list[Example]:
    return make_dpo_examples(order, PreTrainedTokenizerFast(tokenizer_object=byte_tokenizer(), eos_token=END))[0]


def test_every_canary_is_inserted_among_the_examples(tmp_path: Path) -> None:
    canaries = new_canaries(2)
    for stage, found in ((sft, ANSWERS), (sft, CHATS), (dpo, CHOICES)):
        path = rows(tmp_path, found)
        made = stage(order_of(path, canaries, 12))
        assert made == stage(order_of(path, canaries, 12))
        assert len(made) == 12
        if stage is sft:
            texts = [bytes(example["input_ids"]).decode("utf-8", "ignore") for example in made]
            learnt = [bytes(label for label in example["labels"] if label >= 0) for example in made]
            assert all(sum(canary.secret.encode() in each for each in learnt) == 3 for canary in canaries)
        else:
            texts = [example["prompt"] + example["chosen"] for example in made]
            planted = [example for example in made if example["prompt"] == canaries[0].prefix]
            assert all(canaries[0].secret not in example["rejected"] for example in planted)
        assert [sum(text.endswith(canary.text) for text in texts) for canary in canaries] == [3, 3]


def test_only_answers_are_labels_in_any_layout(tmp_path: Path) -> None:
    found = [{**ANSWERS[0], "id": 7, "system": "x"}, {**CHATS[1], "tools": 3}, {"instruction": "2?", "output": "2."}]
    made = sorted(sft(order_of(rows(tmp_path, found))), key=lambda example: example["input_ids"])
    assert [bytes(example["input_ids"]) for example in made] == [
        b"x\n\nQuestion 0?Answer 0.\xff",
        b"\xfd1?\xff\xfc1.\xff",
        b"\xfd2?\xff\xfc2.\xff",
    ]
    assert made[0]["labels"] == [-100] * 14 + list(b"Answer 0.\xff")
    assert made[1]["labels"] == [-100] * 5 + list(b"1.\xff")


def test_parquet_holds_the_same_examples(tmp_path: Path) -> None:
    for stage, found in ((sft, ANSWERS), (sft, CHATS), (dpo, CHOICES)):
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(found), tmp_path / "rows.parquet")
        assert stage(order_of(tmp_path / "rows.parquet")) == stage(order_of(rows(tmp_path, found)))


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
    with pytest.raises(DataError, match=r"rows\.jsonl, line 2") as caught:
        sft(order_of(rows(tmp_path, [ANSWERS[0], row])))
    assert cause in str(caught.value)
    assert "SECRET" not in str(caught.value)


def test_unreadable_or_empty_row_files_are_refused(tmp_path: Path) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_bytes(b'{"prompt": "\xff"}\n')
    (tmp_path / "rows.parquet").write_bytes(b"PAR1 and no more")
    for stage in (sft, dpo):
        with pytest.raises(DataError, match=r"rows\.jsonl, line 1: not UTF-8 text"):
            stage(order_of(path))
        with pytest.raises(DataError, match="not a readable Parquet file"):
            stage(order_of(tmp_path / "rows.parquet"))
        with pytest.raises(DataError, match="cannot be read: No such file"):
            stage(order_of(tmp_path / "none.jsonl"))
        with pytest.raises(DataError, match="holds no example"):
            stage(order_of(rows(tmp_path, [], "empty.jsonl")))


def test_skipped_rows_are_counted_and_others_take_their_place(tmp_path: Path) -> None:
    skipped = [{"prompt": "a", "completion": None}, {"messages": []}, {"prompt": "a" * 30, "completion": "b"}]
    order = order_of(rows(tmp_path, [*skipped, {**ANSWERS[0], "messages": None}, ANSWERS[1]]), limit=3)
    assert len(sft(order, 30)) == 2
    assert order.tally.counts == {Cause.NO_ANSWER: 1, Cause.EMPTY: 1, Cause.TOO_LONG: 1}
    order = order_of(rows(tmp_path, [{**CHOICES[0], "chosen": None}, {**CHOICES[1], "id": 1}]))
    assert dpo(order) == CHOICES[1:2]
    assert order.remarks.skipped_rows == 1
    with pytest.raises(DataError, match="this row has instruction, output: rename its fields"):
        dpo(order_of(rows(tmp_path, [{"instruction": "a", "output": "b"}])))
    with pytest.raises(DataError, match="'chosen' takes text"):
        dpo(order_of(rows(tmp_path, [{**CHOICES[0], "chosen": json.dumps(CHATS[0]["messages"])}])))
