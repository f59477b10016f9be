"""Frames of megabytes on a lane (a direct, encrypted TCP connection), which worker threads encrypt and send."""

import asyncio
import random

import pytest

from swarm.net.transport import StreamLostError
from tests.async_tests import in_real_time
from tests.unit.net.lane_server import send_and_receive, start_echo_server

MIB = 2**20
LONG_FRAME = random.Random(0).randbytes(4 * MIB)


@in_real_time
async def test_long_and_short_frames_of_several_tasks_keep_their_order() -> None:
    frames = [LONG_FRAME, b"a", LONG_FRAME[:MIB], LONG_FRAME[1:], b"b", LONG_FRAME[2:]]
    async with start_echo_server() as server:
        server.max_frame_bytes = len(LONG_FRAME)
        lane = await server.dial()

        sending = asyncio.gather(*(lane.send(frame) for frame in frames))

        for number, frame in enumerate(frames):
            # Comparing outside the assertion keeps pytest from printing megabytes.
            is_same = await lane.receive(len(LONG_FRAME)) == frame
            assert is_same, f"frame {number} differs"
        await sending
        lane.close()


@pytest.mark.parametrize("interrupt_after_s", [0.0, 0.2], ids=["while encrypting", "while sending"])
@pytest.mark.parametrize("is_cancelled", [False, True], ids=["closed", "cancelled"])
@in_real_time
async def test_nothing_follows_a_frame_that_was_cut_off(interrupt_after_s: float, is_cancelled: bool) -> None:
    async with start_echo_server() as server:
        server.max_frame_bytes = len(LONG_FRAME)
        lane = await server.dial()
        lane.limit_rate(100_000)  # At this rate, the frame would take 40 seconds.
        sending = asyncio.create_task(lane.send(LONG_FRAME))
        await asyncio.sleep(interrupt_after_s)

        if is_cancelled:
            sending.cancel()
        else:
            lane.close()

        with pytest.raises(asyncio.CancelledError if is_cancelled else StreamLostError):
            await sending
        with pytest.raises(StreamLostError):
            await lane.send(b"after it")
        lane.close()

        # The next lane works, and the server has never taken other bytes for the rest of the frame.
        next_lane = await server.dial()
        assert await send_and_receive(next_lane, b"anew") == b"anew"
        assert not server.refusals
        next_lane.close()
