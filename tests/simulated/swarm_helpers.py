"""Helpers that start, disturb and inspect the swarm of a `Simulation`. They name peers by their numbers."""

import asyncio
from collections.abc import Callable, Collection, Coroutine, Generator, Iterable
from contextlib import contextmanager
from functools import wraps
from typing import Any
from unittest.mock import patch

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.records import Decided
from swarm.charter.manifest import Charter
from swarm.identity.peer_id import PeerId
from swarm.round.context import Context
from tests.charters import open_charter
from tests.simulation import Simulation, peer_identity

ROUND_S = 6.0
"""The length of a timed round."""


def in_virtual_time(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Decorate an asynchronous test so that it runs on an event loop with virtual time."""

    @wraps(test)
    def run(*arguments: Any, **fixtures: Any) -> None:
        run_virtual(test(*arguments, **fixtures))

    return run


# --- starting and waiting ---------------------------------------------------------------------------------------------


async def start_peers(sim: Simulation, numbers: Iterable[int]) -> None:
    for number in numbers:
        await sim.start(number)


async def start_swarm(charter: Charter, *, seed: int = 0, until_round: int = 0) -> Simulation:
    """Start all genesis peers of a charter, and wait until they have committed `until_round`."""
    sim = Simulation(charter, seed=seed)
    await start_peers(sim, range(len(charter.genesis.peers)))
    if until_round:
        await sim.until_round(until_round)
    return sim


async def start_timed_run(
    trainers: int, *, behind_nat: Collection[int] = (), rounds: int = 3, charter: Charter | None = None
) -> Simulation:
    """Start a run with timed rounds, and wait until it has committed `rounds` rounds.

    Peer 0 is the member's server, which does not train. Peers 1 to `trainers` are volunteers that train.
    """
    if charter is None:
        charter = open_charter(round_s=ROUND_S, ceiling_s=10.0)
    sim = Simulation(charter)
    await sim.start(0, trains=False)
    for number in range(1, trainers + 1):
        await sim.start(number, dialable=number not in behind_nat)
    await sim.until_round(rounds)
    return sim


async def run_more_rounds(sim: Simulation, count: int, *numbers: int) -> None:
    """Wait until the given peers (by default all live ones) have committed `count` more timed rounds."""
    await sim.until_round(latest_round(sim) + count, *numbers, within_s=count * ROUND_S + 60)


async def wait_until(is_so: Callable[[], object], every_s: float = 0.1, *, within_s: float = 120.0) -> None:
    """Poll a condition until it is true, or raise TimeoutError."""
    async with asyncio.timeout(within_s):
        while not is_so():  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(every_s)


async def finish_and_check(sim: Simulation) -> None:
    """Stop all peers, and check the protocol's invariants on their disks."""
    await sim.finish()
    sim.check()


# --- inspecting -------------------------------------------------------------------------------------------------------


def id_of(number: int) -> PeerId:
    return peer_identity(number).peer_id


def ids_of(numbers: Iterable[int]) -> set[PeerId]:
    return {id_of(number) for number in numbers}


def number_of(sim: Simulation, peer_id: PeerId) -> int:
    return next(number for number, peer in sim.peers.items() if peer.id == peer_id)


def round_context(sim: Simulation, number: int) -> Context:
    """Return the `Context` of a peer, which holds its head, its voter set and its open round."""
    engine = sim.peers[number].engine
    assert engine is not None
    assert engine.ctx is not None
    return engine.ctx


def latest_round(sim: Simulation) -> int:
    """Return the highest round that any peer has committed."""
    return max(sim.committed(number) for number in sim.peers)


def choose_peer(sim: Simulation, *, leads: bool) -> int:
    """Return the leader of the open round's first attempt, or if `leads` is false, the first other peer."""
    leader = round_context(sim, 0).ballot(1).leader
    return next(number for number, peer in sim.peers.items() if (peer.id == leader) == leads)


def voting_peers(sim: Simulation, number: int) -> set[int]:
    """Return the peers that vote in the open round, as peer `number` sees it."""
    return {other for other, peer in sim.peers.items() if peer.id in round_context(sim, number).voter_set.voters}


def counted_peers(sim: Simulation, number: int, round_number: int | None = None) -> set[int]:
    """Return the peers whose updates a round counted, by peer `number`'s record. The default is its last round."""
    decided = sim.decided(number, round_number or sim.committed(number))
    counted_ids = {decided.roster.peers[index] for index in decided.counted}
    return {other for other, peer in sim.peers.items() if peer.id in counted_ids}


def contributors_by_chunk(decided: Decided) -> list[set[PeerId]]:
    """Return, for each chunk of a committed round, the peers whose updates are in its mean."""
    roster = decided.roster
    contributors = []
    for bitmap in decided.value.contributors:
        contributors.append({roster.peers[index] for index in roster.contributors(bitmap)})
    return contributors


def swarm_events(sim: Simulation, kind: type[events.Event], numbers: Iterable[int] | None = None) -> list:
    """Return the events of one kind that the given peers (by default all) have emitted."""
    emitted = []
    for number in sim.peers if numbers is None else numbers:
        emitted += sim.peers[number].events_of(kind)
    return emitted


def refusal_reasons(sim: Simulation, numbers: Iterable[int] | None = None) -> set[str]:
    """Return the reasons for which the given peers (by default all) have refused frames."""
    return {event.reason for event in swarm_events(sim, events.FrameRefused, numbers)}


def has_noted(sim: Simulation, number: int, text: str) -> bool:
    """Return whether a peer has shown its user a note that contains `text`."""
    return any(text in note.text for note in sim.peers[number].events_of(events.Note))


class _TaggedFrame(msgspec.Struct):
    t: str


def frame_kind(frame: bytes) -> str:
    """Return the class name of an encoded frame, such as "Part"."""
    return msgspec.msgpack.decode(frame, type=_TaggedFrame).t


# --- disturbing -------------------------------------------------------------------------------------------------------


def partition(sim: Simulation, *sides: Iterable[int]) -> None:
    """Split the network, so that peers reach only those on their own side."""
    ids_by_side = []
    for side in sides:
        ids_by_side.append([id_of(number) for number in side])
    sim.network.partition(*ids_by_side)


def flip_bit(sim: Simulation, number: int, element: int = 5) -> None:
    """Flip one bit of a peer's Shared Base, as faulty memory would."""
    base_N = round_context(sim, number).head.base_N
    chunk, index = divmod(element, base_N.grid.chunk_elements)
    flipped_n = base_N.chunk(chunk).copy()
    flipped_n.view(np.uint32)[index] ^= 1 << 20
    base_N.write(chunk, flipped_n)


def limit_cohorts(monkeypatch: pytest.MonkeyPatch, peers: int) -> None:
    """Make a region split into cohorts above this size, both for its owners and for the voters that verify them."""
    monkeypatch.setattr("swarm.reduce.group_tree.MAX_GROUP_PEERS", peers)
    monkeypatch.setattr("swarm.reduce.input_lists.MAX_GROUP_PEERS", peers)


@contextmanager
def narrow_broadcast_tree(fan_out: int, few: int = 1) -> Generator[None]:
    """Make leaders with more than `few` followers send all their frames along a forwarding tree."""
    with (
        patch("swarm.round.attempts.broadcast.MAX_DIRECT_COPIES", few),
        patch("swarm.round.attempts.broadcast.SHORT_BYTES", 0),
        patch("swarm.round.attempts.broadcast.FAN_OUT", fan_out),
    ):
        yield
