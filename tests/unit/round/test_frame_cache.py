"""Tests of fetching a long message from the holders that another peer has named."""

import asyncio
from unittest.mock import Mock

from benchmarks.memory_network import run_virtual
from swarm.identity.peer_id import PeerId
from swarm.round.attempts.frame_cache import FrameCache


def test_fetch_with_a_tiny_wait_lets_time_pass_and_ends() -> None:
    async def never_answer(*_: object) -> None:
        await asyncio.Event().wait()

    async def fetch() -> bytes | None:
        await asyncio.sleep(1.0)  # from now on, adding the wait does not move the clock
        cache = FrameCache(Mock(ask=never_answer), sink=Mock())
        return await cache.fetch(bytes(32), 100, [PeerId("holder")], wait_s=1e-30)

    assert run_virtual(fetch()) is None
