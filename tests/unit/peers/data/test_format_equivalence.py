"""The same rows give the same tokens in every file format and from every usual library, within the same limits.

Tools such as pandas and `datasets` change rows as they save them: they fill missing fields with nulls, or print lists
into CSV cells. A reader's *remarks* count what it noticed in each file, such as the fields that it does not read.
"""

import io
import json
import random
import tracemalloc
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import pandas as pd
import pyarrow
import pyarrow.parquet
import pytest

from peers.data.chat import ChatTemplate, Tokens
from peers.data.formats import cells, columns, json_rows, lines
from peers.data.formats.cells import parse_structure
from peers.data.formats.rows import documents
from peers.documents.remarks import Remarks
from swarm.errors import DataError
from tests.long import IS_THOROUGH, LONG, example_count
from tests.unit.peers.data.chat_encoder import CHATML_WITH_TOOLS_AND_REASONING
from tests.unit.peers.data.conversation_files import (
    FILE_NAMES,
    UNCOMPRESSED_FILE_NAMES,
    Row,
    conversation_row,
    make_file,
    make_turns,
    read_conversations,
    roles_and_texts,
)
from tests.unit.peers.data.file_formats import read_documents
from tests.unit.peers.models.chat_tokenizers import write_chat_tokenizer

AWKWARD_TEXTS = (
    "a",
    "Zoë",
    " ",
    "\n",
    '"',
    "'",
    ",",
    "\\",
    "}\n {",
    "[{",
    "漢",
    "🙂",
    "None",
    "\t",
    "/",
    "array(",
    ";",
)
LAYOUTS = ("alpaca", "faq", "numbers", "marks", "calls", "parts", "chosen", "lists")
"""The ways in which `draw_row` can store a conversation."""


def draw_text(rng: random.Random) -> str:
    return "x" + "".join(rng.choices(AWKWARD_TEXTS, k=rng.randrange(6)))


def draw_row(layout: str, number: int, rng: random.Random) -> Row:
    """Return a row with random texts. Odd and even rows differ in their fields and types, which tables must unify."""
    a, b, c, d = (draw_text(rng) for _ in range(4))
    is_odd = number % 2 == 1
    call = {"name": "f", "arguments": {"near": [a, b]} if is_odd else {"port": c}}
    call_and_result = [{"role": "assistant", "content": "", "tool_calls": [call]}, {"role": "tool", "content": b}]
    answer = {"role": "assistant", "content": d}
    optional_alpaca_fields = {} if is_odd else {"Input": c, "history": [[c, d], [a, b]]}
    row_by_layout: dict[str, Row] = {
        "alpaca": {"Instruction": a, "Output": b} | optional_alpaca_fields,
        "faq": {"Question": a, "context": [b, c], "Answer": d, "label": not is_odd, "system_prompt": c},
        "numbers": {"instruction": a, "output": rng.randrange(99) if is_odd else b},
        "marks": {"messages": [*make_turns(a), answer | {"train": is_odd, "reasoning": b}, *make_turns(c, d)]},
        "calls": {"messages": [*make_turns(a), *call_and_result, answer], "tools": [{"name": "f", "description": c}]},
        "parts": {"messages": [*make_turns(a), answer | {"content": [{"type": "text", "text": b}]}]},
        "chosen": {"conversations": make_turns(a, b, c), "chosen": answer, "rejected": answer | {"content": "no"}},
        "lists": {"prompt": make_turns(a, b, c), "completion": [answer]},
    }
    return {"id": number, **row_by_layout[layout], "source": "a survey" if is_odd else ""}


def save_in_every_way(rows: list[Row], folder: Path) -> list[Path]:
    """Save the rows with `json`, pandas and `datasets` in all their formats, and return the files."""
    folder.mkdir()
    json_lines = folder / "plain.jsonl"
    json_lines.write_text("\n".join(json.dumps(row) for row in rows))
    (folder / "wrapped.json").write_text(json.dumps({"id": 1, "data": rows}, indent=1))

    frame: Any = pd.DataFrame(rows)
    frame.to_csv(folder / "pandas.csv")
    frame.to_csv(folder / "excel.csv", sep=";", index=False, encoding="utf-8-sig")
    for orient in ("columns", "index", "split", "records"):
        frame.to_json(folder / f"{orient}.json", orient=orient)

    data_sets: dict[str, Any] = {"loaded": datasets.Dataset.from_json(str(json_lines), cache_dir=str(folder / "cache"))}
    try:
        frame.to_parquet(folder / "pandas.parquet")
        data_sets["filled"] = datasets.Dataset.from_list(rows)
    except pyarrow.ArrowException:
        # Neither of the two accepts a column of mixed types.
        (folder / "pandas.parquet").unlink(missing_ok=True)

    arrow_files: list[Path] = []
    for name, data_set in data_sets.items():
        data_set.to_parquet(folder / f"{name}.parquet")
        data_set.to_csv(folder / f"{name}.csv")
        data_set.to_json(folder / f"{name}.jsonl")
        data_set.save_to_disk(folder / name)
        arrow_files += (folder / name).glob("*.arrow")
    return arrow_files + sorted(folder.glob("*.*"))


def tokenize_file(file: io.BytesIO, name: str, template: ChatTemplate) -> tuple[list[Tokens | None], dict[str, int]]:
    """Return the tokens of each conversation, and for each field that is not read, the number of rows that have it."""
    remarks = Remarks()
    conversations = read_conversations(file, name, remarks=remarks)
    tokens = [template.encode(conversation, max_tokens=9999) for conversation in conversations]
    unread = {remark.field: by_file[name] for remark, by_file in remarks.counts.items() if "not read" in remark.what}
    return tokens, unread


@LONG
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_same_data_gives_the_same_tokens_and_unread_fields(layout: str, tmp_path: Path) -> None:
    template = ChatTemplate(write_chat_tokenizer(tmp_path / "model", CHATML_WITH_TOOLS_AND_REASONING))
    # Of four rows, the two odd ones have a "source".
    expected_count = 4
    expected_unread = {"source": 2}
    if layout == "faq":  # its odd rows are skipped, because their "label" is false
        expected_count = 2
        expected_unread = {}
    elif layout == "chosen":
        expected_unread = {"source": 2, "rejected": 4}

    for seed in range(10 if IS_THOROUGH else 1):
        rng = random.Random(f"{layout} {seed}")
        rows = [draw_row(layout, number, rng) for number in range(4)]

        tokens, unread = tokenize_file(make_file(rows, "a.jsonl"), "a.jsonl", template)

        assert all(tokens)
        assert len(tokens) == expected_count
        assert unread == expected_unread
        for path in save_in_every_way(rows, tmp_path / str(seed)):
            file = io.BytesIO(path.read_bytes())
            assert tokenize_file(file, path.name, template) == (tokens, unread), (seed, path.name)


@pytest.mark.parametrize("name", FILE_NAMES)
@pytest.mark.parametrize(
    ("field", "expected_texts", "unread_fields"),
    [
        pytest.param("text", ["[1]", "b"], 2, id="in another letter case"),
        pytest.param("year", ["1984", "1984"], 2, id="a number"),
        pytest.param("pair.de", ["Ebbe", "Ebbe"], 3, id="nested beside another field"),
    ],
)
def test_text_field_is_found_in_every_format(
    name: str, field: str, expected_texts: list[str], unread_fields: int
) -> None:
    rows = [{"Text": text, "Pair": {"de": "Ebbe", "en": "ebb"}, "year": 1984} for text in ("[1]", "b")]
    remarks = Remarks()

    texts = list(documents(make_file(rows, name), name, field=field, remarks=remarks))

    assert texts == expected_texts
    assert len(remarks.counts) == unread_fields


def test_parquet_with_maps_dates_and_binary_columns_is_read() -> None:
    list_of_maps = pyarrow.list_(pyarrow.map_(pyarrow.string(), pyarrow.string()))
    prompt = pyarrow.array([make_turns("When?")], list_of_maps)
    day_after_the_epoch = pyarrow.array([24 * 60 * 60], pyarrow.timestamp("s"))
    file = io.BytesIO()
    pyarrow.parquet.write_table(
        pyarrow.table({"prompt": prompt, "answer": day_after_the_epoch, "scan": [b"\xff"]}), file
    )
    file.seek(0)

    conversations = read_conversations(file, "a.parquet")

    assert roles_and_texts(conversations[0]) == [("user", "When?"), ("assistant", "1970-01-02")]


def test_printed_values_are_parsed_and_damaged_ones_stay_text() -> None:
    for seed in range(example_count(1500)):
        rng = random.Random(seed)
        value = [draw_row(rng.choice(LAYOUTS), seed, rng), {"a": [None, -1.5e-9, True]}]
        printed = rng.choice((repr(value), str(np.array(value))))
        position = rng.randrange(len(printed))
        inserted = rng.choice((*AWKWARD_TEXTS, "[", "]", "{", "}", "(", ")"))
        damaged = printed[:position] + inserted + printed[position + rng.randrange(9) :]

        assert parse_structure(printed, "here") == value
        parsed = parse_structure(damaged, "here")
        if not isinstance(parsed, list | dict):  # damage within a string leaves a valid structure
            assert parsed == damaged


def test_an_array_that_numpy_abbreviated_stays_text() -> None:
    printed_with_ellipsis = str(np.arange(2000))

    assert isinstance(parse_structure(printed_with_ellipsis, "here"), str)


@pytest.mark.parametrize("name", UNCOMPRESSED_FILE_NAMES)
@pytest.mark.parametrize("depth", [101, 600, 100_000])
def test_deep_nesting_is_refused_with_location_and_limit(name: str, depth: int) -> None:
    nested = '{"a": ' * depth + "1" + "}" * depth
    turns_as_text = '[{"role": "assistant", "tool_calls": [{"name": "f", "arguments": ' + nested + "}]}]"

    with pytest.raises(DataError, match=rf"{name}, (line|row) \d.*the limit is 100 levels"):
        read_conversations(make_file([{"messages": turns_as_text}], name), name)
    if "json" in name:
        with pytest.raises(DataError, match=r"line 1.*the limit is 100 levels"):
            read_documents(nested.encode(), name)


@pytest.mark.parametrize("name", UNCOMPRESSED_FILE_NAMES)
def test_huge_cell_is_refused_with_location_and_limit(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (columns, json_rows, lines):
        monkeypatch.setattr(module, "MAX_CHARACTERS", 9999)
    file = make_file([{"text": "a"}, {"text": "a" * 2**22}], name)

    with pytest.raises(DataError, match=rf"{name}, (line|row) \d.*longer than 9,999"):
        list(documents(file, name))


def test_a_printed_cell_is_limited_by_its_number_of_values_not_by_its_length(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cells, "MAX_PRINTED_VALUES", 20)
    long_answer = "b" * 2**21
    two_long_turns = make_file([conversation_row("a", long_answer)], "a.csv", format_cell=repr)
    four_short_turns = make_file([conversation_row("a", "b", "c", "d")], "a.csv", format_cell=repr)

    assert read_conversations(two_long_turns, "a.csv")[0].text_bytes == len("a" + long_answer)
    with pytest.raises(DataError, match="line 2: more than 20 values"):
        read_conversations(four_short_turns, "a.csv")


def test_rows_nested_in_one_json_object_use_constant_memory() -> None:
    content = {"version": "2", "data": [{"text": "a" * 10_000}] * 3000, "test": [{"text": "b"}] * 2}
    file = io.BytesIO(json.dumps(content).encode())
    remarks = Remarks()

    tracemalloc.start()
    try:
        document_count = sum(1 for _ in documents(file, "a.json", remarks=remarks))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert document_count == 3000
    assert peak_bytes < 12e6  # the file has 30 MB
    assert remarks.lines == ["a.json: fields that are not read: 'test' in 2 rows, 'version' in 1 row"]


def test_truncated_json_object_around_rows_is_refused() -> None:
    whole = json.dumps({"version": 2, "data": [{"text": "a"}] * 2, "more": 1}).encode()

    for size in range(1, len(whole)):
        with pytest.raises(DataError, match=r"a\.json, line 1"):
            read_documents(whole[:size], "a.json")
