"""JSON lines and Parquet as text: every row, in order. An error names a bad row and does not show its content."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest

from peers.data.gather import DataFile, as_text_files
from swarm.errors import DataError

DOCUMENTS = ["the first", "zweites\nmit Umbruch", "三つ目", ""]


def as_text(paths: list[Path], fields: dict[str, str], scratch: Path) -> list[Path]:
    return as_text_files([DataFile(path=bytes(path), field=fields.get(str(path), "text")) for path in paths], scratch)


def write(path: Path, field: str = "text", documents: list = DOCUMENTS) -> Path:
    if path.suffix == ".jsonl":
        lines = [json.dumps({field: text, "id": number}) for number, text in enumerate(documents)]
        path.write_text("\n".join(lines) + "\n\n")
    else:
        table = pyarrow.table({"id": range(len(documents)), field: documents})
        pyarrow.parquet.write_table(table, path, row_group_size=2)
    return path


@pytest.mark.parametrize("suffix", [".jsonl", ".parquet"])
@pytest.mark.parametrize("field", ["text", "body"])
def test_rows_become_text_in_order(tmp_path: Path, suffix: str, field: str) -> None:
    rows = write(tmp_path / f"rows{suffix}", field)
    plain = tmp_path / "plain.txt"
    plain.write_text("as it is")
    fields = {} if field == "text" else {str(rows): field}
    made, same = as_text([rows, plain], fields, tmp_path)
    assert same == plain
    assert made.read_text() == "".join(f"{text}\n" for text in DOCUMENTS)


def test_converted_text_is_synced_before_it_is_renamed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An existing text is never converted again, so a power cut must not leave a partial file under its name."""
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
    (made,) = as_text([write(tmp_path / "rows.jsonl")], {}, tmp_path)
    assert made.stat().st_ino in synced


@pytest.mark.parametrize("suffix", [".jsonl", ".parquet"])
def test_text_is_made_once_and_again_when_its_file_has_changed(tmp_path: Path, suffix: str) -> None:
    rows = write(tmp_path / f"rows{suffix}")
    (first,) = as_text([rows], {}, tmp_path)
    made_at = first.stat().st_mtime_ns
    assert as_text([rows], {}, tmp_path) == [first]
    assert first.stat().st_mtime_ns == made_at
    write(rows, documents=[*DOCUMENTS, "one more"])
    (second,) = as_text([rows], {}, tmp_path)
    assert second != first
    assert second.read_text().endswith("one more\n")
    assert not first.exists()


@pytest.mark.parametrize(
    ("content", "where"),
    [
        ('{"text": "fine"}\n{"text": true}\n', "line 2: 'text' is a truth value"),
        ('{"text": "fine"}\n\n{"body": "secret"}\n', "line 3: no field 'text'"),
        ('{"text": "fine"}\n{"text": "secr', "line 2: not a JSON object"),
        ('["secret"]\n', "line 1: not a JSON object"),
        ('{"text": ["secret"]}\n', "line 1: 'text' is a list"),
        ("[" * 100_000, "line 1: not a JSON object"),
    ],
)
def test_a_bad_line_is_named_and_not_shown(tmp_path: Path, content: str, where: str) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_text(content)
    with pytest.raises(DataError) as refusal:
        as_text([path], {}, tmp_path)
    assert where in str(refusal.value)
    assert "secr" not in str(refusal.value)
    assert not list((tmp_path / "texts").glob("*.txt")), "half a text is none"


def test_a_bad_table_is_named(tmp_path: Path) -> None:
    other = write(tmp_path / "other.parquet", "body")
    with pytest.raises(DataError, match="no field 'text', but id, body"):
        as_text([other], {}, tmp_path)
    numbers = write(tmp_path / "numbers.parquet", documents=[None, [3]])
    with pytest.raises(DataError, match="row 2: 'text' is a list"):
        as_text([numbers], {}, tmp_path)
    torn = tmp_path / "torn.parquet"
    torn.write_bytes(other.read_bytes()[:-20])
    with pytest.raises(DataError, match="not a readable Parquet file"):
        as_text([torn], {}, tmp_path)
    with pytest.raises(DataError, match="cannot be read"):
        as_text([tmp_path / "gone.jsonl"], {}, tmp_path)


def test_parquet_libraries_are_not_imported_for_json_lines(tmp_path: Path) -> None:
    rows = write(tmp_path / "rows.jsonl")
    code = (
        "import sys, pathlib; from peers.data.gather import DataFile, as_text_files; "
        f"as_text_files([DataFile(path={bytes(rows)!r})], pathlib.Path({str(tmp_path)!r})); "
        "sys.exit(sorted({'datasets', 'pyarrow', 'torch'} & set(sys.modules)) or 0)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
