"""A simulated peer that is frozen or killed stops sending, as a real process does.

Only the frame that is already on its uplink still arrives. That frame stands for what a real kernel has buffered.
"""

import asyncio
from contextlib import suppress

import pytest

from benchmarks.memory_network import Link, MemoryNetwork, StreamEnd
from swarm.identity.peer_id import PeerId
from swarm.net.transport import Stream, StreamLostError
from tests.async_tests import in_virtual_time

SENDER = PeerId("sender")
RECIPIENT = PeerId("recipient")
FRAME_BYTES = 1000
FRAMES = [bytes([number]) * FRAME_BYTES for number in range(5)]
LONG_WAIT_S = 60.0


class Recipient:
    """Reads one stream, and notes when each frame arrives and when the stream ends."""

    def __init__(self) -> None:
        self.frames: list[bytes] = []
        self.arrivals_s: list[float] = []
        self.has_ended = False

    async def read(self, stream: Stream) -> None:
        with suppress(StreamLostError):
            while True:
                self.frames.append(bytes(await stream.receive(FRAME_BYTES)))
                self.arrivals_s.append(asyncio.get_running_loop().time())
        self.has_ended = True


async def connect(network: MemoryNetwork, recipient: Recipient) -> StreamEnd:
    await network.transport(RECIPIENT).serve(recipient.read)
    return await network.transport(SENDER).open_bulk(RECIPIENT)


async def send_all(stream: StreamEnd) -> None:
    for frame in FRAMES:
        await stream.send(frame)


async def fill_slow_uplink(network: MemoryNetwork) -> Recipient:
    """Queue all frames on an uplink that takes a second for each, and return while the first one is on it."""
    network.limit_link(SENDER, FRAME_BYTES)
    recipient = Recipient()
    stream = await connect(network, recipient)

    # The two frames that open a stream bypass the limit.
    await stream.send(b"hello")
    await stream.send(b"request")
    await send_all(stream)
    await asyncio.sleep(0.5)
    recipient.frames.clear()
    return recipient


@in_virtual_time
async def test_a_frozen_sender_does_not_continue_when_its_window_opens() -> None:
    network = MemoryNetwork(seed=0, link=Link(window_bytes=FRAME_BYTES - 1))
    recipient = Recipient()
    sending = asyncio.create_task(send_all(await connect(network, recipient)))
    await asyncio.sleep(0)  # The first frame leaves, and the second waits for the window.

    network.freeze(SENDER)
    await asyncio.sleep(LONG_WAIT_S)
    assert recipient.frames == FRAMES[:1]

    network.thaw(SENDER)
    await sending
    await asyncio.sleep(LONG_WAIT_S)
    assert recipient.frames == FRAMES


@in_virtual_time
async def test_frames_that_wait_for_a_frozen_peers_uplink_follow_after_the_thaw_at_its_rate() -> None:
    network = MemoryNetwork(seed=0)
    recipient = await fill_slow_uplink(network)

    network.freeze(SENDER)
    await asyncio.sleep(LONG_WAIT_S)
    assert recipient.frames == FRAMES[:1]

    thawed_at_s = asyncio.get_running_loop().time()
    network.thaw(SENDER)
    await asyncio.sleep(LONG_WAIT_S)
    assert recipient.frames == FRAMES
    assert recipient.arrivals_s[-1] - thawed_at_s == pytest.approx(len(FRAMES) - 1)


@pytest.mark.parametrize("is_frozen", [False, True], ids=["running", "frozen"])
@in_virtual_time
async def test_frames_that_wait_for_a_killed_peers_uplink_are_lost(is_frozen: bool) -> None:
    network = MemoryNetwork(seed=0)
    recipient = await fill_slow_uplink(network)
    if is_frozen:
        network.freeze(SENDER)
        await asyncio.sleep(LONG_WAIT_S)

    network.kill(SENDER)
    await asyncio.sleep(1)

    assert recipient.has_ended
    assert recipient.frames == FRAMES[:1]
