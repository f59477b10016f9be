"""Lets tests read documents with a parser that crashes or hangs on demand (`faulty_worker.py`)."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from peers.documents import process

FAULTY_WORKER = Path(__file__).with_name("faulty_worker.py")


@pytest.fixture
def faulty_parser(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    process.close_idle_processes()
    monkeypatch.setattr(process, "COMMAND", (sys.executable, "-P", str(FAULTY_WORKER)))
    yield
    process.close_idle_processes()


def make_plain_mail(body: str) -> bytes:
    return f"From: clerk@example.org\nSubject: Ferry\n\n{body}\n".encode()
