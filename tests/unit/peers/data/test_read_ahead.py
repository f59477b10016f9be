"""Documents are extracted on several cores, with the result of one."""

import threading
from collections import Counter
from pathlib import Path

import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from peers.data import read_ahead
from peers.data.gather import DataFile, Parts, parts_of
from peers.data.read_ahead import ReadAhead
from peers.documents import reading
from peers.documents.limits import ParserLimits
from tests.unit.peers.data.data_folder import write_data_folder
from tests.unit.peers.data.packing import pack_corpus
from tests.unit.peers.data.sample_documents import docx_paragraph, make_docx, make_mail, make_mbox
from tests.unit.peers.documents.parser_faults import faulty_parser, make_plain_mail  # noqa: F401

PATIENCE_S = 60


def use_processes(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    monkeypatch.setattr(read_ahead, "count_processes", lambda: count)


def write_mails(folder: Path, *bodies: str) -> list[DataFile]:
    files = {f"{number:02}.eml": make_plain_mail(body) for number, body in enumerate(bodies)}
    write_data_folder(folder, files, patterns=["*.eml"])
    return [DataFile(path=bytes(folder / name)) for name in files]


@pytest.fixture
def readings(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts how often each file is extracted."""
    counts = Counter[str]()

    def count_and_read(file: DataFile, *arguments: object) -> Parts:
        counts[Path(file.name).name] += 1
        return parts_of(file, *arguments)

    monkeypatch.setattr(read_ahead, "parts_of", count_and_read)
    return counts


def test_text_remarks_and_errors_are_those_of_reading_one_file_after_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    too_many_parts = b"From: a@example.org\nContent-Type: multipart/mixed; boundary=b\n\n" + b"--b\n\na\n" * 2000
    files = {f"{number:02}.docx": make_docx(docx_paragraph(f"Page {number % 9}")) for number in range(12)}
    files |= {"00-long.docx": make_docx(docx_paragraph("Long") * 3000), "03-bad.docx": b"", "04.txt": b"Page 1"}
    files |= {"05.mbox": make_mbox(make_mail("One", "a"), too_many_parts, make_mail("Three", "c"))}
    write_data_folder(tmp_path, files, patterns=["*.docx", "*.mbox", "*.txt"])
    command = ["data", "show", str(tmp_path), "--json", "--text"]

    use_processes(monkeypatch, 3)
    in_parallel = CliRunner().invoke(app, command)
    monkeypatch.setattr(read_ahead, "_is_worth_reading_ahead", lambda _: False)
    in_turn = CliRunner().invoke(app, command)

    assert "cannot read 1 file and 1 mail" in in_turn.stderr
    assert (in_parallel.stdout, in_parallel.stderr) == (in_turn.stdout, in_turn.stderr)


def test_files_are_read_at_the_same_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = write_mails(tmp_path, "a", "b")
    both_have_begun = threading.Barrier(2, timeout=PATIENCE_S)

    def wait_for_the_other(file: DataFile, *_: object) -> Parts:
        both_have_begun.wait()
        yield file.path, True

    monkeypatch.setattr(read_ahead, "parts_of", wait_for_the_other)
    use_processes(monkeypatch, 2)

    with ReadAhead(files) as ahead:
        assert [list(ahead.parts_of(file)) for file in files] == [[(file.path, True)] for file in files]


def test_only_a_few_files_are_read_ahead_and_only_so_much_text_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, readings: Counter[str]
) -> None:
    files = write_mails(tmp_path, *["body"] * 20)
    use_processes(monkeypatch, 1)
    monkeypatch.setattr(read_ahead, "_MAX_KEPT_BYTES", len("Ferry\n\nbody\n"))

    with ReadAhead(files) as ahead:
        for file in (files[0], files[1], files[0], files[1]):
            list(ahead.parts_of(file))

    assert (readings["00.eml"], readings["01.eml"]) == (1, 2)
    assert max(readings) <= "04.eml"


def test_packing_with_a_new_tokenizer_extracts_each_document_once(tmp_path: Path, readings: Counter[str]) -> None:
    write_mails(tmp_path / "text", "The pier is open.", "The pier is closed.")

    pack_corpus(tmp_path / "text", tmp_path / "corpus")

    assert readings == {"00.eml": 1, "01.eml": 1}


@pytest.mark.usefixtures("faulty_parser")
def test_stopping_does_not_wait_for_a_document_that_is_no_longer_needed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = write_mails(tmp_path, "fine", "sleep")
    use_processes(monkeypatch, 2)
    monkeypatch.setattr(reading, "LIMITS", ParserLimits(blocked_s=10 * PATIENCE_S))

    def read_first() -> None:
        with ReadAhead(files) as ahead:
            list(ahead.parts_of(files[0]))

    reader = threading.Thread(target=read_first, daemon=True)
    reader.start()
    reader.join(PATIENCE_S)

    assert not reader.is_alive()
