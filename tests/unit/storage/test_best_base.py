"""Tests which files a real store keeps for the best round, while the rounds of a simulated run are written to it."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.run import Run
from swarm.storage.best_base import BestBase
from swarm.storage.best_round import BEST_ROUND_NAME, read_ranking
from swarm.storage.checkpoints import default_interval_rounds
from swarm.storage.kept_bases import FOR_WITHDRAWAL
from swarm.storage.scoreboard import SCOREBOARD_NAME
from swarm.storage.scores import Point, Series, write_scores
from swarm.storage.store import KEPT_SNAPSHOTS, DiskStore, pinned_ranges
from tests.charters import consortium_charter
from tests.scoreboards import shared_loss, write_scoreboard
from tests.simulated.swarm_helpers import start_swarm

ROUNDS = 40
BEST_ROUND = 11
"""It comes just before a checkpoint, so it needs the most results."""
CHARTER = consortium_charter(1, elements=600)


def losses_until(last_round: int) -> dict[int, float]:
    return {number: 2 + abs(number - BEST_ROUND) / 10 for number in range(max(last_round, 0) + 1)}


class StoringPeer:
    """Saves records, results and checkpoints in the order of a peer's rounds."""

    def __init__(self, state: Path, records: list[bytes]) -> None:
        self.state = state
        self.records = records
        self.run = Run(CHARTER)
        self.round = 0
        self.free_bytes = 10**12
        self.events: list[events.AnyEvent] = []
        self.restart()

    def restart(self) -> None:
        self.store = DiskStore(self.state)
        self.keeper = BestBase(self.run, self.store, lambda: self.free_bytes, self.events.append)

    def train(self, until: int, score: Callable[[], None] = lambda: None) -> None:
        while self.round < until:
            score()
            asyncio.run(self.keeper.update(self.round))
            asyncio.run(self.commit())

    async def commit(self) -> None:
        self.round += 1
        await self.store.save_results(self.round, b"digest", [b"results"])
        await self.store.save_record(self.round, self.records[self.round])
        if self.round % default_interval_rounds(self.run) == 0:
            await self.store.save_snapshot(self.round, [np.zeros(1, np.float32)])

    def share(self, delay_rounds: int = 1) -> None:
        """Write a scoreboard on which one member's scores are late."""
        current = [shared_loss(losses_until(self.round))]
        write_scoreboard(self.state, {"ada": current, "bo": [shared_loss(losses_until(self.round - delay_rounds))]})

    @property
    def best_round(self) -> int | None:
        best = read_ranking(self.state, self.round).best
        return None if best is None else best.round


@pytest.fixture(scope="module")
def records() -> list[bytes]:
    async def simulate() -> list[bytes]:
        sim = await start_swarm(CHARTER, until_round=ROUNDS)
        await sim.finish()
        return [sim.peers[0].store.load_record(number) or b"" for number in range(ROUNDS + 1)]

    return run_virtual(simulate())


@pytest.fixture
def peer(tmp_path: Path, records: list[bytes], monkeypatch: pytest.MonkeyPatch) -> StoringPeer:
    monkeypatch.setattr("swarm.storage.best_base._MAX_RANKING_WAIT_S", None)
    return StoringPeer(tmp_path, records)


@pytest.mark.parametrize("delay_rounds", [1, 8])
def test_best_round_outlasts_pruning_although_scores_are_late(peer: StoringPeer, delay_rounds: int) -> None:
    peer.train(ROUNDS, lambda: peer.share(delay_rounds))

    assert peer.best_round == BEST_ROUND
    assert len(peer.store.snapshots()) <= KEPT_SNAPSHOTS + 3


def test_own_scores_other_than_replay_decide_without_a_scoreboard(peer: StoringPeer) -> None:
    def score() -> None:
        points = tuple(Point(number, (1 / loss,)) for number, loss in losses_until(peer.round - 5).items())
        metric = Series(name="f1", kind="metric", higher_is_better=True, weights=(1,), points=points)
        replay_loss = Series(name="replay:web", dataset="replay:web", weights=(1,), points=points)
        write_scores(peer.state, [metric, replay_loss])

    peer.train(ROUNDS, score)

    assert peer.best_round == BEST_ROUND


def test_peer_without_scores_keeps_nothing(peer: StoringPeer) -> None:
    peer.train(14)

    assert pinned_ranges(peer.store) == []
    assert not (peer.state / BEST_ROUND_NAME).exists()


def test_best_round_outlasts_a_restart_with_a_long_catch_up_and_no_scoreboard(peer: StoringPeer) -> None:
    peer.train(15, peer.share)
    (peer.state / SCOREBOARD_NAME).unlink()

    peer.restart()
    while peer.round < ROUNDS:
        asyncio.run(peer.commit())
    peer.share()

    assert peer.best_round == BEST_ROUND


def test_best_round_stays_when_the_curves_have_lost_it(peer: StoringPeer) -> None:
    peer.train(15, peer.share)
    thinned = [shared_loss({number: loss for number, loss in losses_until(14).items() if number % 2 == 0})]

    write_scoreboard(peer.state, {"ada": thinned, "bo": thinned})

    assert peer.best_round == BEST_ROUND


def test_member_that_vanishes_briefly_does_not_cost_the_best_round(peer: StoringPeer) -> None:
    peer.train(15, peer.share)

    peer.train(35, lambda: write_scoreboard(peer.state, {"ada": [shared_loss({0: 9.0, peer.round: 1.0})]}))
    peer.share()

    assert peer.best_round == BEST_ROUND


def test_retracted_scores_are_forgotten(peer: StoringPeer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.storage.best_base.GRACE_ROUNDS", 2)
    peer.train(15, peer.share)

    write_scoreboard(peer.state, {})
    peer.train(20)

    assert "ada" not in (peer.state / BEST_ROUND_NAME).read_text()


def test_damaged_file_is_made_again_from_the_scores(peer: StoringPeer) -> None:
    peer.train(15, peer.share)
    (peer.state / BEST_ROUND_NAME).write_bytes(b"\xff{")

    peer.restart()
    peer.train(30)

    assert peer.best_round == BEST_ROUND


@pytest.mark.parametrize("fork_round", [BEST_ROUND - 2, BEST_ROUND + 2])
def test_rollback_replaces_the_best_round_only_if_it_undoes_it(peer: StoringPeer, fork_round: int) -> None:
    peer.train(15, peer.share)

    for number in range(peer.round, fork_round, -1):
        peer.store.set_aside_record(number)
        peer.store.set_aside_snapshot(number)
    peer.round = fork_round
    peer.share(delay_rounds=0)
    peer.train(30)

    assert peer.best_round == min(BEST_ROUND, fork_round)


def test_full_disk_costs_the_best_round_before_a_base_for_withdrawal(peer: StoringPeer) -> None:
    peer.store.pinned[FOR_WITHDRAWAL] = (range(12, 13),)
    peer.train(31, peer.share)

    peer.free_bytes = 0
    peer.train(35, peer.share)

    assert peer.store.snapshots() == [30, 24, 12]
    assert len(peer.events) == 1
