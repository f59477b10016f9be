"""Tests of `StateServer`, which serves a pinned state to a few newcomers at a time and rejects bad requests."""

import asyncio
import gc
from dataclasses import dataclass, field, replace

import pytest

from benchmarks.memory_network import MemoryNetwork, run_virtual
from swarm import events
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
from swarm.sync.upload import SHARE, Upload
from swarm.vector.digest import merkle_root, state_leaf
from swarm.vector.stored import StoredVector
from tests.simulation import peer_identity
from tests.unit.chain.samples import make_chain, make_round, save_round, small_charter

RUN = Run(small_charter())
CHAIN = make_chain(RUN, 4)
HEADS = (CHAIN[0].before, *(made.after for made in CHAIN))
PIECES = 2 * RUN.grid.chunks
PLENTY = 10**6
Answer = wire.StateIs | wire.StateChunk | wire.Missing | wire.Refusal


@dataclass
class Booth:
    """A source peer on a network. The test moves its head, and its store keeps the last two snapshots."""

    network: MemoryNetwork = field(default_factory=lambda: MemoryNetwork(2))
    store: MemoryStore = field(default_factory=MemoryStore)
    upload: Upload = field(default_factory=lambda: Upload(lambda: 0))
    head: Head = HEADS[0]
    errors: list[str] = field(default_factory=list[str])

    async def open(self) -> "Booth":
        source = StateServer(RUN, self.store, self.upload)
        host = peer_identity(0).peer_id
        gate = Gate(region="eu", label=Label.OPEN, min_contributors=1)
        transport = AuditedTransport(self.network.transport(host), Ledger(None, lambda: 0.0), gate.protocol_permit)

        async def handle(raw: Stream) -> None:
            stream = AuditedStream(raw, Ledger(None, lambda: 0.0), gate.protocol_permit)
            try:
                request = await stream.receive(wire.GetState, PLENTY)
                await source.give_state(stream, request, self.head)
            except ProtocolError as error:
                self.errors.append(str(error))
            except (StreamLostError, TimeoutError):
                return
            finally:
                stream.close()

        await transport.serve(handle)
        return self

    async def ask(self, number: int, round_number: int, *wanted: int) -> Stream:
        stream = await self.network.transport(peer_identity(number).peer_id).open(peer_identity(0).peer_id)
        await stream.send(wire.encode(wire.GetState(round_number, wanted)))
        return stream

    async def move_to(self, round_number: int) -> None:
        for number in range(self.head.round + 1, round_number + 1):
            await save_round(self.store, CHAIN[number - 1])
        self.head = HEADS[round_number]


async def answer(stream: Stream) -> Answer:
    return wire.decode(await stream.receive(PLENTY), Answer)


async def leaves_of(stream: Stream) -> bytes:
    reply = await answer(stream)
    assert isinstance(reply, wire.StateIs), reply
    return merkle_root(reply.leaves)


async def pieces_of(stream: Stream, count: int) -> list[int]:
    reply = [await answer(stream) for _ in range(count)]
    return [piece.index for piece in reply if isinstance(piece, wire.StateChunk)]


def test_pieces_come_in_the_order_asked_for_over_one_stream() -> None:
    async def main() -> None:
        server = await Booth().open()
        stream = await server.ask(1, 0, 3, 1)
        assert await leaves_of(stream) == HEADS[0].state_digest
        await stream.send(wire.encode(wire.GetState(0, (0,))))
        assert await pieces_of(stream, 3) == [3, 1, 0]

    run_virtual(main())


@pytest.mark.parametrize(
    ("wanted", "reason"),
    [((PIECES,), "there is no piece"), ((-1,), "there is no piece"), ((1, 1), "twice")],
)
def test_invalid_first_or_later_request_closes_the_stream(wanted: tuple[int, ...], reason: str) -> None:
    async def main() -> None:
        server = await Booth().open()
        await server.ask(1, 0, *wanted)
        stream = await server.ask(2, 0)
        await leaves_of(stream)
        await stream.send(wire.encode(wire.GetState(0, wanted)))
        with pytest.raises(StreamLostError):
            await answer(stream)
        assert len(server.errors) == 2
        assert all(reason in error for error in server.errors)

    run_virtual(main())


def test_state_that_is_no_longer_requested_is_released() -> None:
    def held() -> int:
        return sum(type(each).__name__ == "PinnedState" for each in gc.get_objects())

    async def main() -> None:
        gc.collect()
        before = held()
        server = await Booth().open()
        stream = await server.ask(1, 0)
        await leaves_of(stream)
        stream.close()
        await asyncio.sleep(PINNED_S - 1)
        assert held() == before + 1
        await asyncio.sleep(2)
        assert held() == before

    run_virtual(main())


def test_no_piece_is_given_twice_over_one_stream() -> None:
    async def main() -> None:
        server = await Booth().open()
        stream = await server.ask(1, 0, 2)
        await leaves_of(stream)
        assert await pieces_of(stream, 1) == [2]
        await stream.send(wire.encode(wire.GetState(0, (2,))))
        with pytest.raises(StreamLostError):
            await answer(stream)
        assert "twice" in server.errors[0]

    run_virtual(main())


def test_stream_serves_only_one_state() -> None:
    async def main() -> None:
        server = await Booth().open()
        stream = await server.ask(1, 0)
        await leaves_of(stream)
        await server.move_to(1)
        await stream.send(wire.encode(wire.GetState(1, (0,))))
        with pytest.raises(StreamLostError):
            await answer(stream)
        assert "another state" in server.errors[0]

    run_virtual(main())


def test_pinned_state_uses_extra_space_only_until_it_is_released() -> None:
    async def main() -> None:
        vectors = tuple(StoredVector.of(RUN.grid, vector_N) for vector_N in HEADS[1].vectors)
        server = await Booth(head=replace(HEADS[1], vectors=vectors)).open()
        store = vectors[0].version.store
        stream = await server.ask(1, 1)
        await leaves_of(stream)
        server.head.release()  # as the next commit does
        await stream.send(wire.encode(wire.GetState(1, (0,))))
        assert await pieces_of(stream, 1) == [0]
        assert store.used_slots == RUN.grid.chunks
        await asyncio.sleep(IDLE_LIMIT_S + PINNED_S + 1)  # the client stays silent
        assert store.used_slots == 0

    run_virtual(main())


def test_a_state_that_somebody_downloads_is_kept_however_far_the_head_moves() -> None:
    async def main() -> None:
        server = await Booth().open()
        first = await server.ask(1, 0)
        assert await leaves_of(first) == HEADS[0].state_digest
        await server.move_to(4)
        assert server.store.load_snapshot(0) is None
        await first.send(wire.encode(wire.GetState(0, (2,))))
        assert await pieces_of(first, 1) == [2]
        first.close()
        await asyncio.sleep(PINNED_S - 10)  # the newcomer was killed and started again: its state is still held
        again = await server.ask(1, 0)
        assert await leaves_of(again) == HEADS[0].state_digest
        again.close()
        await asyncio.sleep(PINNED_S + 10)
        assert isinstance(await answer(await server.ask(1, 0)), wire.Missing)
        assert await leaves_of(await server.ask(1, 3)) == HEADS[3].state_digest  # from a snapshot on disk

    run_virtual(main())


def test_number_of_pinned_states_is_limited_and_those_in_use_stay() -> None:
    async def main() -> None:
        server = await Booth().open()
        streams = list[Stream]()
        for number in range(MAX_PINNED_STATES):
            await server.move_to(number)
            streams.append(await server.ask(10 + number, number))
            assert await leaves_of(streams[-1]) == HEADS[number].state_digest
        await server.move_to(4)
        refused = await answer(await server.ask(1, 4))
        assert isinstance(refused, wire.Refusal)
        assert refused.code == BUSY
        streams[0].close()
        await asyncio.sleep(1.0)
        assert await leaves_of(await server.ask(1, 4)) == HEADS[4].state_digest
        assert await leaves_of(await server.ask(2, 1)) == HEADS[1].state_digest

    run_virtual(main())


def test_newcomers_beyond_the_limit_are_told_to_come_again() -> None:
    async def main() -> None:
        server = await Booth().open()
        streams = [await server.ask(number, 0) for number in range(1, MAX_NEWCOMERS + 1)]
        for stream in streams:
            await leaves_of(stream)
        refused = await answer(await server.ask(50, 0))
        assert isinstance(refused, wire.Refusal)
        assert refused.code == BUSY
        # A newcomer that begins anew takes its own place, not another one.
        assert await leaves_of(await server.ask(1, 0)) == HEADS[0].state_digest
        with pytest.raises(StreamLostError):
            await answer(streams[0])
        streams[1].close()
        await asyncio.sleep(1.0)
        assert await leaves_of(await server.ask(50, 0)) == HEADS[0].state_digest
        await asyncio.sleep(IDLE_LIMIT_S + 1)  # all of them have been silent for too long
        assert await leaves_of(await server.ask(51, 0)) == HEADS[0].state_digest

    run_virtual(main())


def test_pieces_wait_while_a_round_is_in_its_data_phase() -> None:
    async def main() -> None:
        piece_bytes = 4 * RUN.grid.chunk_elements
        server = await Booth(upload=Upload(lambda: round(8 * piece_bytes / SHARE))).open()  # a piece a second then
        server.upload.on_event(events.RosterReady(round=1, attempt=1, leader="", peers=(), form_s=0.0))
        stream = await server.ask(1, 0, 0, 1)
        await leaves_of(stream)
        began_s = monotonic_s()
        assert await pieces_of(stream, 2) == [0, 1]
        assert monotonic_s() - began_s == pytest.approx(2.0, abs=0.1)

    run_virtual(main())


def test_hashing_a_state_yields_to_other_tasks_between_chunks() -> None:
    async def main() -> tuple[int, bytes]:
        hashing = PinnedStates(RUN, MemoryStore())._load_state(1, replace(HEADS[1], leaves=()), HEADS[1].state_digest)
        turns = 0
        with pytest.raises(StopIteration) as ended:
            while True:
                hashing.send(None)
                turns += 1
        return turns, merkle_root(ended.value.value.leaves)

    assert run_virtual(main()) == (PIECES, HEADS[1].state_digest)


def test_simultaneous_newcomers_share_one_hashing_of_the_state(monkeypatch: pytest.MonkeyPatch) -> None:
    hashed = 0

    def counted(vector: int, chunk: int, data: memoryview) -> bytes:
        nonlocal hashed
        hashed += 1
        return state_leaf(vector, chunk, data)

    monkeypatch.setattr("swarm.sync.pinned_states.state_leaf", counted)

    async def main() -> None:
        server = await Booth(head=replace(HEADS[1], leaves=())).open()
        streams = [await server.ask(number, 1) for number in range(1, MAX_NEWCOMERS + 1)]
        for stream in streams:
            assert await leaves_of(stream) == HEADS[1].state_digest

    run_virtual(main())
    assert hashed == PIECES


@pytest.mark.parametrize("is_further", [False, True])
def test_state_of_the_new_chain_is_served_after_a_change_of_chains(is_further: bool) -> None:
    """This holds whether the head or a snapshot has the requested round. The abandoned state is held all the while."""

    async def main() -> None:
        server = await Booth().open()
        await server.move_to(2)
        earlier = await server.ask(1, 2, 0)
        assert await leaves_of(earlier) == HEADS[2].state_digest
        fleet = [peer_identity(number) for number in range(3)]
        other = await make_round(RUN, HEADS[1], fleet, seed=100)
        further = await make_round(RUN, other.after, fleet, seed=101)
        await save_round(server.store, other)
        await save_round(server.store, further)
        server.head = further.after if is_further else other.after
        assert other.after.state_digest != HEADS[2].state_digest
        assert await leaves_of(await server.ask(2, 2)) == other.after.state_digest
        assert await pieces_of(earlier, 1) == [0]  # the earlier download continues

    run_virtual(main())


def test_snapshot_that_does_not_match_its_record_is_not_served() -> None:
    async def main() -> None:
        server = await Booth().open()
        await server.move_to(2)
        await server.store.save_snapshot(1, (HEADS[2].base_N, *HEADS[2].outer_VN))
        assert isinstance(await answer(await server.ask(1, 1)), wire.Missing)
        await server.store.save_snapshot(1, (HEADS[1].base_N, *HEADS[1].outer_VN))
        server.store.set_aside_record(1)
        assert isinstance(await answer(await server.ask(1, 1)), wire.Missing)

    run_virtual(main())


def test_modified_piece_is_not_served() -> None:
    """The base is stored in memory that the trainer can write to."""

    async def main() -> None:
        server = await Booth().open()
        vectors = tuple(StoredVector.of(RUN.grid, vector_N) for vector_N in HEADS[0].vectors)
        server.head = replace(HEADS[0], vectors=vectors)
        stream = await server.ask(1, 0, 0)
        await leaves_of(stream)
        assert await pieces_of(stream, 1) == [0]
        vectors[0][RUN.grid.bounds(1)][5] = 0.5
        await stream.send(wire.encode(wire.GetState(0, (1,))))
        with pytest.raises(StreamLostError):
            await answer(stream)

    run_virtual(main())
