"""`as_text_files` converts JSON lines and Parquet into plain text files in a scratch folder, row by row.

An error names a bad row, but does not show its content, which may be private.
"""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest

from peers.data.gather import DataFile, as_text_files
from swarm.errors import DataError

TEXTS = ["the first", "zweites\nmit Umbruch", "三つ目", ""]
LIST_SLOW_IMPORTS_SCRIPT = """
import os, pathlib, sys
from peers.data.gather import DataFile, as_text_files

as_text_files([DataFile(path=os.fsencode(sys.argv[1]))], pathlib.Path(sys.argv[2]))
print(sorted({"datasets", "pyarrow", "torch"} & set(sys.modules)))
"""


def write_rows(path: Path, field: str = "text", values: Sequence[object] = TEXTS) -> Path:
    """Write JSON lines or Parquet, according to the path's ending, with one row for each value."""
    if path.suffix == ".jsonl":
        lines = [json.dumps({field: value, "id": number}) for number, value in enumerate(values)]
        path.write_text("\n".join(lines) + "\n\n")
    else:
        table = pyarrow.table({"id": range(len(values)), field: values})
        pyarrow.parquet.write_table(table, path, row_group_size=2)
    return path


def convert(path: Path) -> Path:
    """Return the text file for one data file, whose folder serves as the scratch folder."""
    (text_file,) = as_text_files([DataFile(path=bytes(path))], scratch=path.parent)
    return text_file


@pytest.mark.parametrize("suffix", [".jsonl", ".parquet"])
@pytest.mark.parametrize("field", ["text", "body"])
def test_rows_become_text_in_order_and_plain_files_stay(tmp_path: Path, suffix: str, field: str) -> None:
    rows = write_rows(tmp_path / f"rows{suffix}", field)
    plain = tmp_path / "plain.txt"
    plain.write_text("as it is")

    from_rows, from_plain = as_text_files(
        [DataFile(path=bytes(rows), field=field), DataFile(path=bytes(plain))], tmp_path
    )

    assert from_rows.read_text() == "".join(f"{text}\n" for text in TEXTS)
    assert from_plain == plain


def test_converted_text_is_synced_to_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An existing text is never converted again, so a power cut must not leave a partial file under its name."""
    synced_inodes: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced_inodes.append(os.fstat(descriptor).st_ino))

    text_file = convert(write_rows(tmp_path / "rows.jsonl"))

    assert text_file.stat().st_ino in synced_inodes


@pytest.mark.parametrize("suffix", [".jsonl", ".parquet"])
def test_an_unchanged_file_is_converted_only_once(tmp_path: Path, suffix: str) -> None:
    rows = write_rows(tmp_path / f"rows{suffix}")
    text_file = convert(rows)
    modified_ns = text_file.stat().st_mtime_ns

    assert convert(rows) == text_file
    assert text_file.stat().st_mtime_ns == modified_ns


@pytest.mark.parametrize("suffix", [".jsonl", ".parquet"])
def test_a_changed_file_is_converted_again_and_its_old_text_deleted(tmp_path: Path, suffix: str) -> None:
    rows = write_rows(tmp_path / f"rows{suffix}")
    old_text_file = convert(rows)

    write_rows(rows, values=[*TEXTS, "one more"])
    new_text_file = convert(rows)

    assert new_text_file != old_text_file
    assert new_text_file.read_text().endswith("one more\n")
    assert not old_text_file.exists()


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ('{"text": "fine"}\n{"text": true}\n', "line 2: 'text' is a truth value"),
        ('{"text": "fine"}\n\n{"body": "secret"}\n', "line 3: no field 'text'"),
        ('{"text": "fine"}\n{"text": "secr', "line 2: not a JSON object"),
        ('["secret"]\n', "line 1: not a JSON object"),
        ('{"text": ["secret"]}\n', "line 1: 'text' is a list"),
        pytest.param("[" * 100_000, "line 1: not a JSON object", id="deeply nested"),
    ],
)
def test_a_bad_line_is_named_and_not_shown_and_leaves_no_partial_text(
    tmp_path: Path, content: str, message: str
) -> None:
    path = tmp_path / "rows.jsonl"
    path.write_text(content)

    with pytest.raises(DataError) as refusal:
        convert(path)

    assert message in str(refusal.value)
    assert "secr" not in str(refusal.value)
    assert not list((tmp_path / "texts").glob("*.txt"))


def test_a_table_without_text_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="no field 'text', but id, body"):
        convert(write_rows(tmp_path / "other.parquet", field="body"))
    with pytest.raises(DataError, match="row 2: 'text' is a list"):
        convert(write_rows(tmp_path / "numbers.parquet", values=[None, [3]]))


def test_a_truncated_or_missing_file_is_refused(tmp_path: Path) -> None:
    truncated = write_rows(tmp_path / "torn.parquet")
    truncated.write_bytes(truncated.read_bytes()[:-20])

    with pytest.raises(DataError, match="not a readable Parquet file"):
        convert(truncated)
    with pytest.raises(DataError, match="cannot be read"):
        convert(tmp_path / "gone.jsonl")


def test_slow_libraries_are_not_imported_for_json_lines(tmp_path: Path) -> None:
    rows = write_rows(tmp_path / "rows.jsonl")
    argv = [sys.executable, "-c", LIST_SLOW_IMPORTS_SCRIPT, rows, tmp_path]

    process = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)

    assert process.returncode == 0, process.stderr
    assert process.stdout == "[]\n"
