"""The same data gives the same tokens in every format and from every usual writer, and all have the same limits."""

import io
import json
import random
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import pandas as pd
import pyarrow
import pyarrow.parquet
import pytest

from peers.data.chat import ChatTemplate
from peers.data.formats import cells, columns, json_rows, lines
from peers.data.formats.cells import parse_structure
from peers.data.formats.remarks import Remarks
from peers.data.formats.rows import documents
from swarm.errors import DataError
from tests.long import LONG, example_count
from tests.unit.peers.data.container_templates import SHOWS_ALL
from tests.unit.peers.data.conversations import NAMES, Row, read, said, turns, written
from tests.unit.peers.models.chat_tokenizers import write_chat_tokenizer

_PIECES = ("a", "Zoë", " ", "\n", '"', "'", ",", "\\", "}\n {", "[{", "漢", "🙂", "None", "\t", "/", "array(", ";")
_LAYOUTS = ("alpaca", "faq", "numbers", "marks", "calls", "parts", "chosen", "lists")


def drawn(layout: str, number: int, draw: random.Random) -> Row:
    a, b, c, d = ("x" + "".join(draw.choices(_PIECES, k=draw.randrange(6))) for _ in range(4))
    is_odd = number % 2 == 1
    call = {"name": "f", "arguments": {"near": [a, b]} if is_odd else {"port": c}}
    called = [{"role": "assistant", "content": "", "tool_calls": [call]}, {"role": "tool", "content": b}]
    answer = {"role": "assistant", "content": d}
    rows: dict[str, Row] = {
        "alpaca": {"Instruction": a, "Output": b} | ({} if is_odd else {"Input": c, "history": [[c, d], [a, b]]}),
        "faq": {"Question": a, "context": [b, c], "Answer": d, "label": not is_odd, "system_prompt": c},
        "numbers": {"instruction": a, "output": draw.randrange(99) if is_odd else b},
        "marks": {"messages": [*turns(a), answer | {"train": is_odd, "reasoning": b}, *turns(c, d)]},
        "calls": {"messages": [*turns(a), *called, answer], "tools": [{"name": "f", "description": c}]},
        "parts": {"messages": [*turns(a), answer | {"content": [{"type": "text", "text": b}]}]},
        "chosen": {"conversations": turns(a, b, c), "chosen": answer, "rejected": answer | {"content": "no"}},
        "lists": {"prompt": turns(a, b, c), "completion": [answer]},
    }
    return {"id": number, **rows[layout], "source": "a survey" if is_odd else ""}


def containers(rows: list[Row], folder: Path) -> Iterator[Path]:
    folder.mkdir()
    (plain := folder / "plain.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (folder / "wrapped.json").write_text(json.dumps({"id": 1, "data": rows}, indent=1))
    frame: Any = pd.DataFrame(rows)
    frame.to_csv(folder / "pandas.csv")
    frame.to_csv(folder / "excel.csv", sep=";", index=False, encoding="utf-8-sig")
    for orient in ("columns", "index", "split", "records"):
        frame.to_json(folder / f"{orient}.json", orient=orient)
    sets: dict[str, Any] = {"loaded": datasets.Dataset.from_json(str(plain), cache_dir=str(folder / "cache"))}
    try:
        frame.to_parquet(folder / "pandas.parquet")
        sets["filled"] = datasets.Dataset.from_list(rows)
    except pyarrow.ArrowException:  # these two take no mixed types
        (folder / "pandas.parquet").unlink(missing_ok=True)
    for name, each in sets.items():
        each.to_parquet(folder / f"{name}.parquet")
        each.to_csv(folder / f"{name}.csv")
        each.to_json(folder / f"{name}.jsonl")
        each.save_to_disk(folder / name)
        yield from (folder / name).glob("*.arrow")
    yield from sorted(folder.glob("*.*"))


@LONG
@pytest.mark.parametrize("layout", _LAYOUTS)
def test_the_same_data_gives_the_same_tokens_and_unread_fields(layout: str, tmp_path: Path) -> None:
    template = ChatTemplate(write_chat_tokenizer(tmp_path / "model", SHOWS_ALL))

    def outcome(file: io.BytesIO, name: str) -> tuple[list[Any], dict[str, int]]:
        remarks = Remarks()
        tokens = [template.encode(each, 9999) for each in read(file, name, remarks=remarks)]
        return tokens, {each.field: of[name] for each, of in remarks.counts.items() if "not read" in each.what}

    for seed in range(example_count(2)):
        draw = random.Random(f"{layout} {seed}")
        rows = [drawn(layout, number, draw) for number in range(4)]
        tokens, unread = wanted = outcome(written(rows, "a.jsonl"), "a.jsonl")
        assert all(tokens)
        assert len(tokens) == (2 if layout == "faq" else 4)
        assert unread == {"faq": {}, "chosen": {"source": 2, "rejected": 4}}.get(layout, {"source": 2})
        for path in containers(rows, tmp_path / str(seed)):
            assert outcome(io.BytesIO(path.read_bytes()), path.name) == wanted, (seed, path.name)


@pytest.mark.parametrize("name", NAMES)
def test_text_field_is_found_in_every_format(name: str) -> None:
    rows = [{"Text": text, "Pair": {"de": "Ebbe", "en": "ebb"}, "year": 1984} for text in ("[1]", "b")]
    for field, texts in (("text", ["[1]", "b"]), ("year", ["1984"] * 2), ("pair.de", ["Ebbe"] * 2)):
        assert list(documents(written(rows, name), name, field=field, remarks=(remarks := Remarks()))) == texts
        assert len(remarks.counts) == 2 + ("." in field)


def test_parquet_with_maps_dates_and_binary_columns_is_read() -> None:
    kind = pyarrow.list_(pyarrow.map_(pyarrow.string(), pyarrow.string()))
    day = pyarrow.array([86400], pyarrow.timestamp("s"))
    table = pyarrow.table({"prompt": pyarrow.array([turns("When?")], kind), "answer": day, "scan": [b"\xff"]})
    pyarrow.parquet.write_table(table, out := io.BytesIO())
    assert said(read(io.BytesIO(out.getvalue()), "a.parquet")[0]) == [("user", "When?"), ("assistant", "1970-01-02")]


def test_printed_values_are_parsed_and_damaged_ones_stay_text() -> None:
    for seed in range(example_count(1500)):
        draw = random.Random(seed)
        value = [drawn(draw.choice(_LAYOUTS), seed, draw), {"a": [None, -1.5e-9, True]}]
        text = draw.choice((repr(value), str(np.array(value))))
        assert parse_structure(text, "here") == value
        at = draw.randrange(len(text))
        damaged = text[:at] + draw.choice((*_PIECES, *"[]{}()")) + text[at + draw.randrange(9) :]
        assert isinstance(found := parse_structure(damaged, "here"), list | dict) or found == damaged
    assert isinstance(parse_structure(str(np.arange(2000)), "here"), str), "numpy leaves the middle out"


@pytest.mark.parametrize("name", NAMES[:6])
@pytest.mark.parametrize("depth", [101, 600, 100_000])
def test_deep_nesting_is_refused_with_location_and_limit(name: str, depth: int) -> None:
    deep = '{"a": ' * depth + "1" + "}" * depth
    listed = '[{"role": "assistant", "tool_calls": [{"name": "f", "arguments": ' + deep + "}]}]"
    with pytest.raises(DataError, match=rf"{name}, (line|row) \d.*the limit is 100 levels"):
        read(written([{"messages": listed}], name), name)
    if "json" in name:
        with pytest.raises(DataError, match=r"line 1.*the limit is 100 levels"):
            list(documents(io.BytesIO(deep.encode()), name))


@pytest.mark.parametrize("name", NAMES[:6])
def test_huge_cell_is_refused_with_location_and_limit(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (columns, json_rows, lines):
        monkeypatch.setattr(module, "MAX_CHARACTERS", 9999)
    with pytest.raises(DataError, match=rf"{name}, (line|row) \d.*longer than 9,999"):
        list(documents(written([{"text": "a"}, {"text": "a" * 2**22}], name), name))


def test_a_long_cell_from_pandas_is_read_up_to_a_number_of_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cells, "MAX_PRINTED_VALUES", 20)
    assert read(written([{"messages": turns("a", "b" * 2**21)}], "a.csv", repr), "a.csv")[0].text_bytes == 2**21 + 1
    with pytest.raises(DataError, match="line 2: more than 20 values"):
        read(written([{"messages": turns(*"abcd")}], "a.csv", repr), "a.csv")


def test_rows_nested_in_one_json_object_use_constant_memory() -> None:
    whole = {"version": "2", "data": [{"text": "a" * 10_000}] * 3000, "test": [{"text": "b"}] * 2}
    file = io.BytesIO(json.dumps(whole).encode())
    remarks = Remarks()
    tracemalloc.start()
    try:
        assert sum(1 for _ in documents(file, "a.json", remarks=remarks)) == 3000
        assert tracemalloc.get_traced_memory()[1] < 12e6
    finally:
        tracemalloc.stop()
    assert remarks.lines == ["a.json: fields that are not read: 'test' in 2 rows, 'version' in 1 row"]


def test_truncated_json_object_around_rows_is_refused() -> None:
    whole = json.dumps({"version": 2, "data": [{"text": "a"}] * 2, "more": 1}).encode()
    for size in range(1, len(whole)):
        with pytest.raises(DataError, match=r"a\.json, line 1"):
            list(documents(io.BytesIO(whole[:size]), "a.json"))
