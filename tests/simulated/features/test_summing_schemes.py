"""Tests what every summing scheme must do. `tests/unit/reduce/test_recomputation.py` adds those of verified means.

Shape letter: N elements of the model.
"""

from collections import defaultdict

import numpy as np
import pytest

from swarm.chain.run import Run
from swarm.charter.manifest import Charter, Mean
from swarm.legacy.checked_means import CheckedMeans
from swarm.legacy.ungrouped_sums.scheme import SecureSumsWithoutGroups
from swarm.legacy.unverified_means import UnverifiedMeans, UnverifiedSecureSums
from swarm.node.training.interface import Update
from swarm.round.schemes.factory import summing_scheme
from swarm.round.schemes.plain import PlainMeans
from swarm.round.schemes.scheme import SummingScheme
from swarm.round.schemes.secure import SecureSumsInGroups
from swarm.storage.head import Head
from tests.charters import consortium_charter, masking_groups_of
from tests.governing import change_charter
from tests.simulated.swarm_helpers import counted_peers, finish_and_check, in_virtual_time, start_swarm
from tests.simulation import FakeTrainer, Simulation

PEERS = 4
ROUNDS = 3
SCHEMES = (PlainMeans, UnverifiedMeans, CheckedMeans, SecureSumsInGroups, SecureSumsWithoutGroups, UnverifiedSecureSums)

every_scheme = pytest.mark.parametrize("scheme_type", SCHEMES)


def charter_for(scheme_type: type[SummingScheme]) -> Charter:
    plain = consortium_charter(PEERS, faults=0)
    secure = change_charter(consortium_charter(PEERS, is_secure=True), aggregation={"initial_rms": 0.1})
    charters = {
        PlainMeans: plain,
        UnverifiedMeans: change_charter(plain, reduce={"verified": False}),
        CheckedMeans: change_charter(plain, aggregation=Mean(guarded=True, checked=True), reduce={"verified": False}),
        SecureSumsInGroups: secure,
        SecureSumsWithoutGroups: change_charter(secure, aggregation=masking_groups_of(0)),
        UnverifiedSecureSums: change_charter(
            secure, aggregation=masking_groups_of(0), reduce={"verified": False}, quorum={"faults": 0}
        ),
    }
    return charters[scheme_type]


def committed_mean(sim: Simulation, round_number: int) -> np.ndarray:
    run = sim.run_info
    results = sim.peers[0].disk.results[sim.decided(0, round_number).digest]
    return np.concatenate([run.result_codec.decode(data, run.grid.length(chunk)) for chunk, data in enumerate(results)])


@every_scheme
def test_factory_chooses_one_scheme_for_a_charter(scheme_type: type[SummingScheme]) -> None:
    run = Run(charter_for(scheme_type))

    scheme = summing_scheme(run)

    assert type(scheme) is scheme_type
    assert summing_scheme(run) is scheme


@every_scheme
@in_virtual_time
async def test_committed_means_add_up_to_those_of_the_updates(
    scheme_type: type[SummingScheme], monkeypatch: pytest.MonkeyPatch
) -> None:
    updates = defaultdict[int, list[np.ndarray]](list)
    real_make_update = FakeTrainer.make_update

    def make_update(trainer: FakeTrainer, head: Head) -> Update:
        update = real_make_update(trainer, head)
        updates[head.round + 1].append(np.array(update.update_N[:]))
        return update

    monkeypatch.setattr(FakeTrainer, "make_update", make_update)

    sim = await start_swarm(charter_for(scheme_type), until_round=ROUNDS)

    rounds = range(1, ROUNDS + 1)
    assert [counted_peers(sim, 0, number) for number in rounds] == [set(range(PEERS))] * ROUNDS
    true_N = sum(np.mean(updates[number], axis=0) for number in rounds)
    applied_N = sum(committed_mean(sim, number) for number in rounds)
    assert np.linalg.norm(applied_N - true_N) < 0.05 * np.linalg.norm(true_N)
    await finish_and_check(sim)


@every_scheme
@in_virtual_time
async def test_the_others_are_summed_after_a_peer_has_died(scheme_type: type[SummingScheme]) -> None:
    sim = await start_swarm(charter_for(scheme_type), until_round=1)
    survivors = range(PEERS - 1)

    sim.kill(PEERS - 1)
    await sim.until_round(ROUNDS, *survivors)

    assert counted_peers(sim, 0, ROUNDS) == set(survivors)
    await finish_and_check(sim)
