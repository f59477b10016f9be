"""Runs the cases of hivemind's all-reduce tests, including those that it skips, against our all-reduce.

Its `test_allreduce_protocol` ("freezes in CI") mixes full peers, clients (which cannot be dialled), auxiliary peers
(which send no update), weights, shares of the vector and part sizes down to 19 bytes. Ours mixes the same kinds of
peers, with tokens as weights, link rates from which the shares follow, and chunks down to a handful of elements. The
expected result is a dense mean in float64.

Its `test_overcrowded` (16 peers in small groups) becomes a swarm of 16 peers that sum in groups of at most three.
"""

from dataclasses import dataclass

import numpy as np
import pytest

from swarm import events
from swarm.charter.manifest import Weights
from swarm.node.training.interface import Update
from swarm.sovereignty.labels import Label
from swarm.storage.head import Head
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.long import LONG
from tests.simulated.swarm_helpers import (
    contributors_by_chunk,
    finish_and_check,
    ids_of,
    in_virtual_time,
    limit_cohorts,
    refusal_reasons,
    start_peers,
    swarm_events,
)
from tests.simulation import ELEMENTS, FakeTrainer, Simulation

NODE = "node"
CLIENT = "client"
AUX = "aux"
MBIT = 1_000_000
ROUNDS = 2


@dataclass(frozen=True)
class Case:
    """Four peers, with an entry for each in every tuple."""

    kinds: tuple[str, ...] = (NODE, NODE, NODE, NODE)
    tokens: tuple[int, ...] = (1, 1, 1, 1)
    rates_mbit: tuple[int, ...] = (0, 0, 0, 0)
    """Zero means that the peer declares no rate."""
    chunk_elements: int = 256


ALL_KINDS = (NODE, AUX, NODE, CLIENT)
CASES = {
    "equal": Case(chunk_elements=ELEMENTS),
    "weighted": Case(tokens=(1, 2, 3, 4), chunk_elements=ELEMENTS),
    "unequal shares": Case(rates_mbit=(100, 200, 300, 10)),
    "a client": Case((NODE, NODE, NODE, CLIENT), rates_mbit=(100, 200, 300, 0), chunk_elements=ELEMENTS),
    "an auxiliary": Case((NODE, NODE, NODE, AUX), rates_mbit=(100, 200, 300, 400), chunk_elements=ELEMENTS),
    "all kinds, small parts": Case(ALL_KINDS, tokens=(15, 1, 35, 45), rates_mbit=(150, 200, 67, 0)),
    "all kinds, tiny parts": Case(ALL_KINDS, tokens=(15, 1, 35, 45), rates_mbit=(150, 200, 67, 0), chunk_elements=97),
    "clients around one node": Case((NODE, CLIENT, CLIENT, CLIENT), tokens=(1, 5, 5, 5), rates_mbit=(10, 0, 0, 0)),
    "only a client gives": Case((AUX, AUX, AUX, CLIENT)),
}


def update_of(number: int) -> np.ndarray:
    """Return the update that a peer makes in every round."""
    return np.random.default_rng(number).standard_normal(ELEMENTS).astype(np.float32)


async def start_case(case: Case, monkeypatch: pytest.MonkeyPatch) -> Simulation:
    """Start the case's peers. They send float32, so the result differs from the exact mean only by rounding."""
    charter = consortium_charter(len(case.kinds), codec="float32", chunk_elements=case.chunk_elements, ceiling_s=10.0)
    # hivemind limits nobody's weight, and does not lengthen slow peers' updates.
    charter = change_charter(charter, weights=Weights(policy="tokens", cap_percent=100), outer={"full_lr_peers": 0})
    sim = Simulation(charter, seed=2, rounds=ROUNDS)
    sim.training_s = lambda: 1.0

    def make_fixed_update(trainer: FakeTrainer, head: Head) -> Update:
        (number,) = (number for number in sim.trainers if sim.trainers[number] is trainer)
        return Update(update_of(number), case.tokens[number])

    monkeypatch.setattr(FakeTrainer, "make_update", make_fixed_update)

    for number, kind in enumerate(case.kinds):
        peer = await sim.start(number, dialable=kind != CLIENT)
        rate_bps = case.rates_mbit[number] * MBIT
        sim.network.declare_rates(peer.id, rate_bps, rate_bps)
        if kind == AUX:
            assert peer.engine is not None
            peer.engine._gate._label = Label.PRIVATE  # so its gate lets no update out
    return sim


@pytest.mark.parametrize("case", CASES.values(), ids=CASES.keys())
@in_virtual_time
async def test_allreduce_protocol(case: Case, monkeypatch: pytest.MonkeyPatch) -> None:
    contributors = [number for number, kind in enumerate(case.kinds) if kind != AUX]
    updates = [update_of(number).astype(np.float64) for number in contributors]
    expected_N = np.average(updates, axis=0, weights=[case.tokens[number] for number in contributors])

    sim = await start_case(case, monkeypatch)
    await sim.until_round(ROUNDS, within_s=120)
    await finish_and_check(sim)

    run = sim.run_info
    decided = sim.decided(0, ROUNDS)
    for chunk, counted in enumerate(contributors_by_chunk(decided)):
        assert counted == ids_of(contributors)
        offset = chunk * run.encoded_bytes(0)
        data = sim.peers[0].store.load_result(ROUNDS, decided.digest, offset, run.encoded_bytes(chunk))
        assert data is not None
        mean_n = run.result_codec.decode(data, run.grid.length(chunk))
        np.testing.assert_allclose(mean_n, expected_N[run.grid.bounds(chunk)], rtol=0, atol=2e-6)
    assert not refusal_reasons(sim)


@in_virtual_time
async def test_auxiliaries_alone_average_nothing_and_do_not_freeze(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = await start_case(Case((AUX, AUX, AUX, AUX)), monkeypatch)

    with pytest.raises(TimeoutError):
        await sim.until_round(1, within_s=10)

    assert "nobody gave an update" in {event.reason for event in swarm_events(sim, events.RoundAborted)}
    await finish_and_check(sim)


@LONG
@in_virtual_time
async def test_overcrowded(monkeypatch: pytest.MonkeyPatch) -> None:
    peers = 16
    rounds = 2
    limit_cohorts(monkeypatch, 3)
    sim = Simulation(consortium_charter(peers, members=peers), seed=2, rounds=rounds)

    await start_peers(sim, range(peers))
    await sim.until_round(rounds, within_s=120)
    await finish_and_check(sim)

    for round_number in range(1, rounds + 1):
        for counted in contributors_by_chunk(sim.decided(0, round_number)):
            assert len(counted) == peers
