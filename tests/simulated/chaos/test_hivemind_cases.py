"""Runs the cases of hivemind's all-reduce tests, including those that it skips, against our all-reduce.

Its `test_allreduce_protocol` ("freezes in CI") mixes full peers, clients (which cannot be dialled), auxiliary peers
(which send no update), weights, shares of the vector and part sizes down to 19 bytes. Ours mixes the same kinds of
peers, with tokens as weights, rates from which the shares follow, and chunks down to a handful of elements. The
oracle is a dense mean in float64.

Its `test_overcrowded` (16 peers in small groups) becomes a swarm of 16 peers in cohorts.
"""

from dataclasses import dataclass
from typing import Literal

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm import events
from swarm.node import engine as engines
from swarm.node.training.interface import Update
from swarm.reduce import group_tree
from swarm.sovereignty.labels import Label
from swarm.storage.head import Head
from tests.long import LONG
from tests.simulation import ELEMENTS, FakeTrainer, Simulation, make_charter

Mode = Literal["node", "client", "aux"]
NODE = "node"
CLIENT = "client"
AUX = "aux"
MBIT = 1_000_000


@dataclass(frozen=True)
class Case:
    modes: tuple[Mode, ...]
    tokens: tuple[int, ...]
    rates_mbit: tuple[int, ...]
    chunk_elements: int


CASES = {
    "equal": Case((NODE,) * 4, (1,) * 4, (0,) * 4, ELEMENTS),
    "weighted": Case((NODE,) * 4, (1, 2, 3, 4), (0,) * 4, ELEMENTS),
    "unequal shares": Case((NODE,) * 4, (1,) * 4, (100, 200, 300, 10), 256),
    "a client": Case((NODE, NODE, NODE, CLIENT), (1,) * 4, (100, 200, 300, 0), ELEMENTS),
    "an auxiliary": Case((NODE, NODE, NODE, AUX), (1,) * 4, (100, 200, 300, 400), ELEMENTS),
    "weights in small parts": Case((NODE,) * 4, (15, 1, 35, 45), (0,) * 4, 256),
    "all kinds, small parts": Case((NODE, AUX, NODE, CLIENT), (15, 1, 35, 45), (150, 200, 67, 0), 256),
    "all kinds, tiny parts": Case((NODE, AUX, NODE, CLIENT), (15, 1, 35, 45), (150, 200, 67, 0), 19),
    "clients around one node": Case((NODE, CLIENT, CLIENT, CLIENT), (1, 5, 5, 5), (10, 0, 0, 0), 256),
    "only a client gives": Case((AUX, AUX, AUX, CLIENT), (1,) * 4, (0,) * 4, 256),
}
AUXILIARIES_ALONE = Case((AUX,) * 4, (1,) * 4, (0,) * 4, 256)


class GivenTrainer(FakeTrainer):
    """A trainer that gives the same update, with the same number of tokens, in every round."""

    def __init__(self, number: int, tokens: int) -> None:
        super().__init__(number, lambda: 1.0)
        self._tokens = tokens
        self.update_N = np.random.default_rng(number).standard_normal(ELEMENTS).astype(np.float32)

    def make_update(self, head: Head) -> Update:
        return Update(self.update_N.copy(), self._tokens)


async def begin(case: Case, monkeypatch: pytest.MonkeyPatch) -> tuple[Simulation, list[np.ndarray]]:
    """A swarm of these peers, without quantising, so that only the sum's own rounding is between it and the oracle."""
    charter = make_charter(len(case.modes), codec="float32", chunk_elements=case.chunk_elements, ceiling_s=10.0)
    weights = msgspec.structs.replace(charter.weights, policy="tokens")
    sim = Simulation(msgspec.structs.replace(charter, weights=weights), seed=2, rounds=3)
    trainers = [GivenTrainer(number, case.tokens[number]) for number in range(len(case.modes))]
    honest = engines.Engine.run

    async def run(self: engines.Engine, _trainer: FakeTrainer, max_rounds: int | None) -> None:
        number = next(n for n, peer in sim.peers.items() if peer.engine is self)
        await honest(self, trainers[number], max_rounds)

    monkeypatch.setattr(engines.Engine, "run", run)
    for number, (mode, rate) in enumerate(zip(case.modes, case.rates_mbit, strict=True)):
        peer = await sim.start(number, dialable=mode != CLIENT)
        sim.network.declare_rates(peer.id, rate * MBIT, rate * MBIT)
        if mode == AUX:
            assert peer.engine is not None
            peer.engine._gate._label = Label.PRIVATE
    return sim, [trainer.update_N for trainer in trainers]


@pytest.mark.parametrize("name", CASES)
def test_allreduce_protocol(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    case = CASES[name]

    async def main() -> None:
        sim, updates = await begin(case, monkeypatch)
        await sim.until_round(3, within_s=120)
        await sim.finish()
        sim.check()
        contributors = [number for number, mode in enumerate(case.modes) if mode != AUX]
        total = sum(case.tokens[number] for number in contributors)
        given = np.stack([case.tokens[number] * updates[number].astype(np.float64) for number in contributors])
        dense = given.sum(axis=0) / total
        decided = sim.decided(0, 3)
        roster = decided.roster
        run = sim.run_info
        ids = {sim.peers[number].id for number in contributors}
        for chunk, bitmap in enumerate(decided.value.contributors):
            assert {roster.peers[participant] for participant in roster.contributors(bitmap)} == ids
            store = sim.peers[0].store
            size = run.encoded_bytes(chunk)
            data = store.load_result(3, decided.digest, chunk * run.encoded_bytes(0), size)
            assert data is not None
            mean = run.result_codec.decode(data, run.grid.length(chunk))
            np.testing.assert_allclose(mean, dense[run.grid.bounds(chunk)], rtol=0, atol=2e-6)
        assert not any(peer.events_of(events.FrameRefused) for peer in sim.peers.values())

    with memoised():
        run_virtual(main())


def test_auxiliaries_alone_average_nothing_and_do_not_freeze(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        sim, _ = await begin(AUXILIARIES_ALONE, monkeypatch)
        with pytest.raises(TimeoutError):
            await sim.until_round(1, within_s=30)
        reasons = {event.reason for peer in sim.peers.values() for event in peer.events_of(events.RoundAborted)}
        assert "nobody gave an update" in reasons
        await sim.finish()
        sim.check()

    with memoised():
        run_virtual(main())


@LONG
def test_overcrowded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sixteen peers, groups of at most three, five rounds: everybody is in every one."""
    monkeypatch.setattr(group_tree, "MAX_GROUP_PEERS", 3)

    async def main() -> None:
        sim = Simulation(make_charter(16, members=16, chunk_elements=100), seed=2, rounds=5)
        for number in range(16):
            await sim.start(number)
        await sim.until_round(5, within_s=120)
        await sim.finish()
        sim.check()
        for number in range(1, 6):
            decided = sim.decided(0, number)
            assert all(len(decided.roster.contributors(bitmap)) == 16 for bitmap in decided.value.contributors)

    with memoised():
        run_virtual(main())
