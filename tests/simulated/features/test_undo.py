"""Tests of undoing a raised learning rate by rollback, scoring the final model, and notifying the founder.

A run that is told to finish decays its learning rate, and ends with an empty round, whose record has the held-out loss
of the final model. Peer 0 is the run's server, and a round length of 0 means that rounds are not timed.
"""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from benchmarks.memory_network import run_virtual
from peers.cli.bootstrap import notices
from peers.cli.run.set_ import SetOptions
from peers.running.messages import describe_event
from swarm import events
from swarm.charter import proposal
from swarm.charter.manifest import Charter, Data
from swarm.charter.needs import with_needs
from swarm.node.training.updates import UpdateTracker
from swarm.storage.head import Head
from swarm.storage.tokens import TokensOnRecord
from tests.charters import consortium_charter, open_charter
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter, with_timed_rounds
from tests.long import LONG
from tests.simulated.features.commands import run_finish, run_rollback, run_set, run_sign_file, unanimous_founders
from tests.simulated.features.helpers import (
    HELD_OUT_CORPUS,
    ONE_CHUNK,
    SHORT_ROUND_S,
    has_finished,
    secure_charter,
    small_public_charter,
    start_small_run,
)
from tests.simulated.swarm_helpers import (
    ROUND_S,
    finish_and_check,
    round_context,
    run_more_rounds,
    start_timed_run,
    wait_until,
)
from tests.simulation import Simulation

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")

INITIAL_RATE = open_charter().training.inner_lr
BEST_ROUND = 3
BEST_LOSS = 3.0


def with_shared_text(charter: Charter) -> Charter:
    """Return a charter with text for held-out losses."""
    return change_charter(charter, data=Data(corpora=(HELD_OUT_CORPUS,)), model={"tokenizer_digest": "cd" * 32})


def public_charter(round_s: float = SHORT_ROUND_S) -> Charter:
    charter = small_public_charter()
    return with_shared_text(change_charter(charter, training={"round_seconds": round_s}))


def rate_on_record(sim: Simulation) -> float:
    return round_context(sim, 0).head.rules.charter.training.inner_lr


@pytest.mark.parametrize(
    ("new_rate", "keep_rate", "rate_after_rollback"),
    [
        pytest.param(0.1, False, INITIAL_RATE, id="raised rate is taken back"),
        pytest.param(0.1, True, 0.1, id="unless the founder keeps it"),
        pytest.param(0.001, False, 0.001, id="lowered rate stays"),
    ],
)
def test_a_rollback_takes_back_a_raised_rate(new_rate: float, keep_rate: bool, rate_after_rollback: float) -> None:
    async def main() -> None:
        sim = await start_small_run(trainers=2, rounds=1)
        amended_round = (await run_set(sim, SetOptions(inner_lr=new_rate))).fields["from_round"]
        await run_more_rounds(sim, 1)

        outcome = await run_rollback(sim, to_round=amended_round, keep_rate=keep_rate)

        assert outcome.fields["inner_lr"] == rate_on_record(sim) == rate_after_rollback
        # The very first record after the rollback already has that rate.
        assert round_context(sim, 0).head.rules.since <= amended_round + 1
        assert any("raised learning rate" in line for line in outcome.lines) == keep_rate
        await run_more_rounds(sim, 1)
        await sim.finish()
        assert not sim.errors

    run_virtual(main())


def file_in(suggested_command: str) -> str:
    """Return the proposal file with which a suggested `tapestry run sign` ends."""
    return suggested_command.split()[-1]


def test_members_sign_the_lower_rate_and_then_the_rollback() -> None:
    async def main() -> None:
        charter = change_charter(
            consortium_charter(genesis=3, members=3, round_s=SHORT_ROUND_S, elements=ONE_CHUNK),
            founders=unanimous_founders(2),
            governance={"amend_threshold": 2},
        )
        sim = await start_timed_run(trainers=2, rounds=2, charter=charter)
        raising = await run_set(sim, SetOptions(inner_lr=0.1))
        await run_sign_file(sim, file_in(raising.fields["next"]), member=1)

        rollback = await run_rollback(sim, to_round=2)
        await run_sign_file(sim, file_in(rollback.fields["rate_next"]), member=1)
        outcome = await run_sign_file(sim, file_in(rollback.fields["next"]), member=1)

        assert outcome.fields["in_force"]
        assert rate_on_record(sim) == INITIAL_RATE
        await sim.finish()

    run_virtual(main())


def score_every_model(sim: Simulation, number: int, *, final_score_s: float = 0) -> None:
    """Let a peer report a loss before each update, which is lowest after `BEST_ROUND`. The final one takes a while."""
    training = sim.peers[number].engine.training
    real_next_offer = training.updates.next_offer

    async def score_and_train(head: Head) -> Any:
        is_final_model = head.round + 1 == head.rules.scoring_round
        await asyncio.sleep(final_score_s if is_final_model else 0)
        training.scored(head.round, BEST_LOSS + abs(head.round - BEST_ROUND) / 64)
        return await real_next_offer(head)

    training.updates.next_offer = score_and_train


@pytest.mark.parametrize(("round_s", "trainers_stay"), [(SHORT_ROUND_S, True), (0, True), (SHORT_ROUND_S, False)])
def test_the_last_record_waits_for_the_score_of_the_final_model(round_s: float, trainers_stay: bool) -> None:
    async def main() -> None:
        sim = await start_timed_run(trainers=2, behind_nat=[1, 2], rounds=1, charter=public_charter(round_s))
        score_every_model(sim, 1, final_score_s=5 * ROUND_S)
        score_every_model(sim, 2, final_score_s=1e6)
        await sim.until_round(5)

        outcome = await run_finish(sim, rounds=1)
        assert outcome.fields["better_round"] == BEST_ROUND
        assert any("round 3 was better" in line for line in outcome.lines)
        if not trainers_stay:
            sim.kill(1)
            sim.kill(2)
        await wait_until(lambda: has_finished(sim, 0))

        last_round = outcome.fields["last_round"]
        (final_loss,) = sim.peers[0].events_of(events.FinalLoss)
        assert sim.decided(0, last_round).value.is_empty
        assert final_loss.better == (BEST_ROUND, BEST_LOSS)
        # Without trainers, the event has the score of an earlier model.
        assert final_loss.is_final == trainers_stay
        assert (final_loss.round == last_round - 1) == trainers_stay
        await sim.finish()
        assert not sim.errors

    run_virtual(main())


@pytest.mark.parametrize(
    ("sequel", "ends_within_rounds"),
    [
        ("a scorer comes", 6),
        pytest.param("nobody comes", 12, marks=LONG),
        pytest.param("founder insists", 6, marks=LONG),
    ],
)
def test_after_a_decay_the_last_record_waits_for_a_trainer_that_can_score(sequel: str, ends_within_rounds: int) -> None:
    """Peer 1, the only one that scores, leaves during the decay. Peer 2 stays, and trains on text of its own."""
    scorer_comes = sequel == "a scorer comes"
    real_next_offer = UpdateTracker.next_offer

    async def main() -> None:
        sim = await start_timed_run(trainers=2, behind_nat=[1, 2], rounds=1, charter=public_charter(ROUND_S))
        score_every_model(sim, 1)
        await sim.until_round(4)
        final_model_round = (await run_finish(sim, rounds=16)).fields["last_round"] - 1
        decay = round_context(sim, 0).head.rules.lr_decay
        assert decay.from_round + decay.rounds == final_model_round

        sim.kill(1)
        await sim.until_round(final_model_round, 0, within_s=30 * ROUND_S)
        await asyncio.sleep(5 * ROUND_S)
        assert sim.committed(0) == final_model_round

        async def score_and_train(updates: UpdateTracker, head: Head) -> Any:
            if scorer_comes:
                sim.peers[1].engine.training.scored(head.round, 2.5)
            return await real_next_offer(updates, head)

        with patch.object(UpdateTracker, "next_offer", score_and_train):
            async with asyncio.timeout(ends_within_rounds * ROUND_S):
                if scorer_comes:
                    await sim.start(1, dialable=False)
                elif sequel == "founder insists":
                    await run_finish(sim, rounds=1)
                await wait_until(lambda: has_finished(sim, 0))

        (final_loss,) = sim.peers[0].events_of(events.FinalLoss)
        assert final_loss.is_final == scorer_comes
        suggests_scoring_by_hand = "tapestry eval" in str(describe_event(final_loss))
        assert suggests_scoring_by_hand != scorer_comes
        await sim.finish()
        assert not sim.errors

    run_virtual(main())


@pytest.mark.parametrize("round_s", [SHORT_ROUND_S, 0])
def test_the_final_model_is_scored_under_secure_sums(round_s: float) -> None:
    async def main() -> None:
        charter = change_charter(
            secure_charter(), governance={"amend_threshold": 1}, training={"round_seconds": round_s}
        )
        sim = Simulation(with_shared_text(charter))
        for number in range(3):
            await sim.start(number)
        await sim.until_round(1, within_s=60)
        score_every_model(sim, 1, final_score_s=5 * ROUND_S)

        final_model_round = (await run_finish(sim, rounds=2)).fields["last_round"] - 1
        await wait_until(lambda: all(has_finished(sim, number) for number in range(3)))

        (final_loss,) = sim.peers[0].events_of(events.FinalLoss)
        assert final_loss.round == final_model_round
        assert final_loss.is_final
        assert sim.decided(0, final_model_round).averaged
        await sim.finish()
        assert not sim.errors

    run_virtual(main())


def test_finish_promises_no_score_on_a_corpus_that_was_added_later(tmp_path: Path) -> None:
    async def main() -> None:
        without_text = change_charter(public_charter(), data=Data())
        sim = await start_timed_run(trainers=1, rounds=1, charter=without_text)
        rules = round_context(sim, 0).run.rules
        file = tmp_path / "corpus.json"
        file.write_bytes(proposal.encode(proposal.next_epoch(rules, with_shared_text(rules.charter), "more text")))
        assert (await run_sign_file(sim, file, member=0)).fields["in_force"]

        outcome = await run_finish(sim, rounds=2)

        assert outcome.fields["changes"] == {"run.final_rounds": {"old": 0, "new": 2}}
        assert any(line.startswith("the final model gets no score") for line in outcome.lines)

    run_virtual(main())


def test_a_run_that_older_peers_can_join_finishes_without_an_empty_round() -> None:
    async def main() -> None:
        charter_for_older_releases = with_needs(
            with_shared_text(with_timed_rounds(legacy_charter(1, elements=ONE_CHUNK), SHORT_ROUND_S))
        )
        sim = await start_timed_run(trainers=1, rounds=1, charter=charter_for_older_releases)

        outcome = await run_finish(sim, rounds=2)

        assert outcome.fields["changes"] == {"run.final_rounds": {"old": 0, "new": 2}}
        assert any(line.startswith("the final model gets no score") for line in outcome.lines)
        await wait_until(lambda: has_finished(sim, 0))
        assert sim.decided(0, outcome.fields["last_round"]).averaged
        await finish_and_check(sim)

    run_virtual(main())


def test_founder_is_notified_of_a_stall_the_decay_a_pause_and_the_expiry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(notices, "_MIN_PAUSE_S", 60.0)

    async def main() -> None:
        charter = change_charter(public_charter(ROUND_S), run={"rests_after_plan": False})
        sim = await start_timed_run(trainers=1, behind_nat=[1], rounds=2, charter=charter)
        score_every_model(sim, 1)
        server = sim.peers[0].engine
        sent = list[notices.Notice]()
        notifier = notices.Notices("spring", sent.append)
        watching = asyncio.create_task(notifier.watch(server))

        # A small budget of tokens brings the decay near, and the loss stalls. The repeated event must cause no notice.
        tokens = TokensOnRecord(charter, server.load_record).at(server.head.round, server.head.record_digest)
        await run_set(sim, SetOptions(tokens=6 * tokens))
        await sim.until_round(13)
        for event in 2 * sim.peers[0].events_of(events.LossStalled):
            notifier.on_event(event)

        # The only trainer leaves and returns.
        sim.kill(1)
        await wait_until(lambda: sent[-1].kind == "paused")
        await sim.start(1, dialable=False)
        await wait_until(lambda: sent[-1].kind == "resumed")

        assert [notice.kind for notice in sent] == ["started", "decay", "decay", "alarm", "paused", "resumed"]
        assert " away" in sent[1].text
        assert "has begun" in sent[2].text
        assert "stopped falling" in sent[3].text

        lifetime_s = charter.run.expires - charter.run.created
        for share_left, expected_notices in ((0.5, 0), (0.1, 1), (0.01, 2)):
            server.membership.wall_clock = Mock(return_value=int(charter.run.expires - share_left * lifetime_s))
            await asyncio.sleep(30)
            expiry_notices = [notice for notice in sent if notice.kind == "expiry" and "--days N" in notice.text]
            assert len(expiry_notices) == expected_notices
        watching.cancel()
        await finish_and_check(sim)

    run_virtual(main())
