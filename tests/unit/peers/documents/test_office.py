"""Other office formats go through LibreOffice, here a stand-in. `test_libreoffice.py` tries the real one."""

import json
import platform
import tempfile
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from peers.documents import office, process
from swarm.platform import libreoffice
from tests.needs import NEEDS_LANDLOCK
from tests.unit.peers.data.data_folder import data_show_report, write_data_folder
from tests.unit.peers.data.sample_documents import SCANNED_PAGE, make_pdf
from tests.unit.peers.documents.office_stand_in import (  # noqa: F401
    flat,
    no_office,
    office_file,
    stand_in_office,
    text_file,
    use_worker,
)

PATTERNS = ["*.txt", "*.odt", "*.pptx", "*.xlsx"]
SENTENCE = "The ferry leaves at noon on every working day."
WITH_STAND_IN = pytest.mark.usefixtures("stand_in_office")


def spreadsheet(*cells: str) -> bytes:
    body = "".join(f"<table:table-cell><text:p>{cell}</text:p></table:table-cell>" for cell in cells)
    return office_file(fods=flat(body), html="".join(f"<p>{cell}" for cell in cells).encode())


def show(folder: Path, files: dict[str, bytes], *, code: int = 0) -> dict[str, Any]:
    write_data_folder(folder, files, patterns=PATTERNS)
    result = CliRunner().invoke(app, ["data", "show", str(folder), "--json", "--text"])
    assert result.exit_code == code, result.output
    return json.loads(result.stdout)


@WITH_STAND_IN
def test_text_slides_and_prose_in_sheets_are_learnt_and_figures_are_left_out(tmp_path: Path) -> None:
    files = {
        "answers.xlsx": spreadsheet("1", SENTENCE),
        "budget.xlsx": spreadsheet("Year", "Income", "2024", "1200"),
        "minutes.odt": text_file("Minutes"),
        "talk.pptx": office_file(fodp=flat(""), pdf=make_pdf("A talk", SCANNED_PAGE)),
        "~$talk.pptx": b"the lock of an open file",
    }

    report = show(tmp_path, files)

    learnt = {file["path"]: " ".join(file["text"].split()) for file in report["files"]}
    assert learnt == {"answers.xlsx": f"1 {SENTENCE}", "minutes.odt": "Minutes", "talk.pptx": "A talk"}
    assert [file["remarks"] for file in report["files"]] == [[], [], []]
    assert report["left_out_counts"] == {"no prose, but figures, names or settings": 1, "hidden": 1}


@WITH_STAND_IN
def test_files_that_cannot_be_converted_or_have_links_are_named_and_the_rest_is_read(tmp_path: Path) -> None:
    files = {
        "encrypted.odt": office_file(other=b"secret"),
        "linked.odt": text_file("Own text", body="<text:section><text:section-source/></text:section>"),
        "page.odt": b"<html><p hidden>secret",
    }

    report = show(tmp_path, files, code=1)

    encrypted, page = report["unreadable"]
    assert encrypted["why"].startswith("it is encrypted, damaged, or not an office document")
    assert page["why"].startswith("it is damaged, or not an office document")
    assert report["exclude"] == {"texts": ["encrypted.odt", "page.odt"]}
    (linked,) = report["files"]
    assert [remark["what"] for remark in linked["remarks"]] == ["links to other files are not followed"]


@WITH_STAND_IN
def test_a_file_that_hangs_the_converter_is_named_and_no_copy_of_it_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))
    use_worker(monkeypatch, limit_s=0.5)
    files = {"a.odt": text_file("", script="import signal; signal.pause()"), "b.txt": b"The rest"}

    report = show(tmp_path / "text", files, code=1)
    process.close_idle_processes()

    assert [file["why"].partition(":")[0] for file in report["unreadable"]] == [
        "LibreOffice takes more than 0.5 seconds for it"
    ]
    assert [file["path"] for file in report["files"]] == ["b.txt"]
    assert not list(temporary.iterdir())


@WITH_STAND_IN
def test_a_crash_that_an_earlier_file_has_caused_costs_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.data.read_ahead.count_processes", lambda: 1)
    crash = "import os, signal; os.kill(os.getppid(), signal.SIGABRT)"
    # All files of one process are converted below one folder.
    files = {
        "a.odt": text_file("First", script="(source.parents[1] / 'trace').touch()"),
        "b.odt": text_file("Second", script=f"if (source.parents[1] / 'trace').exists(): {crash}"),
        "c.odt": text_file("Third", script=crash),
    }

    report = show(tmp_path, files, code=1)

    assert [file["text"].strip() for file in report["files"]] == ["First", "Second"]
    assert report["exclude"] == {"texts": ["c.odt"]}


@NEEDS_LANDLOCK
@WITH_STAND_IN
def test_the_converter_reaches_neither_other_files_nor_the_network(tmp_path: Path) -> None:
    files = {
        "harmless.odt": text_file("Fine", script="import socket; source.read_bytes()"),
        "opens_file.odt": text_file("Read", script=f"open({str(tmp_path / 'policy.toml')!r})"),
        "opens_socket.odt": text_file("Opened", script="import socket; socket.socket()"),
    }

    report = show(tmp_path, files, code=1)

    assert [file["path"] for file in report["files"]] == ["harmless.odt"]
    assert [file["path"] for file in report["unreadable"]] == ["opens_file.odt", "opens_socket.odt"]


def test_shapes_that_a_pptx_hides_never_reach_libreoffice() -> None:
    shapes = '<sp><nv><cNvPr hidden="1"/></nv>secret</sp><sp><nv><cNvPr hidden="0"/></nv>shown</sp>'

    slide = office._visible_slide(f"<sld>{shapes}</sld>".encode())

    assert b"secret" not in slide
    assert b"shown" in slide


def test_a_missing_part_of_libreoffice_leaves_out_only_its_formats(tmp_path: Path, stand_in_office: Path) -> None:  # noqa: F811
    (stand_in_office / "libsdlo.so").unlink()

    report = show(tmp_path, {"a.odt": text_file("Minutes"), "b.pptx": b""})

    assert [file["path"] for file in report["files"]] == ["a.odt"]
    assert [file["path"] for file in report["left_out"]] == ["b.pptx"]


@pytest.mark.usefixtures("no_office")
@pytest.mark.parametrize(
    ("release", "advice"),
    [
        ({"ID": "ubuntu", "ID_LIKE": "debian"}, "`sudo apt install libreoffice-writer "),
        ({"ID": "rocky", "ID_LIKE": "rhel centos fedora"}, "`sudo dnf install libreoffice-writer "),
        ({"ID": "linux"}, "from libreoffice.org"),
    ],
)
def test_without_libreoffice_files_are_left_out_with_the_command_that_installs_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, release: dict[str, str], advice: str
) -> None:
    monkeypatch.setattr(platform, "freedesktop_os_release", lambda: release)
    write_data_folder(tmp_path, {"a.txt": b"text", "b.odt": b""}, patterns=PATTERNS)

    (left_out,) = data_show_report(tmp_path)["left_out"]

    assert advice in left_out["why"]


def test_a_sandbox_shows_the_installation_but_not_the_folder_around_it(stand_in_office: Path) -> None:  # noqa: F811
    paths = libreoffice.needed_paths()

    assert str(stand_in_office) in paths
    assert str(stand_in_office.parent) not in paths
