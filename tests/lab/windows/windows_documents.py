"""The process that parses documents, whose limits its parent enforces on Windows."""

import io
from types import SimpleNamespace

import psutil
import pytest

from peers.data.gather import DataFile, documents_in
from peers.documents import reading
from peers.documents.limits import ParserLimits
from swarm.errors import DataError
from tests.unit.peers.documents.parser_faults import faulty_parser  # noqa: F401


@pytest.fixture
def times_from_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Wine 8 reports the caller's own processor time for every process, but knows that of each thread."""

    def cpu_times(process: psutil.Process) -> SimpleNamespace:
        threads = process.threads()
        user_s = sum(thread.user_time for thread in threads)
        system_s = sum(thread.system_time for thread in threads)
        return SimpleNamespace(user=user_s, system=system_s)

    monkeypatch.setattr(psutil.Process, "cpu_times", cpu_times)


def read_page(text: str) -> list[str]:
    return list(documents_in(io.BytesIO(f"<p>{text}".encode()), DataFile(path=b"page.html"), None))


def test_a_document_is_read() -> None:
    assert read_page("Łódź\r\n日本") == ["Łódź 日本"]


@pytest.mark.usefixtures("faulty_parser", "times_from_threads")
@pytest.mark.parametrize(
    ("fault", "limits", "cause"),
    [
        ("crash", ParserLimits(), "it crashes its parser"),
        ("spin", ParserLimits(base_s=1.5), "more than 1.5 seconds of processor time"),
        ("sleep", ParserLimits(blocked_s=1), "did nothing for 1 seconds"),
        ("grow", ParserLimits(memory_bytes=200 * 2**20), "more than 200 MiB of memory"),
    ],
)
def test_a_fault_refuses_one_document(
    monkeypatch: pytest.MonkeyPatch, fault: str, limits: ParserLimits, cause: str
) -> None:
    assert read_page("before") == ["before"]

    with monkeypatch.context() as patch, pytest.raises(DataError, match=cause):
        patch.setattr(reading, "LIMITS", limits)
        read_page(fault)

    assert read_page("after") == ["after"]
