"""Tests of `StateServer`, which serves a state to a few newcomers at a time and rejects bad requests.

A newcomer opens a stream for the state after one round. The server pins that state, so that it stays available while
the head moves on, and sends the hashes of its pieces (chunks of its vectors). It then sends the requested pieces.
"""

import asyncio
import gc
from collections.abc import Sequence
from dataclasses import replace
from unittest.mock import Mock

import pytest

from benchmarks.memory_network import MemoryNetwork, run_virtual
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.transport import Stream, StreamLostError
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.storage.head import Head
from swarm.storage.memory_store import MemoryStore
from swarm.sync.download_slots import BUSY, IDLE_LIMIT_S
from swarm.sync.pinned_states import MAX_PINNED_STATES, PINNED_S, PinnedStates
from swarm.sync.state_server import MAX_NEWCOMERS, StateServer
from swarm.sync.upload import Upload
from swarm.vector.digest import merkle_root, state_leaf
from swarm.vector.stored import StoredVector
from tests.simulation import peer_identity
from tests.unit.chain.samples import make_chain, make_round, save_round, small_charter
from tests.unit.sync.pieces import throttled_upload

RUN = Run(small_charter())
CHAIN = make_chain(RUN, rounds=4)
HEADS = [CHAIN[0].before] + [sample.after for sample in CHAIN]
PIECE_COUNT = 2 * RUN.grid.chunks
MAX_MESSAGE_BYTES = 10**6
SERVER_ID = peer_identity(0).peer_id
Reply = wire.StateIs | wire.StateChunk | wire.Missing | wire.Refusal


class ServingPeer:
    """A peer on an in-memory network. A test moves its head, and its store keeps the last two snapshots."""

    def __init__(self, head: Head, upload: Upload) -> None:
        self.head = head
        self.network = MemoryNetwork(2)
        self.store = MemoryStore()
        self.protocol_errors: list[str] = []
        self._server = StateServer(RUN, self.store, upload)
        self._gate = Gate(region="eu", label=Label.OPEN, min_contributors=1)

    async def listen(self) -> None:
        ledger = Ledger(path=None, clock=lambda: 0.0)
        await AuditedTransport(self.network.transport(SERVER_ID), ledger, self._gate.protocol_permit).serve(
            self._handle
        )

    async def advance_to(self, round_number: int) -> None:
        for sample in CHAIN[self.head.round : round_number]:
            await save_round(self.store, sample)
        self.head = HEADS[round_number]

    async def _handle(self, raw_stream: Stream) -> None:
        stream = AuditedStream(raw_stream, Ledger(path=None, clock=lambda: 0.0), self._gate.protocol_permit)
        try:
            request = await stream.receive(wire.GetState, MAX_MESSAGE_BYTES)
            await self._server.give_state(stream, request, self.head)
        except ProtocolError as error:
            self.protocol_errors.append(str(error))
        except StreamLostError, TimeoutError:
            return
        finally:
            stream.close()


async def start_server(head: Head = HEADS[0], upload: Upload | None = None) -> ServingPeer:
    server = ServingPeer(head, upload or Upload(up_bps=lambda: 0))
    await server.listen()
    return server


async def request_pieces(stream: Stream, *, state_round: int, pieces: Sequence[int]) -> None:
    await stream.send(wire.encode(wire.GetState(state_round, tuple(pieces))))


async def open_stream(
    server: ServingPeer, *, state_round: int, newcomer: int = 1, pieces: Sequence[int] = ()
) -> Stream:
    """Connect as the peer with the number `newcomer`, and send the first request."""
    stream = await server.network.transport(peer_identity(newcomer).peer_id).open(SERVER_ID)
    await request_pieces(stream, state_round=state_round, pieces=pieces)
    return stream


async def receive_reply(stream: Stream) -> Reply:
    return wire.decode(await stream.receive(MAX_MESSAGE_BYTES), Reply)


async def assert_offers(stream: Stream, head: Head) -> None:
    """Receive the hashes of the pieces, and check that they are those of this head's state."""
    reply = await receive_reply(stream)
    assert isinstance(reply, wire.StateIs), reply
    assert merkle_root(reply.leaves) == head.state_digest


async def begin_download(server: ServingPeer, head: Head, *, newcomer: int = 1, pieces: Sequence[int] = ()) -> Stream:
    """Request a head's state, and check that the server offers it."""
    stream = await open_stream(server, state_round=head.round, newcomer=newcomer, pieces=pieces)
    await assert_offers(stream, head)
    return stream


async def assert_receives_pieces(stream: Stream, indices: Sequence[int]) -> None:
    for index in indices:
        reply = await receive_reply(stream)
        assert isinstance(reply, wire.StateChunk), reply
        assert reply.index == index


async def assert_closed(stream: Stream) -> None:
    with pytest.raises(StreamLostError):
        await receive_reply(stream)


async def assert_busy(stream: Stream) -> None:
    reply = await receive_reply(stream)
    assert isinstance(reply, wire.Refusal)
    assert reply.code == BUSY


async def assert_state_is_missing(server: ServingPeer, *, state_round: int) -> None:
    stream = await open_stream(server, state_round=state_round)
    assert isinstance(await receive_reply(stream), wire.Missing)


def with_own_vectors(head: Head) -> Head:
    """Return a copy that a test may change or release."""
    return replace(head, vectors=tuple(StoredVector.of(RUN.grid, vector) for vector in head.vectors))


def test_pieces_come_in_the_order_asked_for_over_one_stream() -> None:
    async def main() -> None:
        server = await start_server()

        stream = await begin_download(server, HEADS[0], pieces=[3, 1])
        await request_pieces(stream, state_round=0, pieces=[0])

        await assert_receives_pieces(stream, [3, 1, 0])

    run_virtual(main())


@pytest.mark.parametrize(
    ("pieces", "reason"), [([PIECE_COUNT], "there is no piece"), ([-1], "there is no piece"), ([1, 1], "twice")]
)
def test_invalid_first_or_later_request_closes_the_stream(pieces: list[int], reason: str) -> None:
    async def main() -> None:
        server = await start_server()

        await open_stream(server, state_round=0, newcomer=1, pieces=pieces)
        stream = await begin_download(server, HEADS[0], newcomer=2)
        await request_pieces(stream, state_round=0, pieces=pieces)

        await assert_closed(stream)
        assert len(server.protocol_errors) == 2
        assert all(reason in error for error in server.protocol_errors)

    run_virtual(main())


def test_state_that_is_no_longer_requested_is_released() -> None:
    def count_pinned_states() -> int:
        return sum(type(instance).__name__ == "PinnedState" for instance in gc.get_objects())

    async def main() -> None:
        gc.collect()
        pinned_before = count_pinned_states()
        server = await start_server()
        stream = await begin_download(server, HEADS[0])

        stream.close()

        await asyncio.sleep(PINNED_S - 1)
        assert count_pinned_states() == pinned_before + 1
        await asyncio.sleep(2)
        assert count_pinned_states() == pinned_before

    run_virtual(main())


def test_no_piece_is_given_twice_over_one_stream() -> None:
    async def main() -> None:
        server = await start_server()
        stream = await begin_download(server, HEADS[0], pieces=[2])
        await assert_receives_pieces(stream, [2])

        await request_pieces(stream, state_round=0, pieces=[2])

        await assert_closed(stream)
        assert "twice" in server.protocol_errors[0]

    run_virtual(main())


def test_stream_serves_only_one_state() -> None:
    async def main() -> None:
        server = await start_server()
        stream = await begin_download(server, HEADS[0])
        await server.advance_to(1)

        await request_pieces(stream, state_round=1, pieces=[0])

        await assert_closed(stream)
        assert "another state" in server.protocol_errors[0]

    run_virtual(main())


def test_pinned_state_uses_extra_space_only_until_it_is_released() -> None:
    async def main() -> None:
        server = await start_server(with_own_vectors(HEADS[1]))
        chunk_store = server.head.base_N.version.store
        stream = await begin_download(server, HEADS[1])

        server.head.release()  # as the next commit does
        await request_pieces(stream, state_round=1, pieces=[0])
        await assert_receives_pieces(stream, [0])
        assert chunk_store.used_slots == RUN.grid.chunks

        await asyncio.sleep(IDLE_LIMIT_S + PINNED_S + 1)  # the newcomer stays silent
        assert chunk_store.used_slots == 0

    run_virtual(main())


def test_a_state_that_somebody_downloads_is_kept_however_far_the_head_moves() -> None:
    async def main() -> None:
        server = await start_server()
        stream = await begin_download(server, HEADS[0])

        await server.advance_to(4)
        assert server.store.load_snapshot(0) is None
        await request_pieces(stream, state_round=0, pieces=[2])
        await assert_receives_pieces(stream, [2])

        # A newcomer that is killed and comes back in time still finds its state.
        stream.close()
        await asyncio.sleep(PINNED_S - 10)
        stream = await begin_download(server, HEADS[0])

        # Later, only the states with a snapshot remain.
        stream.close()
        await asyncio.sleep(PINNED_S + 10)
        await assert_state_is_missing(server, state_round=0)
        await begin_download(server, HEADS[3])

    run_virtual(main())


def test_number_of_pinned_states_is_limited_and_those_in_use_stay() -> None:
    async def main() -> None:
        server = await start_server()
        streams = list[Stream]()
        for round_number in range(MAX_PINNED_STATES):
            await server.advance_to(round_number)
            streams.append(await begin_download(server, HEADS[round_number], newcomer=10 + round_number))
        await server.advance_to(4)

        await assert_busy(await open_stream(server, state_round=4))

        streams[0].close()
        await asyncio.sleep(1.0)
        await begin_download(server, HEADS[4], newcomer=1)
        await begin_download(server, HEADS[1], newcomer=2)

    run_virtual(main())


def test_newcomers_beyond_the_limit_are_told_to_come_again() -> None:
    async def main() -> None:
        server = await start_server()
        streams = [await begin_download(server, HEADS[0], newcomer=number) for number in range(1, MAX_NEWCOMERS + 1)]

        await assert_busy(await open_stream(server, state_round=0, newcomer=50))

        # A newcomer that begins anew replaces its own earlier download.
        await begin_download(server, HEADS[0], newcomer=1)
        await assert_closed(streams[0])

        # A place becomes free when a newcomer leaves, or has been silent for too long.
        streams[1].close()
        await asyncio.sleep(1.0)
        await begin_download(server, HEADS[0], newcomer=50)
        await asyncio.sleep(IDLE_LIMIT_S + 1)
        await begin_download(server, HEADS[0], newcomer=51)

    run_virtual(main())


def test_pieces_wait_while_a_round_needs_the_uplink() -> None:
    async def main() -> None:
        server = await start_server(upload=throttled_upload(piece_bytes=4 * RUN.grid.chunk_elements, pieces_per_s=1))
        stream = await begin_download(server, HEADS[0], pieces=[0, 1])
        began_s = monotonic_s()

        await assert_receives_pieces(stream, [0, 1])

        assert monotonic_s() - began_s == pytest.approx(2.0, abs=0.1)

    run_virtual(main())


def test_hashing_a_state_yields_to_other_tasks_between_chunks() -> None:
    async def main() -> None:
        head_without_hashes = replace(HEADS[1], leaves=())
        hashing = PinnedStates(RUN, MemoryStore())._load_state(1, head_without_hashes, HEADS[1].state_digest)

        # Step the coroutine by hand, to count how often it returns to the event loop.
        yields = 0
        with pytest.raises(StopIteration) as stop:
            while True:
                hashing.send(None)
                yields += 1

        pinned_state = stop.value.value
        assert yields == PIECE_COUNT
        assert merkle_root(pinned_state.leaves) == HEADS[1].state_digest

    run_virtual(main())


def test_simultaneous_newcomers_share_one_hashing_of_the_state(monkeypatch: pytest.MonkeyPatch) -> None:
    hash_piece = Mock(wraps=state_leaf)
    monkeypatch.setattr("swarm.sync.pinned_states.state_leaf", hash_piece)

    async def main() -> None:
        server = await start_server(replace(HEADS[1], leaves=()))
        streams = [await open_stream(server, state_round=1, newcomer=number) for number in range(1, MAX_NEWCOMERS + 1)]
        for stream in streams:
            await assert_offers(stream, HEADS[1])

    run_virtual(main())

    assert hash_piece.call_count == PIECE_COUNT


@pytest.mark.parametrize("new_head_round", [2, 3], ids=["from the head", "from a snapshot"])
def test_state_of_the_new_chain_is_served_after_a_change_of_chains(new_head_round: int) -> None:
    async def main() -> None:
        server = await start_server()
        await server.advance_to(2)
        earlier_download = await begin_download(server, HEADS[2], newcomer=1, pieces=[0])

        new_round_2 = await make_round(RUN, HEADS[1], CHAIN[0].fleet, seed=100)
        new_round_3 = await make_round(RUN, new_round_2.after, CHAIN[0].fleet, seed=101)
        assert new_round_2.after.state_digest != HEADS[2].state_digest
        await save_round(server.store, new_round_2)
        await save_round(server.store, new_round_3)
        server.head = new_round_2.after if new_head_round == 2 else new_round_3.after

        await begin_download(server, new_round_2.after, newcomer=2)
        await assert_receives_pieces(earlier_download, [0])

    run_virtual(main())


def test_snapshot_is_not_served_unless_a_record_confirms_it() -> None:
    async def main() -> None:
        server = await start_server()
        await server.advance_to(2)

        await server.store.save_snapshot(1, HEADS[2].vectors)
        await assert_state_is_missing(server, state_round=1)

        await server.store.save_snapshot(1, HEADS[1].vectors)
        server.store.set_aside_record(1)
        await assert_state_is_missing(server, state_round=1)

    run_virtual(main())


def test_modified_piece_is_not_served() -> None:
    """The base is stored in memory that the trainer can write to."""

    async def main() -> None:
        server = await start_server(with_own_vectors(HEADS[0]))
        stream = await begin_download(server, HEADS[0], pieces=[0])
        await assert_receives_pieces(stream, [0])

        server.head.base_N[RUN.grid.bounds(1)][5] = 0.5
        await request_pieces(stream, state_round=0, pieces=[1])

        await assert_closed(stream)

    run_virtual(main())
