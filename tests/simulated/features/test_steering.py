"""`tapestry run set`, `ban`, `finish` and `sign` in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

from benchmarks.memory_network import run_virtual
from peers.cli.run import restart, sign
from peers.cli.run.ban import ban_peers
from peers.cli.run.finish import finish_run
from peers.cli.run.set_ import SetOptions, set_values
from peers.cli.run.visit import Outcome
from swarm import events
from swarm.charter import epochs, proposal
from swarm.charter.documents import read_document
from swarm.charter.manifest import Founders
from swarm.errors import CharterError, PassportError, StateError, UsageError
from swarm.observer.steering import ConflictError
from swarm.round import handover
from swarm.round.polling import receive_documents
from tests.governing import change_charter, make_amendment
from tests.long import LAB, LONG
from tests.simulated.features.run_end import has_ended
from tests.simulated.steering import run_as_member, visitor_id
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    round_context,
    run_more_rounds,
    start_timed_run,
    voting_peers,
    wait_until,
)
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation, make_charter, with_timed_rounds


@pytest.fixture(autouse=True)
def _simulated_date() -> Iterator[None]:
    with patch("peers.cli.run.finish.unix_s", lambda: CREATED_S), patch("peers.cli.run.set_.unix_s", lambda: CREATED_S):
        yield


def refusal_of(sim: Simulation, number: int) -> str:
    """Return the passport error that would end a peer's node, or an empty string while it keeps running."""
    engine = sim.peers[number].engine
    errors = [task.exception() for task in engine.background_tasks if task.done()] if engine else []
    return next((str(error) for error in errors if isinstance(error, PassportError)), "")


def test_new_values_count_from_the_round_that_the_command_names() -> None:
    async def main() -> None:
        sim = await start_timed_run(2, behind_nat=[2], rounds=2)
        wanted = SetOptions(inner_lr=0.001, round_seconds=2 * ROUND_S, tokens=10**9, days=10)
        result = (await run_as_member(sim, partial(set_values, wanted))).fields
        assert result["changes"]["training.inner_lr"] == {"old": 0.002, "new": 0.001}
        assert result["changes"]["run.expires"]["new"] == sim.charter.run.expires + 10 * 86_400
        assert sim.decided(0, result["from_round"]).value.documents
        await sim.until_round(result["from_round"] + 1)
        began_s = asyncio.get_running_loop().time()
        await sim.until_round(result["from_round"] + 3)
        assert asyncio.get_running_loop().time() - began_s == pytest.approx(4 * ROUND_S, abs=2)
        assert {round_context(sim, number).head.rules.charter.training.inner_lr for number in sim.peers} == {0.001}
        assert not (await run_as_member(sim, partial(set_values, SetOptions(inner_lr=0.001)))).fields["changes"]
        await finish_and_check(sim)

    run_virtual(main())


def test_harmful_mistakes_are_refused() -> None:
    async def main() -> None:
        sim = await start_timed_run(2, rounds=2)
        await run_as_member(sim, partial(set_values, SetOptions(inner_lr=1e-9)))
        server = partial(ban_peers, [sim.peers[1].id, sim.peers[0].id], "why")
        for cause, work in {
            "at most 0.02,": partial(set_values, SetOptions(inner_lr=5.0)),
            "on record already": partial(set_values, SetOptions(tokens=1)),
            "--anyway": server,
        }.items():
            with pytest.raises(UsageError, match=cause):
                await run_as_member(sim, work)
        assert (await run_as_member(sim, partial(set_values, SetOptions(inner_lr=0.02)))).fields["epoch"] == 2
        assert not round_context(sim, 0).head.rules.revoked.entries
        await finish_and_check(sim)

    run_virtual(main())


def test_one_of_two_simultaneous_commands_wins_and_the_other_reports_it() -> None:
    async def main() -> None:
        sim = await start_timed_run(2, rounds=2)
        typed = [partial(set_values, SetOptions(inner_lr=rate)) for rate in (0.001, 0.003)]
        both = (run_as_member(sim, work, through=n, visitor=n) for n, work in enumerate(typed))
        ends = await asyncio.gather(*both, return_exceptions=True)
        (lost,) = (n for n, outcome in enumerate(ends) if isinstance(outcome, ConflictError))
        assert "type the first command again" in str(ends[lost])
        await run_more_rounds(sim, 1)
        assert {round_context(sim, n).head.rules.charter.training.inner_lr for n in sim.peers} == {(0.003, 0.001)[lost]}
        assert (await run_as_member(sim, typed[lost])).fields["epoch"] == 2
        await finish_and_check(sim)

    run_virtual(main())


@LONG
def test_peers_with_rival_amendments_agree_on_one_and_forget_the_others() -> None:
    async def main() -> None:
        sim = await start_timed_run(3, rounds=2)
        rules = sim.run_info.rules
        rivals = [make_amendment(rules, MEMBER_KEYS[:1], training={"inner_lr": n / 100}) for n in (1, 2, 3, 4)]
        for number, rival in enumerate(rivals):
            receive_documents(round_context(sim, number), [rival])
        await run_more_rounds(sim, 3)
        (winner,) = {round_context(sim, number).head.rules.digest for number in sim.peers}
        for peer in sim.peers.values():
            assert [epochs.digest_of(data) for data in peer.store.load_documents()] == [winner]
        assert counted_peers(sim, 0) == {1, 2, 3}
        await finish_and_check(sim)

    run_virtual(main())


@pytest.mark.parametrize("obeying", [pytest.param(1, marks=LONG), pytest.param(6, marks=LAB)])
def test_ban_succeeds_even_if_the_banned_peers_hold_a_quorum(obeying: int) -> None:
    """Only `obeying` of the six banned peers stop. The others ignore the ban and keep committing among themselves."""

    async def main() -> None:
        sim = await start_timed_run(6)
        bad = range(1, 7)
        honest = range(7, 12)
        for number in honest:
            await sim.start(number, dialable=number < 9)
        await wait_until(lambda: counted_peers(sim, 0) >= {*honest})
        assert len(voting_peers(sim, 0) & {*bad}) == 2
        obedient = sorted(bad, key=lambda number: number in voting_peers(sim, 0))[:obeying]
        for number in {*bad} - {*obedient}:
            round_context(sim, number).replica.rulebook.document_store.take = lambda rules, documents: []
        short = [f"…{sim.peers[number].id[-8:]}" for number in bad]
        result = await run_as_member(sim, partial(ban_peers, short, "they send noise"))
        assert result.fields["restart"]["voters"] == (sim.peers[0].id,)
        assert "--closed" in result.lines[-1]
        await wait_until(lambda: all("banned it: they send noise" in refusal_of(sim, number) for number in obedient))
        await sim.until_round(sim.committed(0) + 3, 0, *honest)
        assert counted_peers(sim, 0) == {*honest}
        assert len(voting_peers(sim, 0) - {*bad}) == 3
        last = min(sim.committed(number) for number in (0, *honest))
        assert len({sim.decided(number, last).digest for number in (0, *honest)}) == 1
        await sim.finish()

    run_virtual(main())


@LONG
def test_a_ban_finds_peers_that_are_off_and_reaches_those_that_missed_it() -> None:
    async def main() -> None:
        sim = await start_timed_run(4, behind_nat=[3, 4], rounds=2)
        asleep = 4
        hidden = 3
        sim.kill(asleep)
        await run_more_rounds(sim, 7)
        with pytest.raises(UsageError, match="no peer online or in recent records") as refused:
            await run_as_member(sim, partial(ban_peers, [sim.peers[hidden].id, "0000"], "why"))
        assert all(peer.id in refused.value.__notes__[0] for peer in sim.peers.values())
        named = [sim.peers[asleep].id[-6:], sim.peers[hidden].id]
        sim.network.partition([visitor_id(), *(sim.peers[n].id for n in range(3))], [sim.peers[hidden].id])
        assert "restart" not in (await run_as_member(sim, partial(ban_peers, named, "why"))).fields
        assert not refusal_of(sim, hidden)
        sim.network.heal()
        await wait_until(lambda: "banned it: why" in refusal_of(sim, hidden))
        assert "banned already" in (await run_as_member(sim, partial(ban_peers, named, "again"))).lines[0]
        sim.kill(hidden)
        await finish_and_check(sim)

    run_virtual(main())


def test_closing_a_run_ends_its_volunteers_and_leaves_a_quorum() -> None:
    async def main() -> None:
        sim = await start_timed_run(2, rounds=2)
        assert "restart" in (await run_as_member(sim, partial(set_values, SetOptions(closed=True)))).fields
        await wait_until(lambda: all("closed the run" in refusal_of(sim, number) for number in (1, 2)))
        assert voting_peers(sim, 0) == {0}
        assert not round_context(sim, 0).head.rules.charter.admits_volunteers
        await sim.finish()

    run_virtual(main())


def test_finish_promises_no_download_if_the_invite_has_no_server_with_the_model() -> None:
    async def main() -> None:
        sim = await start_timed_run(1, rounds=2)
        promise = (await run_as_member(sim, partial(finish_run, 4), through=1)).lines[-1]
        assert "then needs a state folder" in promise
        assert "--stay" not in promise
        await finish_and_check(sim)

    run_virtual(main())


def test_finish_stops_all_peers_on_one_round_and_a_late_peer_gets_that_model() -> None:
    async def main() -> None:
        sim = await start_timed_run(3, behind_nat=[3], rounds=2)
        sim.kill(3)
        outcome = await run_as_member(sim, partial(finish_run, 4))
        assert "--stay` continues to give the model" in outcome.lines[-1]
        result = outcome.fields
        last = outcome.fields["last_round"]
        assert last == result["from_round"] + 3
        decay = round_context(sim, 0).head.rules.lr_decay
        assert (decay.from_round, decay.from_round + decay.rounds) == (result["from_round"], last)
        await wait_until(lambda: all(has_ended(sim, number) for number in (0, 1, 2)))
        with pytest.raises(StateError, match=f"finished with round {last}"):
            await run_as_member(sim, partial(set_values, SetOptions(days=1)))
        await sim.start(3, dialable=False)
        await wait_until(lambda: has_ended(sim, 3))
        assert {(round_context(sim, n).head.round, round_context(sim, n).head.state_digest) for n in sim.peers} == {
            (last, sim.decided(0, last).value.state_digest)
        }
        assert counted_peers(sim, 0) == {1, 2}
        await finish_and_check(sim)

    run_virtual(main())


def test_finish_proceeds_on_time_without_trainers_and_can_be_cancelled() -> None:
    async def main() -> None:
        sim = await start_timed_run(1, rounds=1)
        now_s = asyncio.get_running_loop().time
        sim.kill(1)
        await run_as_member(sim, partial(finish_run, 50))
        await run_as_member(sim, partial(finish_run, 0))
        assert [event.last_round > 0 for event in sim.peers[0].events_of(events.RunFinishing)] == [True, False]
        await run_as_member(sim, partial(finish_run, 6))
        began_s = now_s()
        await wait_until(lambda: has_ended(sim, 0))
        assert 4 * ROUND_S < now_s() - began_s < 7 * ROUND_S
        await finish_and_check(sim)

    run_virtual(main())


@LONG
def test_a_peer_that_wakes_after_all_have_ended_ends_too() -> None:
    async def main() -> None:
        sim = await start_timed_run(2, behind_nat=[1, 2], rounds=1)
        await sim.until_round((await run_as_member(sim, partial(finish_run, 40))).fields["from_round"])
        sim.kill(2)
        await run_as_member(sim, partial(finish_run, 1))
        await wait_until(lambda: has_ended(sim, 0) and has_ended(sim, 1))
        sim.kill(0)
        sim.kill(1)
        with patch.object(handover, "ALONE_S", 60.0):
            await sim.start(2, dialable=False)
            await wait_until(lambda: has_ended(sim, 2))
        ended = handover.run_ended_event(round_context(sim, 2))
        assert ended is not None
        assert not ended.is_final
        assert "no other peer answers" in ended.reason
        await sim.finish()

    run_virtual(main())


@pytest.mark.parametrize("round_s", [ROUND_S, pytest.param(0, marks=LONG)])
def test_members_sign_one_after_the_other(round_s: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def signs(sim: Simulation, member: int, file: Path) -> dict[str, object]:
        work = partial(sign.sign_documents, proposal.decode(read_document(file, 2**20, CharterError)), file)
        return (await run_as_member(sim, work, member=member)).fields

    async def main() -> None:
        charter = make_charter(3, members=3)
        sim = Simulation(with_timed_rounds(charter, round_s, kind="majority") if round_s else charter)
        for number in range(3):
            await sim.start(number)
        await sim.until_round(1)
        first = await run_as_member(sim, partial(set_values, SetOptions(days=5)))
        file, rival = (
            Path(str(result.fields["file"]))
            for result in (first, await run_as_member(sim, partial(set_values, SetOptions(days=9))))
        )
        assert first.fields["next"] == f"tapestry run sign INVITE --identity KEY {file}"
        assert [(await signs(sim, member, file))["missing_signatures"] for member in (0, 1)] == [2, 1]
        assert round_context(sim, 0).run.rules.epoch == 0
        assert (await signs(sim, 2, file))["in_force"]
        assert round_context(sim, 0).head.rules.charter.run.expires == charter.run.expires + 5 * 86_400
        with pytest.raises(ConflictError):
            await signs(sim, 1, rival)
        if not round_s:
            with pytest.raises(CharterError, match="due after steps"):
                await run_as_member(sim, partial(set_values, SetOptions(round_seconds=5.0)))
        await finish_and_check(sim)

    monkeypatch.chdir(tmp_path)
    run_virtual(main())


@LONG
def test_a_ban_by_several_members_collects_the_founders_restart_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def signs(sim: Simulation, member: int, said: Outcome, work: Callable[..., Awaitable[Outcome]]) -> Outcome:
        file = Path(str(said.fields["file"]))
        documents = proposal.decode(read_document(file, 2**20, CharterError))
        return await run_as_member(sim, partial(work, documents, file), member=member)

    async def main() -> None:
        founders = Founders(keys=tuple(key.peer_id for key in MEMBER_KEYS[:2]), threshold=2)
        charter = change_charter(make_charter(4, members=3), founders=founders, governance={"amend_threshold": 2})
        sim = Simulation(with_timed_rounds(charter, ROUND_S, kind="majority"))
        for number in range(4):
            await sim.start(number)
        await sim.until_round(1)
        own = await run_as_member(sim, partial(ban_peers, [sim.peers[3].id], "stolen"))
        assert own.fields["in_force"], "a member bans its own peer alone"
        said = await run_as_member(sim, partial(ban_peers, [sim.peers[1].id, sim.peers[2].id], "noise"))
        said = await signs(sim, 1, said, sign.sign_documents)
        assert not said.fields["in_force"]
        assert "not signed yet: m0\nsend " in "\n".join(said.lines[-3:])
        assert (await signs(sim, 0, said, sign.sign_restart)).fields["in_force"]
        await sim.until_round(sim.committed(0) + 2, 0)
        assert voting_peers(sim, 0) == {0}
        assert len(round_context(sim, 0).head.rules.revoked.entries) == 3
        await wait_until(lambda: all(refusal_of(sim, number) for number in (1, 2, 3)))
        await sim.finish()

    monkeypatch.chdir(tmp_path)
    run_virtual(main())


@LONG
@pytest.mark.parametrize("is_over", [False, True])
def test_finishing_run_that_is_rolled_back_finishes_again(
    is_over: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def goes_on(sim: Simulation) -> None:
        """As a bootstrap node does in a finished run."""
        await sim.peers[0].engine.wait_for_restart()
        await sim.peers[0].engine.run(None, None)

    async def main() -> None:
        founders = Founders(keys=tuple(key.peer_id for key in MEMBER_KEYS[:2]), threshold=2)
        charter = change_charter(make_charter(3, members=3), founders=founders, governance={"amend_threshold": 1})
        sim = await start_timed_run(2, rounds=2, charter=with_timed_rounds(charter, ROUND_S, kind="majority"))
        first = (await run_as_member(sim, partial(finish_run, 4))).fields["from_round"]
        await wait_until(lambda: all(has_ended(sim, n) for n in sim.peers) if is_over else sim.committed(0) > first)
        waiting = [asyncio.create_task(goes_on(sim))] if is_over else []
        await asyncio.sleep(ROUND_S * is_over)
        back_to = first if is_over else first - 1
        fields = (await run_as_member(sim, partial(restart._go_back, back_to, or_earlier=False))).fields
        file = Path(fields["file"])
        documents = proposal.decode(read_document(file, 2**20, CharterError))
        assert (await run_as_member(sim, partial(sign.sign_restart, documents, file), member=1)).fields["in_force"]
        await wait_until(lambda: all(has_ended(sim, n) for n in sim.peers) and all(task.done() for task in waiting))
        heads = [round_context(sim, number).head for number in ((0,) if is_over else sim.peers)]
        assert all(head.voter_set.term and head.round == head.rules.last_round == first + 3 for head in heads)
        assert len({head.record_digest for head in heads}) == 1
        await sim.finish()
        assert not sim.errors

    monkeypatch.chdir(tmp_path)
    run_virtual(main())
