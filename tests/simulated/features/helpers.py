"""Charters, peers and waits that several tests of features share. Peers are named by their numbers in a simulation."""

import asyncio
from collections.abc import Callable, Collection

from msgspec.structs import replace

from swarm import events
from swarm.chain.restarts import ballot_term
from swarm.charter.manifest import Charter, Corpus
from swarm.charter.restart import Restart
from swarm.identity.peer_id import PeerId
from swarm.storage.history import History
from tests.charters import consortium_charter, open_charter
from tests.simulated.swarm_helpers import counted_peers, round_context, start_timed_run
from tests.simulation import Simulation

HELD_OUT_CORPUS = Corpus(name="text", digest="ab" * 32, bytes=1, tokens=1, licences=("CC0-1.0",))
"""A shared corpus, which a charter needs before its peers report held-out losses."""
ONE_CHUNK = 256
"""The elements of a model with a single chunk, for tests that are not about averaging. Each chunk costs CPU time."""
SHORT_ROUND_S = 2.0
"""A round that is just longer than a trainer's step. Peers poll twice a second, so a longer one only costs more."""
_PLENTY_BYTES = 10**9


def small_public_charter(round_s: float = SHORT_ROUND_S, chunks: int = 1) -> Charter:
    """Return the charter of a server and its volunteers, with rounds that are cheap to simulate."""
    return open_charter(round_s=round_s, ceiling_s=10.0, elements=chunks * ONE_CHUNK, chunk_elements=ONE_CHUNK)


async def start_small_run(trainers: int, *, behind_nat: Collection[int] = (), rounds: int = 3) -> Simulation:
    """Start a run as `start_timed_run` does, but with a `small_public_charter`."""
    return await start_timed_run(trainers, behind_nat=behind_nat, rounds=rounds, charter=small_public_charter())


def secure_charter(ceiling_s: float = 10.0, elements: int = ONE_CHUNK) -> Charter:
    """Return a charter of three members that hide their updates in secure sums. Any two may amend it."""
    charter = consortium_charter(genesis=3, members=3, is_secure=True, elements=elements, ceiling_s=ceiling_s)
    return replace(charter, governance=replace(charter.governance, amend_threshold=2))


def number_of(sim: Simulation, peer_id: PeerId) -> int:
    return next(number for number, peer in sim.peers.items() if peer.id == peer_id)


def events_of_all_peers(sim: Simulation, kind: type[events.Event]) -> list:
    all_events = []
    for peer in sim.peers.values():
        all_events += peer.events_of(kind)
    return all_events


def has_finished(sim: Simulation, number: int) -> bool:
    """Return whether a peer has stopped by itself because the run is over. Raises the error that ended it, if any."""
    task = sim.peers[number].task
    return task is not None and task.done() and task.result() is None


async def start_auxiliary(
    sim: Simulation, number: int = 0, states: int = 8, free_bytes: Callable[[], int] = lambda: _PLENTY_BYTES
) -> None:
    """Start a peer that does not train, but keeps up to `states` old checkpoints for rollbacks."""
    peer = sim._machine(number)
    peer.store.kept_snapshots = 2
    peer.store.keeps_initial_state = True
    history = History(sim.run_info, peer.store, states * sim.run_info.state_bytes, free_bytes, peer.log_event)
    await sim.start(number, trains=False, history=history)


async def keep_reporting_loss(sim: Simulation, number: int, loss_at: Callable[[int], float]) -> None:
    """Until cancelled, let a peer report `loss_at(round)` as the held-out loss of each round's model."""
    while True:
        scored_round = round_context(sim, number).head.round - 1  # a slow trainer's score comes after the next commit
        sim.peers[number].engine.training.scored(scored_round, loss_at(scored_round))
        await asyncio.sleep(0.5)


async def wait_for_rounds_with_updates(sim: Simulation, count: int, number: int = 0, within_s: float = 120.0) -> None:
    """Wait until a peer has committed `count` more rounds, not counting empty ones that only carry documents."""
    peer = sim.peers[number]
    goal = len(peer.events_of(events.RoundCommitted)) + count
    async with asyncio.timeout(within_s):
        while len(peer.events_of(events.RoundCommitted)) < goal:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.1)


async def assert_all_follow_restart(sim: Simulation, restart: Restart) -> None:
    """Wait until a round after this restart counts all live trainers. End the run, and check that one chain remains."""
    live_peers = [number for number in sim.peers if sim.is_alive(number)]
    reference = live_peers[0]
    engines = [sim.peers[number].engine for number in live_peers]
    trainers = {number for number in live_peers if sim.peers[number].trains}
    term = ballot_term(sim.run_info, restart)
    round_s = sim.charter.training.round_seconds

    async with asyncio.timeout(40 * round_s):
        while not all(engine and engine.ctx and engine.ctx.voter_set.term == term for engine in engines):  # noqa: ASYNC110
            await asyncio.sleep(round_s / 20)
        while sim.committed(reference) <= restart.round or counted_peers(sim, reference) != trainers:  # noqa: ASYNC110
            await asyncio.sleep(round_s / 20)
    await sim.finish()

    assert all("no longer admits" in str(error) for error in sim.errors)  # only banned peers may have failed
    last_common_round = min(sim.committed(number) for number in live_peers)
    assert len({sim.decided(number, last_common_round).digest for number in live_peers}) == 1
    assert sim.decided(reference, restart.round + 1).value.previous.hex() == restart.record
