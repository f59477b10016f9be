"""Parsers run in a process of their own, so a crash, a hang or a bomb costs one document and not the peer."""

import contextvars
import gzip
import io
import json
import random
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from peers.data.duplicates import Duplicates
from peers.data.gather import DataFile, documents_in
from peers.documents import messages, process, reading
from peers.documents.docx import docx_text
from peers.documents.limits import ON_PROGRESS, ParserLimits
from peers.documents.pdf import pdf_text
from peers.documents.remarks import MailPlace, Remarks, Unreadable
from swarm.errors import DataError, TapestryError
from swarm.sandbox import levels
from tests.long import LAB, LONG
from tests.paths import ROOT
from tests.processes.commands import is_alive, wait_for
from tests.unit.peers.data.sample_documents import docx_paragraph, make_docx, make_mbox, make_pdf
from tests.unit.peers.documents.html.pages import ARTICLE, PARAGRAPHS, site_page
from tests.unit.peers.documents.parser_faults import FAULTY_WORKER, faulty_parser, make_plain_mail  # noqa: F401
from tests.unit.peers.documents.pdf_files import text_at, write_pdf
from tests.unit.sandbox.launch import SandboxResult, build_node_command

WITH_FAULTY_PARSER = pytest.mark.usefixtures("faulty_parser")


def read(name: str, content: bytes, remarks: Remarks | None = None) -> list[str]:
    return list(documents_in(io.BytesIO(content), DataFile(path=name.encode()), remarks))


def parser_processes(parent: int | None = None) -> list[psutil.Process]:
    children = psutil.Process(parent).children()
    return [child for child in children if is_alive(child.pid) and "/documents/" in " ".join(child.cmdline())]


@WITH_FAULTY_PARSER
@pytest.mark.parametrize(
    ("fault", "limits", "cause"),
    [
        ("crash", ParserLimits(), r"it crashes its parser \(Segmentation fault"),
        ("spin", ParserLimits(base_s=0.5), "more than 0.5 seconds of processor time"),
        ("sleep", ParserLimits(blocked_s=1), "did nothing for 1 seconds"),
        ("grow", ParserLimits(memory_bytes=200 * 2**20), "more than 200 MiB of memory"),
    ],
)
def test_a_fault_refuses_one_document_and_the_next_is_read(
    monkeypatch: pytest.MonkeyPatch, fault: str, limits: ParserLimits, cause: str
) -> None:
    assert read("before.html", b"<p>fine") == ["fine"]

    with monkeypatch.context() as patch, pytest.raises(DataError, match=rf"^bad\.html: .*{cause}") as refusal:
        patch.setattr(reading, "LIMITS", limits)
        read("bad.html", f"<p>secret {fault}".encode())

    assert "secret" not in str(refusal.value)
    assert read("after.html", b"<p>fine") == ["fine"]


@WITH_FAULTY_PARSER
def test_what_a_parser_prints_goes_nowhere(capfd: pytest.CaptureFixture[str]) -> None:
    assert read("a.html", b"<p>print") == ["print"]
    assert capfd.readouterr() == ("", "")


@WITH_FAULTY_PARSER
def test_a_mailbox_continues_after_a_mail_that_crashes() -> None:
    mailbox = make_mbox(*map(make_plain_mail, ["one", "crash", "three"]))
    unreadable: list[Unreadable] = []
    remarks = Remarks()
    remarks.on_unreadable = unreadable.append

    texts = read("a.mbox.gz", gzip.compress(mailbox), remarks)

    assert texts == ["Ferry\n\none", "Ferry\n\nthree"]
    assert [document.mail for document in unreadable] == [MailPlace(2, mailbox.index(b"From - ", 1))]


@WITH_FAULTY_PARSER
def test_a_crash_on_evaluation_text_does_not_change_the_training_text_silently(tmp_path: Path) -> None:
    (tmp_path / "a.html").write_text("<p>crash")

    with pytest.raises(DataError, match="crashes its parser"):
        Duplicates(Remarks(), [DataFile(path=bytes(tmp_path / "a.html"))])


def test_one_process_reads_many_files_even_if_they_are_refused_or_left_unfinished() -> None:
    process.close_idle_processes()
    mailbox = make_mbox(*map(make_plain_mail, ["one", "two"]))
    read("a.eml", make_plain_mail("one"))
    before = parser_processes()

    with pytest.raises(DataError):
        read("a.docx", b"no archive")
    first_mail = next(documents_in(io.BytesIO(mailbox), DataFile(path=b"a.mbox"), None))

    assert first_mail == "Ferry\n\none"
    assert read("a.eml", make_plain_mail("last")) == ["Ferry\n\nlast"]
    assert len(before) == 1
    assert parser_processes() == before


def test_two_mailboxes_can_be_read_in_turns() -> None:
    mailboxes = [make_mbox(*map(make_plain_mail, bodies)) for bodies in (["a", "b"], ["c", "d"])]
    readers = [documents_in(io.BytesIO(mailbox), DataFile(path=b"a.mbox"), None) for mailbox in mailboxes]

    assert [(left[-1], right[-1]) for left, right in zip(*readers, strict=True)] == [("a", "c"), ("b", "d")]


def test_the_process_outlives_the_thread_that_needed_it_first() -> None:
    process.close_idle_processes()
    mailbox = make_mbox(*map(make_plain_mail, ["one", "two"]))
    mails = documents_in(io.BytesIO(mailbox), DataFile(path=b"a.mbox"), None)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(next, mails).result()

    assert list(mails) == ["Ferry\n\ntwo"]


def test_a_process_that_ends_between_files_is_replaced() -> None:
    read("a.eml", make_plain_mail("one"))
    for child in parser_processes():
        child.kill()

    assert read("a.eml", make_plain_mail("two")) == ["Ferry\n\ntwo"]


def test_a_file_of_many_blocks_is_read_in_any_order() -> None:
    rng = random.Random(1)
    words = " ".join(rng.randbytes(8).hex() for _ in range(70_000))
    content = make_docx(docx_paragraph(words))

    assert len(content) > 2 * messages.BLOCK_BYTES
    assert read("a.docx", content) == [words]


def test_a_failing_download_is_not_taken_for_a_damaged_document() -> None:
    class Download(io.BytesIO):
        def read(self, size: int | None = -1, /) -> bytes:
            if self.tell():
                raise DataError("the hub cannot be reached")
            return super().read(size)

    with pytest.raises(DataError, match=r"^the hub cannot be reached$"):
        list(documents_in(Download(b"<p>a " * messages.BLOCK_BYTES), DataFile(path=b"a.html"), None))


def test_a_process_that_cannot_start_is_no_fault_of_the_document(monkeypatch: pytest.MonkeyPatch) -> None:
    process.close_idle_processes()
    monkeypatch.setattr(process, "COMMAND", ("false",))

    with pytest.raises(TapestryError, match="ends at its start") as failure:
        read("a.html", b"<p>a")

    assert not isinstance(failure.value, DataError)


def test_the_time_for_a_step_grows_with_its_size_up_to_a_maximum() -> None:
    assert [ParserLimits().seconds_for(size_bytes) for size_bytes in (1000, 2**20, 2**40)] == [15, 45, 1800]


@WITH_FAULTY_PARSER
def test_a_slow_parser_has_time_for_as_long_as_it_makes_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    read("imports.html", b"<p>fine")
    monkeypatch.setattr(reading, "LIMITS", ParserLimits(base_s=0.4))

    assert read("slow.html", b"<p>plod") == ["plod"]
    with pytest.raises(DataError, match=r"more than 0\.4 seconds of processor time"):
        read("hangs.html", b"<p>plod, then spin")


@WITH_FAULTY_PARSER
def test_progress_does_not_give_a_document_endless_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reading, "LIMITS", ParserLimits(base_s=0.4, max_s=0.7))

    with pytest.raises(DataError, match="seconds of processor time"):
        read("slow.html", b"<p>plod")


@pytest.mark.parametrize("kind", ["pdf", "docx"])
def test_a_parser_reports_its_progress(kind: str) -> None:
    steps: list[int] = []
    context = contextvars.copy_context()
    context.run(ON_PROGRESS.set, steps.append)

    if kind == "pdf":
        context.run(pdf_text, io.BytesIO(write_pdf("", "", text_at("a" * 50))), Counter())
    else:
        context.run(docx_text, io.BytesIO(make_docx(docx_paragraph("a" * 50))), Counter())

    assert len(steps) >= 3
    assert max(steps) > 50


READ_FILES = """
import sys
from peers.documents import process
from peers.data.gather import DataFile, parts_of
from swarm.errors import DataError

process.COMMAND = (sys.executable, "-P", sys.argv[1])
for name in sys.argv[2:]:
    try:
        print(b"".join(part for part, _ in parts_of(DataFile(path=name.encode(), depth=1))), file=sys.stderr)
    except DataError as error:
        print(error, file=sys.stderr)
"""


@LONG
def test_a_hanging_process_dies_with_its_parent(tmp_path: Path) -> None:
    (tmp_path / "a.html").write_text("<p>sleep")

    def is_hanging() -> bool:
        children = parser_processes(parent.pid)
        return any("futex" in Path(f"/proc/{child.pid}/wchan").read_text() for child in children)

    with subprocess.Popen([sys.executable, "-c", READ_FILES, FAULTY_WORKER, tmp_path / "a.html"]) as parent:
        try:
            wait_for("the hang", is_hanging, 60)
            (child,) = parser_processes(parent.pid)
        finally:
            parent.kill()

    wait_for("the end of the parser process", lambda: not is_alive(child.pid), 30)


@pytest.mark.parametrize(
    "level",
    [
        levels.CONFINED,
        pytest.param(levels.FILTERED, marks=LONG),
        *(pytest.param(level, marks=LAB) for level in (levels.NAMESPACES, levels.NETWORK_NAMESPACE, levels.NONE)),
    ],
)
def test_documents_are_read_and_a_crash_is_survived_in_the_sandbox(tmp_path: Path, level: str) -> None:
    data = tmp_path / "data"
    data.mkdir()
    files = {
        "a.pdf.gz": gzip.compress(make_pdf("The ferry leaves.")),
        "b.html": b"<p>crash",
        "c.docx": make_docx(docx_paragraph("At nine.")),
        "d.mbox": make_mbox(make_plain_mail("Daily.")),
        "e.html": site_page(f"<link rel=stylesheet href=e.css>{ARTICLE}<h2>secret</h2>{ARTICLE}").encode(),
    }
    (data / "e.css").write_text("h2 { display: none }")
    for name, content in files.items():
        (data / name).write_bytes(content)
    command = [sys.executable, "-P", "-c", READ_FILES, str(FAULTY_WORKER), *(str(data / name) for name in files)]
    programs = [ROOT / "peers", FAULTY_WORKER]
    node = build_node_command(command, scratch=tmp_path / "state", data=[data], programs=programs, highest=level)

    output = subprocess.run(node, capture_output=True, check=True).stdout

    result = SandboxResult(**json.loads(output.splitlines()[1]))
    pdf, crash, docx, mail, page = result.stderr.splitlines()
    assert [pdf, docx, mail] == [r"b'The ferry leaves.\n'", r"b'At nine.\n'", r"b'Ferry\n\nDaily.\n'"]
    assert "b.html: it crashes its parser" in crash
    assert page == str(("\n\n".join(2 * PARAGRAPHS) + "\n").encode())
