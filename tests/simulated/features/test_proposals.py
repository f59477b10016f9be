"""Proposals travel between members' peers, and members come and go, in virtual time."""

import asyncio
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from peers.cli.run import members, restart, sign
from peers.cli.run.set_ import SetOptions, set_values
from peers.cli.run.visit import Outcome, Visit, check_founder
from swarm import events
from swarm.charter import restart as restarts
from swarm.charter.manifest import Charter, Founders, SecureSum
from swarm.charter.restart import SignedRestart
from swarm.errors import CharterError, StateError, UsageError
from swarm.node import proposals
from swarm.versioning import serialization
from tests.long import LAB, LONG
from tests.simulated.steering import run_as_member
from tests.simulated.swarm_helpers import counted_peers, finish_and_check, round_context, run_more_rounds, wait_until
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation, make_charter, with_timed_rounds


@pytest.fixture(autouse=True)
def _setting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("peers.cli.run.set_.unix_s", lambda: CREATED_S)


async def started(charter: Charter, count: int, *, behind_nat: int = -1) -> Simulation:
    sim = Simulation(replace(charter, needs=serialization.CURRENT_RELEASE))  # the in-memory network names no releases
    sim.training_s = lambda: 5.0
    engines = [(await sim.start(number, dialable=number != behind_nat)).engine for number in range(count)]
    await wait_until(lambda: all(engine.background_tasks and engine.announced() for engine in engines))
    for engine in engines:
        engine.background_tasks.append(
            asyncio.create_task(proposals.keep_sharing(engine, proposals.open_board(engine, None)))
        )
    return sim


def screen(sim: Simulation, number: int) -> str:
    return str(sim.peers[number].events_of(events.MembersAwaited)[-1:])


async def until_all_show(sim: Simulation, text: str) -> None:
    async with asyncio.timeout(120):
        await wait_until(lambda: all(text in screen(sim, number) for number in sim.peers if sim.is_alive(number)), 5)


async def signs(at: Visit, name: str = "") -> Outcome:
    documents, _ = await sign.find_open_proposal(name, at)
    return await (sign.sign_restart if isinstance(documents[0], SignedRestart) else sign.sign_documents)(
        documents, None, at
    )


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("count", [6, pytest.param(200, marks=LAB)])
def test_proposal_reaches_every_peer_and_the_last_signature_enacts_it(count: int) -> None:
    async def main() -> None:
        charter = with_timed_rounds(make_charter(count, members=count), 300 if count > 100 else 20, kind="majority")
        sim = await started(charter, count, behind_nat=count - 1)
        needed = 2 * count // 3 + 1
        await run_as_member(sim, partial(set_values, SetOptions(days=5)))
        await until_all_show(sim, f"1 of {needed} signatures; not signed yet: m1,")
        sim.kill(0)
        for member in range(1, needed):
            assert round_context(sim, 1).run.rules.epoch == 0
            result = (await run_as_member(sim, signs, member=member, through=member)).fields
            assert result.get("missing_signatures", 0) == needed - member - 1
        assert result["in_force"]
        await until_all_show(sim, "proposals=()")
        assert {round_context(sim, n).head.rules.charter.run.expires for n in range(1, count)} == {
            charter.run.expires + 5 * 86_400
        }
        await finish_and_check(sim)

    run_virtual(main())


def test_of_two_proposals_one_is_chosen_and_two_last_signers_enact_it() -> None:
    async def main() -> None:
        sim = await started(make_charter(3, members=3), 3)
        await sim.until_round(1)
        wanted, _ = [(await run_as_member(sim, partial(set_values, SetOptions(days=days)))).fields for days in (5, 9)]
        with pytest.raises(UsageError, match="several proposals"):
            await run_as_member(sim, signs, member=1)
        work = partial(signs, name=wanted["proposal"])
        both = await asyncio.gather(*(run_as_member(sim, work, member=n, through=n) for n in (1, 2)))
        assert any(result.fields["in_force"] for result in both)
        with pytest.raises(UsageError, match="no open proposal"):
            await run_as_member(sim, signs, member=1)
        await finish_and_check(sim)

    run_virtual(main())


@LONG
def test_founders_recover_without_a_quorum_and_without_a_file() -> None:
    async def main() -> None:
        founders = Founders(keys=tuple(key.peer_id for key in MEMBER_KEYS[:3]), threshold=3)
        sim = await started(replace(make_charter(3, members=3), founders=founders), 3)
        await sim.until_round(1)
        sim.kill(1)
        sim.kill(2)
        await until_all_show(sim, "absent=('m1', 'm2')")
        await run_as_member(sim, partial(restart._recover, anyway=False))
        await until_all_show(sim, "a restart after round")
        assert [(await run_as_member(sim, signs, member=n)).fields["in_force"] for n in (1, 2)] == [False, True]
        await until_all_show(sim, "proposals=()")
        await run_more_rounds(sim, 1, 0)
        await finish_and_check(sim)

    run_virtual(main())


@pytest.mark.parametrize("leaving", range(4))
def test_a_member_that_leaves_does_not_report_the_others_as_missing(leaving: int) -> None:
    async def main() -> None:
        sim = await started(make_charter(4, members=4, aggregation=SecureSum(block_elements=512)), 4)
        await sim.until_round(1)
        peer = sim.peers[leaving]

        async def hand_over() -> None:
            await asyncio.wait(peer.engine.background_tasks, return_when=asyncio.FIRST_COMPLETED)
            await peer.engine.hand_over()

        await asyncio.gather(run_as_member(sim, members.leave_run, member=leaving), hand_over())
        assert not peer.events_of(events.QuorumMissing)
        sim.kill(leaving)
        await run_more_rounds(sim, 1, *(set(range(4)) - {leaving}))

    run_virtual(main())


@LONG
def test_members_leave_while_the_others_keep_a_quorum() -> None:
    async def main() -> None:
        sim = await started(make_charter(4, members=4, aggregation=SecureSum(block_elements=512)), 4)
        await sim.until_round(1)
        with pytest.raises(CharterError, match="a member already"):
            await run_as_member(sim, partial(members.post_invitation, "M3", "DE", bytes(16)))
        await run_as_member(sim, members.leave_run, member=3)
        await run_more_rounds(sim, 2, 0, 1, 2)
        assert counted_peers(sim, 0) == {0, 1, 2}
        assert "m3 has left the run" in [
            str(task.exception()) for task in sim.peers[3].engine.background_tasks if task.done()
        ]
        sim.kill(3)
        assert "training pauses" in str((await run_as_member(sim, members.leave_run, member=2)).lines)
        sim.kill(2)
        await run_as_member(sim, partial(members.post_invitation, "m3", "DE", bytes(16)))
        await until_all_show(sim, "m3 in DE is invited, and has not come yet")
        await until_all_show(sim, "pauses=True")
        await sim.until_round(sim.committed(0) + 1, 0, 1)
        with pytest.raises(StateError, match="no quorum"):
            await run_as_member(sim, members.leave_run, member=1)
        await finish_and_check(sim)

    run_virtual(main())


@LONG
def test_a_founder_is_warned_before_it_leaves_and_then_signs_by_file() -> None:
    async def main() -> None:
        founders = Founders(keys=tuple(key.peer_id for key in MEMBER_KEYS[:3]), threshold=3)
        sim = await started(replace(make_charter(3, members=3), founders=founders), 3)
        await sim.until_round(1)
        (warning,) = await run_as_member(sim, members.cost_of_leaving, member=2)
        assert "needs 3 founders, and 2 stay. So from now on" in warning
        assert warning in (await run_as_member(sim, members.leave_run, member=2)).lines
        await run_more_rounds(sim, 2, 0, 1)
        with pytest.raises(CharterError, match="charter restart sign FILE"):
            check_founder(round_context(sim, 0).run, founders.keys[2])
        sim.kill(2)
        sim.kill(1)
        proposed = await run_as_member(sim, partial(restart._recover, anyway=False))
        await run_as_member(sim, signs, member=1)
        await until_all_show(sim, "not signed yet: m2 (has left, and signs by file)")
        file = Path(proposed.fields["file"])
        signed = restarts.sign_restart(*sign._read_proposal_file(file), sim.charter, MEMBER_KEYS[2])
        assert (await run_as_member(sim, partial(sign.sign_restart, [signed], file))).fields["in_force"]
        await run_more_rounds(sim, 1, 0)
        await finish_and_check(sim)

    run_virtual(main())
