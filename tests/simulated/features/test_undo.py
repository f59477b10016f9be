"""Tests of undoing a raised learning rate by rollback, scoring the final model, and notifying the founder."""

import asyncio
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from peers.cli.bootstrap import notices
from peers.cli.run import restart, sign
from peers.cli.run.finish import finish_run
from peers.cli.run.set_ import SetOptions, set_values
from peers.running.messages import describe_event
from swarm import events
from swarm.charter import proposal
from swarm.charter.manifest import Charter, Data, Founders
from swarm.charter.needs import with_needs
from swarm.node.training.updates import UpdateTracker
from swarm.storage.head import Head
from swarm.storage.tokens import TokensOnRecord
from tests.governing import change_charter
from tests.long import LONG
from tests.simulated.features.run_end import has_ended
from tests.simulated.features.scoring import HELD_OUT_CORPUS
from tests.simulated.features.secure_runs import secure_charter
from tests.simulated.steering import run_as_member
from tests.simulated.swarm_helpers import (
    ROUND_S,
    finish_and_check,
    round_context,
    run_more_rounds,
    start_timed_run,
    wait_until,
)
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation, make_charter, with_timed_rounds


def with_text(charter: Charter, needs: str = "0.10") -> Charter:
    return replace(
        change_charter(charter, data=Data(corpora=(HELD_OUT_CORPUS,)), model={"tokenizer_digest": "cd" * 32}),
        needs=needs,
    )


PLAIN = make_charter(1, ceiling_s=10.0)


@pytest.fixture(autouse=True)
def _simulated_date() -> Iterator[None]:
    with patch("peers.cli.run.finish.unix_s", lambda: CREATED_S):
        yield


def rate_on_record(sim: Simulation) -> float:
    return round_context(sim, 0).head.rules.charter.training.inner_lr


@pytest.mark.parametrize(
    ("new", "keep_rate", "left"), [(0.01, False, 0.002), (0.01, True, 0.01), (0.001, False, 0.001)]
)
def test_a_rollback_takes_back_a_raised_rate(new: float, keep_rate: bool, left: float) -> None:
    async def main() -> None:
        sim = await start_timed_run(2, rounds=1)
        carried = (await run_as_member(sim, partial(set_values, SetOptions(inner_lr=new)))).fields["from_round"]
        await run_more_rounds(sim, 1)
        result = await run_as_member(sim, partial(restart._go_back, carried, or_earlier=False, keep_rate=keep_rate))
        assert result.fields["inner_lr"] == rate_on_record(sim) == left
        assert round_context(sim, 0).head.rules.since <= carried + 1, "the first record after the rollback has the rate"
        assert any("raised learning rate" in line for line in result.lines) == keep_rate
        await run_more_rounds(sim, 1)
        await sim.finish()
        assert not sim.errors

    run_virtual(main())


def test_members_sign_the_lower_rate_and_then_the_rollback(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def signing(work: Any, line: Any) -> Any:
        file = Path(line.split()[-1])
        return partial(work, proposal.decode(file.read_bytes()), file)

    async def main() -> None:
        founders = Founders(keys=tuple(key.peer_id for key in MEMBER_KEYS[:2]), threshold=2)
        charter = change_charter(make_charter(3, members=3), founders=founders, governance={"amend_threshold": 2})
        sim = await start_timed_run(2, rounds=2, charter=with_timed_rounds(charter, ROUND_S, kind="majority"))
        result = (await run_as_member(sim, partial(set_values, SetOptions(inner_lr=0.01)))).fields
        await run_as_member(sim, signing(sign.sign_documents, result["next"]), member=1)
        result = (await run_as_member(sim, partial(restart._go_back, 2, or_earlier=False))).fields
        await run_as_member(sim, signing(sign.sign_documents, result["rate_next"]), member=1)
        done = await run_as_member(sim, signing(sign.sign_restart, result["next"]), member=1)
        assert done.fields["in_force"]
        assert rate_on_record(sim) == 0.002
        await sim.finish()

    monkeypatch.chdir(tmp_path)
    run_virtual(main())


def scores_each_base(sim: Simulation, number: int, last_s: float) -> None:
    """The loss is lowest after round 3. Scoring the final model takes `last_s`."""
    training = sim.peers[number].engine.training
    next_offer = training.updates.next_offer

    async def scored_first(head: Head) -> Any:
        await asyncio.sleep(last_s * (head.round + 1 == head.rules.scoring_round))
        training.scored(head.round, 3 + abs(head.round - 3) / 64)
        return await next_offer(head)

    training.updates.next_offer = scored_first


@pytest.mark.parametrize(("round_s", "trainers_stay"), [(ROUND_S, True), (0, True), (ROUND_S, False)])
def test_the_last_record_waits_for_the_score_of_the_final_model(round_s: float, trainers_stay: bool) -> None:
    async def main() -> None:
        charter = with_text(with_timed_rounds(PLAIN, round_s))
        sim = await start_timed_run(2, behind_nat=[1, 2], rounds=1, charter=charter)
        scores_each_base(sim, 1, 5 * ROUND_S)
        scores_each_base(sim, 2, 1e6)
        await sim.until_round(5)
        result = await run_as_member(sim, partial(finish_run, 1))
        assert result.fields["better_round"] == 3
        assert any("round 3 was better" in line for line in result.lines)
        for number in () if trainers_stay else (1, 2):
            sim.kill(number)
        await wait_until(lambda: has_ended(sim, 0))
        (final,), last = sim.peers[0].events_of(events.FinalLoss), result.fields["last_round"]
        assert sim.decided(0, last).value.is_empty
        assert final.better == (3, 3.0)
        assert final.is_final == (final.round == last - 1) == trainers_stay
        await sim.finish()
        assert not sim.errors

    run_virtual(main())


@pytest.mark.parametrize(
    "then", ["a trainer comes", *(pytest.param(each, marks=LONG) for each in ("nobody comes", "now"))]
)
def test_after_a_decay_the_last_record_waits_for_a_trainer_that_can_score(then: str) -> None:
    """Peer 2 stays, and trains on text of its own."""

    async def main() -> None:
        sim = await start_timed_run(
            2, behind_nat=[1, 2], rounds=1, charter=with_text(with_timed_rounds(PLAIN, ROUND_S))
        )
        scores_each_base(sim, 1, 0)
        await sim.until_round(4)
        last = (await run_as_member(sim, partial(finish_run, 16))).fields["last_round"]
        decay = round_context(sim, 0).head.rules.lr_decay
        assert decay.from_round + decay.rounds == last - 1
        sim.kill(1)
        await sim.until_round(last - 1, 0, within_s=30 * ROUND_S)
        await asyncio.sleep(5 * ROUND_S)
        assert sim.committed(0) == last - 1

        async def scored_first(updates: UpdateTracker, head: Head, next_offer: Any = UpdateTracker.next_offer) -> Any:
            if then == "a trainer comes":
                sim.peers[1].engine.training.scored(head.round, 2.5)
            return await next_offer(updates, head)

        with patch.object(UpdateTracker, "next_offer", scored_first):
            async with asyncio.timeout((12 if then == "nobody comes" else 6) * ROUND_S):
                if then == "a trainer comes":
                    await sim.start(1, dialable=False)
                elif then == "now":
                    await run_as_member(sim, partial(finish_run, 1))
                await wait_until(lambda: has_ended(sim, 0))
        (final,) = sim.peers[0].events_of(events.FinalLoss)
        assert final.is_final == (then == "a trainer comes") != ("tapestry eval" in str(describe_event(final)))
        await sim.finish()
        assert not sim.errors

    run_virtual(main())


@pytest.mark.parametrize("round_s", [ROUND_S, 0])
def test_the_final_model_is_scored_under_secure_sums(round_s: float) -> None:
    async def main() -> None:
        charter = change_charter(
            secure_charter(), governance={"amend_threshold": 1}, training={"round_seconds": round_s}
        )
        sim = Simulation(with_text(charter))
        for number in range(3):
            await sim.start(number)
        await sim.until_round(1, within_s=60)
        scores_each_base(sim, 1, 5 * ROUND_S)
        last = (await run_as_member(sim, partial(finish_run, 2))).fields["last_round"]
        await wait_until(lambda: all(has_ended(sim, number) for number in range(3)))
        assert [(each.round, each.is_final) for each in sim.peers[0].events_of(events.FinalLoss)] == [(last - 1, True)]
        assert sim.decided(0, last - 1).averaged
        await sim.finish()
        assert not sim.errors

    run_virtual(main())


def test_a_run_that_older_peers_can_join_finishes_as_they_expect() -> None:
    async def main() -> None:
        sim = await start_timed_run(1, rounds=1, charter=with_needs(with_text(with_timed_rounds(PLAIN, ROUND_S))))
        result = await run_as_member(sim, partial(finish_run, 2))
        assert result.fields["changes"] == {"run.final_rounds": {"old": 0, "new": 2}}
        assert any(line.startswith("the final model gets no score") for line in result.lines)
        await wait_until(lambda: has_ended(sim, 0))
        assert sim.decided(0, result.fields["last_round"]).averaged
        await finish_and_check(sim)

    run_virtual(main())


def test_founder_is_notified_of_a_stall_the_decay_a_pause_and_the_expiry() -> None:
    async def main() -> None:
        charter = with_text(with_timed_rounds(PLAIN, ROUND_S))
        sim = await start_timed_run(1, behind_nat=[1], rounds=2, charter=charter)
        notified = list[notices.Notice]()
        scores_each_base(sim, 1, 0)
        engine = sim.peers[0].engine
        server = notices.Notices("spring", notified.append)
        watching = asyncio.create_task(server.watch(engine))
        tokens = TokensOnRecord(charter, engine.load_record).at(engine.head.round, engine.head.record_digest)
        await run_as_member(sim, partial(set_values, SetOptions(tokens=6 * tokens)))
        await sim.until_round(13)
        for event in 2 * sim.peers[0].events_of(events.LossStalled):
            server.on_event(event)
        sim.kill(1)
        await wait_until(lambda: notified[-1].kind == "paused")
        await sim.start(1, dialable=False)
        await wait_until(lambda: notified[-1].kind == "resumed")
        assert [each.kind for each in notified] == ["started", "decay", "decay", "alarm", "paused", "resumed"]
        assert " away" in notified[1].text
        assert "has begun" in notified[2].text
        assert "stopped falling" in notified[3].text
        for count, share in enumerate((0.5, 0.1, 0.01)):
            now_s = charter.run.expires - share * (charter.run.expires - charter.run.created)
            engine.membership.wall_clock = partial(int, now_s)
            await asyncio.sleep(30)
            assert sum(each.kind == "expiry" and "--days N" in each.text for each in notified) == count
        watching.cancel()
        await finish_and_check(sim)

    async def at_once(work: Any, *arguments: Any) -> Any:
        return work(*arguments)  # virtual time does not wait for a thread

    with patch.object(notices, "_MIN_PAUSE_S", 60.0), patch("asyncio.to_thread", at_once):
        run_virtual(main())
