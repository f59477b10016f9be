"""Tests a run that rests once its planned tokens are on record. Peer 0 is its server, and two volunteers train."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from peers.cli.run import finish, set_
from peers.cli.run.enacting import open_steering
from peers.cli.run.set_ import SetOptions
from peers.cli.run.visit import Outcome, Visit
from swarm import events
from swarm.charter.manifest import Charter
from swarm.charter.needs import with_needs
from swarm.charter.rules import MIN_CHUNKS_PER_FRAGMENT
from swarm.clock import monotonic_s
from swarm.node.lifecycle.config import ASK_ABOUT_REST_EVERY_S, ONLINE_REST_S, RETURN_FROM_OFFLINE_S
from swarm.node.resting import COST_OF_WAITING, TRAINER_WAIT_S
from swarm.storage.tokens import TokensOnRecord
from swarm.telemetry.warnings import HOW_TO_END_REST
from tests.charters import founded_charter, shrink_charter
from tests.governing import change_charter
from tests.long import lab_after
from tests.simulated.chaos.interrupt import say_goodbye
from tests.simulated.features.commands import run_finish, run_rollback, run_set, run_sign_file
from tests.simulated.features.helpers import SHORT_ROUND_S, small_public_charter
from tests.simulated.features.public_page import PublicPage
from tests.simulated.steering import run_as_member
from tests.simulated.swarm_helpers import (
    ROUND_S,
    finish_and_check,
    has_noted,
    in_virtual_time,
    run_more_rounds,
    start_swarm,
    start_timed_run,
    wait_until,
)
from tests.simulation import Simulation

PLANNED_TOKENS = 8000


async def start_run(*, rests: bool = True, fragments: int = 1, round_s: float = SHORT_ROUND_S) -> Simulation:
    charter = small_public_charter(round_s, chunks=MIN_CHUNKS_PER_FRAGMENT * fragments if fragments > 1 else 1)
    charter = change_charter(charter, run={"rests_after_plan": rests}, lr_decay={"tokens": PLANNED_TOKENS})
    charter = change_charter(charter, training={"fragments": fragments})
    return await start_timed_run(trainers=2, behind_nat={2}, charter=with_needs(charter))


async def train_past_the_plan(*, rests: bool = True, fragments: int = 1, round_s: float = SHORT_ROUND_S) -> Simulation:
    sim = await start_run(rests=rests, fragments=fragments, round_s=round_s)
    await asyncio.sleep((5 + fragments) * round_s)
    return sim


def tokens_by_round(sim: Simulation) -> dict[int, int]:
    counter = TokensOnRecord(sim.charter, sim.peers[0].engine.load_record)
    return {number: counter.of_round(number) for number in range(1, sim.committed(0) + 1)}


async def reach_the_plan(sim: Simulation) -> int:
    """Wait for the round that brings the planned tokens on record, and return its number."""
    while sum(tokens_by_round(sim).values()) < PLANNED_TOKENS:
        await sim.until_round(sim.committed(0) + 1)
    return sim.committed(0)


def rests_of(sim: Simulation, number: int) -> list[events.RestBegan]:
    return list(sim.peers[number].events_of(events.RestBegan))


@pytest.mark.parametrize("fragments", [1, 4])
@in_virtual_time
async def test_all_peers_rest_after_the_same_round_and_so_does_a_newcomer(fragments: int) -> None:
    sim = await train_past_the_plan(fragments=fragments)
    await sim.start(3)
    await asyncio.sleep(3 * ROUND_S)

    (rest,) = rests_of(sim, 0)
    assert rest.tokens >= PLANNED_TOKENS
    assert all(rests_of(sim, number) == [rest] for number in (1, 2, 3))
    assert sim.committed(0) == rest.round
    await wait_until(lambda: has_noted(sim, 1, HOW_TO_END_REST) and has_noted(sim, 1, COST_OF_WAITING))
    await finish_and_check(sim)


@in_virtual_time
async def test_run_without_the_charter_field_trains_on() -> None:
    sim = await train_past_the_plan(rests=False)

    await sim.until_round(sim.committed(0) + 1)

    assert not rests_of(sim, 1)
    await finish_and_check(sim)


@in_virtual_time
async def test_more_tokens_wake_the_run_even_after_a_peer_has_left() -> None:
    sim = await train_past_the_plan()
    await say_goodbye(sim, 1)

    await run_set(sim, SetOptions(tokens=2 * PLANNED_TOKENS))
    await wait_until(lambda: len(rests_of(sim, 2)) == 2, within_s=20 * ROUND_S)

    assert rests_of(sim, 2)[-1].tokens >= 2 * PLANNED_TOKENS
    await finish_and_check(sim)


@in_virtual_time
async def test_rollback_wakes_the_run() -> None:
    sim = await train_past_the_plan()

    await run_rollback(sim, to_round=0, keep_rate=True)
    await wait_until(lambda: len(rests_of(sim, 2)) == 2, within_s=20 * ROUND_S)

    assert len(sim.peers[2].events_of(events.RestEnded)) == 1
    await sim.finish()


@in_virtual_time
async def test_resting_run_can_be_finished() -> None:
    sim = await train_past_the_plan()

    last_round = (await run_finish(sim, rounds=1)).fields["last_round"]
    await wait_until(lambda: sim.committed(1) == sim.committed(2) == last_round)

    assert last_round == rests_of(sim, 0)[0].round + 1
    assert not has_noted(sim, 1, HOW_TO_END_REST), "a run that is finished at once needs no advice"
    await finish_and_check(sim)


@in_virtual_time
async def test_final_score_waits_longer_once_all_trainers_are_offline() -> None:
    sim = await train_past_the_plan()

    async def waking_s() -> object:
        async def command(visit: Visit) -> Outcome:
            return Outcome({"waking_s": finish._waking_s(await open_steering(visit))})

        return (await run_as_member(sim, command)).fields["waking_s"]

    await say_goodbye(sim, 1)
    assert await waking_s() == finish._WAKING_S
    await say_goodbye(sim, 2)
    await asyncio.sleep(ASK_ABOUT_REST_EVERY_S)
    assert await waking_s() == RETURN_FROM_OFFLINE_S
    await finish_and_check(sim)


@pytest.mark.parametrize("rest_s", [0, ONLINE_REST_S])
@in_virtual_time
async def test_server_waits_for_offline_pcs_only_after_a_long_rest(rest_s: float) -> None:
    sim = await train_past_the_plan()
    rest = sim.peers[0].engine.rest
    await asyncio.sleep(rest_s)
    assert rest.is_undisturbed

    await run_finish(sim, rounds=1)
    assert not rest.is_undisturbed
    finished_s = monotonic_s()
    await rest.wait_for_offline_peers()

    has_waited = monotonic_s() - finished_s > ASK_ABOUT_REST_EVERY_S
    assert has_waited == bool(rest_s)
    await sim.finish()


@in_virtual_time
async def test_peers_page_and_finish_agree_that_the_rest_follows_a_whole_pass(tmp_path: Path) -> None:
    sim = await start_run(fragments=4)
    page = PublicPage(sim, tmp_path)
    plan_round = await reach_the_plan(sim)
    assert not (await page.update()).waiting

    await asyncio.sleep(6 * SHORT_ROUND_S)

    assert rests_of(sim, 1)[0].round == sim.committed(0) == plan_round + 3
    assert "the run rests" in (await page.update()).waiting[0]
    assert (await run_finish(sim, rounds=None)).fields["last_round"] == plan_round + 4
    await finish_and_check(sim)


@in_virtual_time
async def test_finish_before_the_rest_leaves_rounds_for_all_fragments() -> None:
    sim = await start_run(fragments=4)
    plan_round = await reach_the_plan(sim)

    outcome = await run_finish(sim, rounds=None)

    assert outcome.fields["last_round"] >= plan_round + 4
    await finish_and_check(sim)


@in_virtual_time
async def test_fragment_that_an_empty_round_skips_is_averaged_before_the_rest() -> None:
    sim = await start_run(fragments=4)
    plan_round = await reach_the_plan(sim)

    for number in (1, 2):
        await say_goodbye(sim, number)
    await run_set(sim, SetOptions(days=1))  # without trainers, its record has no updates
    await sim.start(1)
    await wait_until(lambda: rests_of(sim, 0), within_s=20 * ROUND_S)

    trained = [number for number, tokens in tokens_by_round(sim).items() if tokens and number >= plan_round]
    assert len(trained) > 4
    assert len({number % 4 for number in trained[:-1]}) == 3
    assert len({number % 4 for number in trained}) == 4
    assert rests_of(sim, 0)[0].round == trained[-1]
    await finish_and_check(sim)


@pytest.mark.parametrize("dialable", lab_after(1, [False, True]))
@in_virtual_time
async def test_own_loop_commits_rounds_beside_resting_peers(tmp_path: Path, dialable: bool) -> None:
    sim = await train_past_the_plan(fragments=4)
    for peer in sim.peers.values():
        peer.event_log.clear()
    sim.never_resting.add(3)
    await sim.start(3, dialable=dialable)

    await run_more_rounds(sim, 14)  # so many that the resting peers' last steps grow too old

    assert all(list(tokens_by_round(sim).values())[-12:])
    assert not rests_of(sim, 3)
    assert sum("This peer continues" in note.text for note in sim.peers[3].events_of(events.Note)) == 1
    for number in (0, 1, 2):
        assert not sim.peers[number].events_of(events.UpdateLate)
        assert not sim.peers[number].events_of(events.RestEnded)
        assert not [note for note in sim.peers[number].events_of(events.Note) if note.is_warning]
    page = PublicPage(sim, tmp_path)
    assert (await page.update()).state == "training"

    await run_set(sim, SetOptions(tokens=100 * PLANNED_TOKENS))
    await run_more_rounds(sim, 2)
    last_round = sim.committed(0)
    assert tokens_by_round(sim)[last_round] > 2 * tokens_by_round(sim)[last_round - 5]
    await finish_and_check(sim)


@pytest.mark.parametrize(("tokens", "warns"), [(None, True), (10 * PLANNED_TOKENS, False)])
@in_virtual_time
async def test_new_text_needs_more_tokens(monkeypatch: pytest.MonkeyPatch, tokens: int | None, warns: bool) -> None:
    monkeypatch.setattr(set_, "upload_corpus", AsyncMock())
    monkeypatch.setattr(set_, "with_corpus", lambda charter, _text: charter)
    sim = await train_past_the_plan()

    outcome = await run_set(sim, SetOptions(text=Mock(), days=1, tokens=tokens))

    assert any("the run rests" in line for line in outcome.lines) == warns
    await finish_and_check(sim)


def has_stopped_early(sim: Simulation, number: int) -> bool:
    """Return whether a peer has ended, and has said that the rest keeps it from its last round."""
    peer = sim.peers[number]
    return peer.task.done() and any("stops before round" in end.reason for end in peer.events_of(events.RunEnded))


@in_virtual_time
async def test_auxiliary_peer_does_not_wait_for_ever_for_its_last_round() -> None:
    sim = await train_past_the_plan()
    sim.rounds = 1000

    await sim.start(3, trains=False)

    await wait_until(lambda: has_stopped_early(sim, 3), within_s=2 * TRAINER_WAIT_S)
    await finish_and_check(sim)


@in_virtual_time
async def test_auxiliary_peer_reaches_its_last_round_beside_a_trainer_that_continues() -> None:
    sim = await train_past_the_plan(round_s=ROUND_S)
    sim.rounds = sim.committed(0) + round(TRAINER_WAIT_S / ROUND_S)
    await sim.start(3, trains=False)
    await asyncio.sleep(TRAINER_WAIT_S / 2)

    sim.never_resting.add(4)
    await sim.start(4)
    await wait_until(sim.peers[3].task.done, within_s=4 * TRAINER_WAIT_S)

    assert sim.committed(3) == sim.rounds
    await finish_and_check(sim)


def short_plan_charter(kind: str) -> Charter:
    """Return the charter of four members that tolerate a faulty one, with a short plan."""
    charter = change_charter(founded_charter(kind), run={"rests_after_plan": True}, lr_decay={"tokens": PLANNED_TOKENS})
    return shrink_charter(charter, chunks=1)


@pytest.mark.usefixtures("in_temporary_folder", "simulated_date")
@pytest.mark.parametrize("kind", ["plain", "secure"])
@in_virtual_time
async def test_consortium_rests_wakes_and_finishes(kind: str) -> None:
    sim = await start_swarm(short_plan_charter(kind))
    await wait_until(lambda: all(rests_of(sim, number) for number in sim.peers))
    await asyncio.sleep(TRAINER_WAIT_S)
    (rest,) = rests_of(sim, 0)
    assert sim.committed(0) == rest.round

    proposed = await run_set(sim, SetOptions(tokens=rest.tokens + 1))
    for member in (1, 2):
        await run_sign_file(sim, proposed.fields["file"], member=member)
    await wait_until(lambda: all(len(rests_of(sim, number)) == 2 for number in sim.peers))
    assert rests_of(sim, 0)[-1].tokens > rest.tokens

    proposed = await run_finish(sim, rounds=None)
    for member in (1, 2):
        await run_sign_file(sim, proposed.fields["file"], member=member)
    await wait_until(lambda: all(peer.task.done() for peer in sim.peers.values()))
    await finish_and_check(sim)


@in_virtual_time
async def test_trainer_with_a_last_round_stops_if_a_secure_sum_lacks_the_resting_members() -> None:
    sim = await start_swarm(short_plan_charter("secure"))
    await wait_until(lambda: rests_of(sim, 3))
    sim.kill(3)
    sim.rounds = 1000
    sim.never_resting.add(3)

    await sim.start(3)

    await wait_until(lambda: has_stopped_early(sim, 3), within_s=4 * TRAINER_WAIT_S)
    await finish_and_check(sim)
