"""Every frame leaves with a permit that covers it and an entry in the ledger. Calls end in time and leak no stream.

A *frame* is one message on a stream. The gate's protocol permit covers ordinary frames, but parts of an update (`Part`)
and means (`ChunkResult`) need a permit of their own. A *call* is a hello, a request and one answer.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

import numpy as np
import pytest

from benchmarks.memory_network import MemoryNetwork
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedDHT, AuditedStream, AuditedTransport, PermitViolationError
from swarm.net.calls import Caller
from swarm.net.frame_kinds import FRAME_KINDS
from swarm.net.shared_encodings import SharedEncodings
from swarm.net.transport import Buffer, Stream, StreamLostError
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Kind, Permit
from swarm.vector.grid import Grid
from tests.async_tests import in_virtual_time
from tests.unit.fuzz.frame_strategies import FRAME_TYPES

SENDER = PeerId("sender")
RECIPIENT = PeerId("recipient")
OTHER_PEER = PeerId("other peer")
GATE = Gate(region="eu", label=Label.OPEN, min_contributors=1)
HELLO = wire.Hello(run_id="run", passport=b"")
UPDATE_FRAME = wire.Part(chunk=0, data=b"123")
MEAN_FRAME = wire.ChunkResult(chunk=0, contributors=b"\x01", data=b"123")
MAX_ANSWER_BYTES = 1000


class LoggingStream:
    """A stream to the recipient that only logs what is done with it."""

    remote = RECIPIENT

    def __init__(self, log: list[str]) -> None:
        self.log = log

    async def send(self, frame: bytes) -> None:
        self.log.append(f"sent {len(frame)}")

    async def receive(self, max_bytes: int) -> bytes:
        raise StreamLostError("nothing comes")

    def close(self) -> None:
        self.log.append("closed")


class LoggingDHT:
    def __init__(self, log: list[str]) -> None:
        self.log = log

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        self.log.append("announced")

    async def announcements(self) -> Sequence[bytes]:
        return []


class LoggingLedger(Ledger):
    """A ledger in memory that also logs each entry, or else fails as on a full disk."""

    def __init__(self, log: list[str], *, is_disk_full: bool = False) -> None:
        super().__init__(path=None, clock=lambda: 0.0)
        self.log = log
        self.is_disk_full = is_disk_full

    def record_digest(self, peer: str, kind: Kind, size: int, digest: str, permit_id: str) -> None:
        if self.is_disk_full:
            raise StateError("cannot write the ledger, so nothing may leave")
        super().record_digest(peer, kind, size, digest, permit_id)
        self.log.append(f"recorded {kind} {size} {permit_id}")


def permit_update_to(recipient: PeerId) -> Permit:
    """Return a permit for an update in round 4."""
    permit = GATE.check_update(
        round_number=4,
        update_N=np.ones(3, np.float32),
        grid=Grid(elements=3, chunk_elements=3),
        max_rms=1.0,
        recipients={recipient: "eu"},
        regions={"eu"},
    )
    assert isinstance(permit, Permit)
    return permit


@in_virtual_time
async def test_frame_is_recorded_in_the_ledger_before_it_is_sent() -> None:
    log: list[str] = []
    stream = AuditedStream(LoggingStream(log), LoggingLedger(log), GATE.protocol_permit)

    await stream.send(UPDATE_FRAME, permit_update_to(RECIPIENT))

    size = len(wire.encode(UPDATE_FRAME))
    assert log == [f"recorded update {size} update/4", f"sent {size}"]


@pytest.mark.parametrize(
    ("frame", "permit"),
    [
        pytest.param(UPDATE_FRAME, None, id="update without a permit"),
        pytest.param(wire.Part(chunk=0, data=b""), None, id="empty update without a permit"),
        pytest.param(UPDATE_FRAME, permit_update_to(OTHER_PEER), id="permit for another peer"),
        pytest.param(MEAN_FRAME, None, id="mean without a permit"),
        pytest.param(MEAN_FRAME, permit_update_to(RECIPIENT), id="mean with a permit for an update"),
        pytest.param(wire.Missing(), permit_update_to(RECIPIENT), id="ordinary frame with a permit for an update"),
    ],
)
@in_virtual_time
async def test_what_no_permit_covers_is_neither_sent_nor_recorded(frame: wire.Frame, permit: Permit | None) -> None:
    log: list[str] = []
    stream = AuditedStream(LoggingStream(log), LoggingLedger(log), GATE.protocol_permit)

    with pytest.raises(PermitViolationError):
        await stream.send(frame, permit)

    assert log == []


@in_virtual_time
async def test_with_a_ledger_that_cannot_be_written_nothing_leaves() -> None:
    log: list[str] = []
    ledger = LoggingLedger(log, is_disk_full=True)
    stream = AuditedStream(LoggingStream(log), ledger, GATE.protocol_permit)
    dht = AuditedDHT(LoggingDHT(log), ledger, GATE.protocol_permit)

    with pytest.raises(StateError):
        await stream.send(wire.Missing())
    with pytest.raises(StateError):
        await dht.announce(b"sealed", lifetime_s=1.0)

    assert log == []
    assert not ledger.totals


def test_every_frame_that_travels_has_a_kind_in_the_ledger() -> None:
    # These types never travel alone, but only inside another frame or a DHT entry.
    nested_types = {"Vote", "Join", "Promise", "Roster", "Proposal", "Announcement", "RelayKey", "Value", "Record"}
    nested_types |= {"Name", "MeanMade", "QualityVote", "PartsKept", "AllKept", "SelfMask", "Summary", "ScoreReport"}
    nested_types |= {"Proposed", "Endorsed", "Invited", "Reply"}
    nested_types |= {"ServerAddresses", "FinishNotice", "LogHead"}
    nested_types |= {"Endorsement", "PartSent", "InputList", "OwnerStatements", "SelfMasks"}
    # These belong to the transport, like libp2p's handshake and DHT calls. `AuditedDHT` records announcements.
    session_types = {"SessionProof", "StoreEntry", "EntryStored", "GetEntries", "EntriesAre"}

    all_types = {frame_type.__name__ for frame_type in FRAME_TYPES}

    assert {frame_type.__name__ for frame_type in FRAME_KINDS} == all_types - nested_types - session_types


def test_every_kind_in_the_ledger_is_used() -> None:
    other_kinds = {Kind.ANNOUNCE, Kind.FIGURES, Kind.DECISION, Kind.MODEL_FILES, Kind.PASSED_SCORES}

    assert set(FRAME_KINDS.values()) | other_kinds == set(Kind)


async def wait_until_closed(stream: Stream) -> None:
    with suppress(StreamLostError):
        await stream.receive(10_000)


async def start_recipient(network: MemoryNetwork, answers: Sequence[bytes] = ()) -> list[bytes]:
    """Let the recipient answer calls with these frames. Return a log of the frames it gets, followed by b"closed"."""
    log: list[bytes] = []

    async def serve(stream: Stream) -> None:
        hello = await stream.receive(10_000)
        request = await stream.receive(10_000)
        log.extend([hello, request])
        for answer in answers:
            await stream.send(answer)
        await wait_until_closed(stream)
        log.append(b"closed")

    await network.transport(RECIPIENT).serve(serve)
    return log


async def ask_for_status(network: MemoryNetwork, *, is_disk_full: bool = False) -> wire.Status:
    ledger = LoggingLedger(log=[], is_disk_full=is_disk_full)
    caller = Caller(AuditedTransport(network.transport(SENDER), ledger, GATE.protocol_permit), HELLO)
    return await caller.ask(RECIPIENT, wire.GetStatus(), wire.Status, MAX_ANSWER_BYTES, limit_s=2.0)


@in_virtual_time
async def test_an_open_stream_to_a_relayed_peer_follows_the_release_that_the_run_needs() -> None:
    log: list[str] = []
    run_needs = ["0.8"]
    transport = AuditedTransport(MemoryNetwork(seed=1).transport(SENDER), LoggingLedger(log), GATE.protocol_permit)
    transport.follow_min_release(lambda: run_needs[-1])
    stream = transport.audit(LoggingStream(log))  # The recipient has named no release.
    request = wire.GetNames(b"")  # Release 0.9 introduced it.

    with pytest.raises(StreamLostError, match="runs an older release"):
        await stream.send(request)
    run_needs.append("0.11")
    await stream.send(request)

    assert log[-1] == f"sent {len(wire.encode(request))}"


@in_virtual_time
async def test_an_answer_comes_after_hello_and_request_and_closes_the_stream() -> None:
    network = MemoryNetwork(seed=1)
    status = wire.Status(head=3, head_digest=b"", attempt=1, phase="")
    recipients_log = await start_recipient(network, answers=[wire.encode(status)])

    assert await ask_for_status(network) == status

    await asyncio.sleep(1)
    assert recipients_log == [wire.encode(HELLO), wire.encode(wire.GetStatus()), b"closed"]


@pytest.mark.parametrize(
    ("answers", "error_type", "message"),
    [
        ([], StreamLostError, "did not answer within 2.0 s"),
        ([wire.encode(wire.Refusal(code="no", reason="not you"))], ProtocolError, "refused: not you"),
        ([wire.encode(wire.Missing())], ProtocolError, "bad frame"),
        ([b"\xff"], ProtocolError, "bad frame"),
        ([bytes(MAX_ANSWER_BYTES + 1)], ProtocolError, "1001 bytes"),
    ],
    ids=["silence", "refusal", "wrong type", "garbage", "too long"],
)
@in_virtual_time
async def test_no_answer_and_bad_answers_end_the_call(
    answers: list[bytes], error_type: type[Exception], message: str
) -> None:
    network = MemoryNetwork(seed=1)
    recipients_log = await start_recipient(network, answers)

    with pytest.raises(error_type, match=message):
        await ask_for_status(network)

    await asyncio.sleep(1)
    assert recipients_log[-1] == b"closed"


@in_virtual_time
async def test_absent_peer_raises_stream_lost() -> None:
    with pytest.raises(StreamLostError):
        await ask_for_status(MemoryNetwork(seed=1))


@in_virtual_time
async def test_frozen_peer_raises_stream_lost_at_the_deadline() -> None:
    network = MemoryNetwork(seed=1)
    await start_recipient(network)
    network.freeze(RECIPIENT)

    with pytest.raises(StreamLostError, match=r"within 2\.0 s"):
        await ask_for_status(network)


@in_virtual_time
async def test_a_stream_whose_hello_may_not_leave_is_closed() -> None:
    network = MemoryNetwork(seed=1)
    closed_streams: list[Stream] = []

    async def serve(stream: Stream) -> None:
        await wait_until_closed(stream)
        closed_streams.append(stream)

    await network.transport(RECIPIENT).serve(serve)

    with pytest.raises(StateError):
        await ask_for_status(network, is_disk_full=True)

    await asyncio.sleep(1)
    assert len(closed_streams) == 1


class HashCountingLedger(LoggingLedger):
    """A logging ledger that also counts the frames that it hashes."""

    hashed_frames = 0

    def digest(self, payload: Buffer) -> bytes:
        self.hashed_frames += 1
        return super().digest(payload)


@in_virtual_time
async def test_result_for_many_streams_is_hashed_once_and_recorded_for_each() -> None:
    log: list[str] = []
    ledger = HashCountingLedger(log)
    permit = GATE.check_aggregate(members=3, recipient=RECIPIENT, recipient_region="eu", round_number=4)
    assert isinstance(permit, Permit)
    shared = SharedEncodings()
    other_mean = wire.ChunkResult(chunk=0, contributors=b"\x01", data=b"12345")

    for frame in (MEAN_FRAME, MEAN_FRAME, other_mean, MEAN_FRAME):
        stream = AuditedStream(LoggingStream(log), ledger, GATE.protocol_permit)
        stream.shared_results = shared
        await stream.send(frame, permit)

    assert ledger.hashed_frames == 2
    size_bytes = len(wire.encode(MEAN_FRAME))
    sizes_bytes = [size_bytes, size_bytes, size_bytes + 2, size_bytes]
    assert log[0::2] == [f"recorded {Kind.RESULT} {size} {permit.id}" for size in sizes_bytes]
    assert log[1::2] == [f"sent {size}" for size in sizes_bytes]
