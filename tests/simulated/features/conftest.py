"""Fixtures that several tests of features share."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.simulation import CREATED_S


@pytest.fixture
def without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the work of `asyncio.to_thread` on the event loop, because virtual time does not wait for a thread."""

    async def run_inline(work: Callable[..., object], *args: object, **kwargs: object) -> object:
        return work(*args, **kwargs)

    monkeypatch.setattr(asyncio, "to_thread", run_inline)


@pytest.fixture
def simulated_date(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the commands of `tapestry run` believe that it is the day on which the simulated runs are founded."""
    monkeypatch.setattr("peers.cli.run.finish.unix_s", lambda: CREATED_S)
    monkeypatch.setattr("peers.cli.run.set_.unix_s", lambda: CREATED_S)


@pytest.fixture
def in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Change into an empty folder, because commands write proposals that need more signatures to the current one."""
    monkeypatch.chdir(tmp_path)
