"""Tables of figures and settings are left out and counted, while text in an unexpected field stays an error."""

import gzip
import json
from pathlib import Path

import pytest

from peers.data.choice import select_data
from peers.tools.build.sources import read_labelled_folder
from tests.command_line import tapestry
from tests.unit.peers.data.data_folder import data_show_report, write_data_folder
from tests.unit.peers.data.policies import write_open_policy

FILES = 'files = ["*.txt", "*.csv", "*.tsv", "*.json", "*.jsonl", "*.gz"]'
SENTENCE = "The board met on Monday, and it approved the budget."
BUDGET = b"Year,Income,Costs\n2024,1200,1100\n2025,1300,1250\n"
NO_PROSE = {
    "budget.csv": BUDGET,
    "budget.csv.gz": gzip.compress(BUDGET),
    "excel.csv": "Stadt;Fläche in km²\r\nKöln;405,0\r\nMünchen;310,7\r\n".encode("cp1252"),
    "wide.tsv": "Name\tPhone\nAnn Lee\t555 0100\n".encode("utf-16"),
    "titled.csv": b"Income and costs of the town council in each year\n" + BUDGET,
    "headless.csv": b"1,2.5,3\n4,5.5,6\n",
    "spaced.csv": b"Year, Income, Costs, Staff, Rooms, Town\n2024, 1200, 1100, 7, 3, Leeds\n",
    "settings.json": b'{"theme": "dark", "colours": {"text": "#fff"}, "recent": ["a.txt"]}',
    "commented.json": b'// editor\n{"tabs": 4,}',
    "numbers.json": b"[[1, 2], [3, 4]]",
    "readings.jsonl": b'{"sensor": "north", "celsius": 21.5}\n',
}
PROSE_ELSEWHERE = {
    "a.csv": f'id,body\n1,"{SENTENCE}"\n'.encode(),
    "a.jsonl": json.dumps({"id": 1, "body": SENTENCE}).encode(),
    "chinese.jsonl": json.dumps({"id": 1, "body": "理事会星期一开会，批准了明年的预算。"}).encode(),  # noqa: RUF001
    "russian.json": json.dumps([{"body": "Совет собрался в понедельник и утвердил бюджет."}]).encode(),
}


def write_folder(folder: Path, files: dict[str, bytes], settings: str = "") -> Path:
    write_data_folder(folder, {"minutes.txt": SENTENCE.encode(), **files})
    write_open_policy(folder, texts=f"{FILES}\n{settings}")
    return folder


def test_files_that_are_no_prose_are_left_out_and_counted(tmp_path: Path) -> None:
    report = data_show_report(write_folder(tmp_path, NO_PROSE))

    assert [file["path"] for file in report["files"]] == ["minutes.txt"]
    assert report["left_out_counts"] == {"no prose, but figures, names or settings": len(NO_PROSE)}


def test_a_build_leaves_them_out_too(tmp_path: Path) -> None:
    data = read_labelled_folder(write_folder(tmp_path, NO_PROSE), tmp_path / "policy.toml")

    assert [file.path.name for file in data.labelled] == ["minutes.txt"]


def test_short_texts_and_conversations_in_their_usual_fields_are_read(tmp_path: Path) -> None:
    files = {"a.csv": b"id,Text\n1,Yes\n", "b.jsonl": b'{"question": "2 + 2", "answer": "4"}\n'}

    assert not data_show_report(write_folder(tmp_path, files))["left_out"]


@pytest.mark.parametrize("name", PROSE_ELSEWHERE)
def test_prose_in_another_field_is_an_error_that_names_the_field(tmp_path: Path, name: str) -> None:
    said = tapestry("data", "show", write_folder(tmp_path, {name: PROSE_ELSEWHERE[name]}), code=1)

    assert 'field = "body"' in said
    assert f'exclude = [\n  "{name}"' in said


def test_a_damaged_row_is_not_taken_for_settings(tmp_path: Path) -> None:
    said = tapestry("data", "show", write_folder(tmp_path, {"a.jsonl": b'{"text": "cut'}), code=1)

    assert "a.jsonl, line 1: not a JSON object" in said


def test_a_field_that_no_file_has_is_an_error(tmp_path: Path) -> None:
    write_folder(tmp_path, {"a.csv": b"id,word\n1,ferry\n"}, 'field = "wrod"')

    assert "no header row with a column 'wrod', but id, word" in tapestry("data", "show", tmp_path, code=1)


def test_figures_beside_files_with_the_named_field_are_left_out(tmp_path: Path) -> None:
    write_folder(tmp_path, {"a.csv": PROSE_ELSEWHERE["a.csv"], "budget.csv": BUDGET}, 'field = "body"')

    assert [file["path"] for file in data_show_report(tmp_path)["left_out"]] == ["budget.csv"]


def test_a_users_own_script_keeps_its_figures(tmp_path: Path) -> None:
    selection = select_data(write_folder(tmp_path, {"budget.csv": BUDGET}), None, script_sees_folder=True)

    assert [file.path.name for file in selection.trained] == ["budget.csv", "minutes.txt"]
