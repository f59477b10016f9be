"""Frames of megabytes, which threads encrypt and move."""

import asyncio
import random

import pytest

from swarm.net.tcp.lanes import Lanes
from swarm.net.transport import Stream, StreamLostError
from tests.unit.net.lane_server import THERE, Door, run, said

LONG = random.Random(0).randbytes(4 * 2**20)


async def lane_to(door: Door, outside: Lanes) -> Stream:
    door.max_bytes = len(LONG)
    return await outside.dial(THERE, door.ticket())


def test_long_and_short_frames_of_several_tasks_keep_their_order() -> None:
    async def scenario(door: Door, outside: Lanes) -> None:
        stream = await lane_to(door, outside)
        frames = [LONG, b"a", LONG[: 2**20], LONG[1:], b"b", LONG[2:]]
        sending = asyncio.gather(*map(stream.send, frames))
        assert [await stream.receive(len(LONG)) == frame for frame in frames] == [True] * len(frames)
        await sending
        stream.close()

    run(scenario)


@pytest.mark.parametrize("after_s", [0.0, 0.2], ids=["encrypting", "sending"])
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_nothing_follows_a_frame_that_was_cut_off(after_s: float, is_cancelled: bool) -> None:
    async def scenario(door: Door, outside: Lanes) -> None:
        stream = await lane_to(door, outside)
        stream.limit_rate(100_000)
        sending = asyncio.create_task(stream.send(LONG))
        await asyncio.sleep(after_s)
        sending.cancel() if is_cancelled else stream.close()
        with pytest.raises(asyncio.CancelledError if is_cancelled else StreamLostError):
            await sending
        with pytest.raises(StreamLostError):
            await stream.send(b"after it")
        stream.close()
        other = await lane_to(door, outside)
        assert await said(other, b"anew") == b"anew"
        assert not door.refused
        other.close()

    run(scenario)
