"""Tests the files with which a command has a running peer save its state."""

import asyncio
from pathlib import Path

from benchmarks.memory_network import run_virtual
from swarm.clock import monotonic_s
from swarm.errors import StateError
from swarm.net.tasks import first_of
from swarm.storage.save_requests import request_save, serve_save_requests

LIMIT_S = 1000.0


def test_a_request_waits_for_the_save_even_after_one_has_failed(tmp_path: Path) -> None:
    saves_s: list[float] = []

    async def save_slowly() -> None:
        await asyncio.sleep(60)
        saves_s.append(monotonic_s())
        if len(saves_s) == 1:
            raise StateError("No space left on device")

    async def request_twice() -> None:
        for count in (1, 2):
            await request_save(tmp_path, LIMIT_S)
            assert len(saves_s) == count
            assert monotonic_s() - saves_s[-1] < 1

    run_virtual(first_of(serve_save_requests(tmp_path, save_slowly), request_twice()))

    assert not list(tmp_path.iterdir())


def test_an_unanswered_request_is_soon_withdrawn(tmp_path: Path) -> None:
    async def main() -> None:
        began_s = monotonic_s()
        await request_save(tmp_path, LIMIT_S)
        assert monotonic_s() - began_s < 10

    run_virtual(main())

    assert not list(tmp_path.iterdir())
