"""Tests of proposals, which travel between members' peers until enough members have signed, and of members leaving.

Peer n belongs to the member named "m<n>". Each peer shows its operator a notice of open proposals and absent members,
in the event `MembersAwaited`.
"""

import asyncio
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from peers.cli.run import members, sign
from peers.cli.run.set_ import SetOptions
from peers.cli.run.visit import Outcome, Visit, check_founder, fetch_board
from swarm import events
from swarm.charter import files, proposal
from swarm.charter import restart as restarts
from swarm.charter.manifest import Charter, Mean, SecureSum
from swarm.errors import CharterError, StateError, UsageError
from swarm.governance.invitations import admission_amendment, reply_to
from swarm.node import proposals
from swarm.versioning import serialization
from tests.charters import consortium_charter
from tests.command_line import tapestry
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter, with_timed_rounds
from tests.long import LAB, LONG
from tests.simulated.features.commands import (
    run_recover,
    run_rollback,
    run_set,
    run_sign_file,
    run_sign_open,
    unanimous_founders,
)
from tests.simulated.features.helpers import ONE_CHUNK
from tests.simulated.steering import run_as_member
from tests.simulated.swarm_helpers import (
    counted_peers,
    finish_and_check,
    id_of,
    round_context,
    run_more_rounds,
    wait_until,
)
from tests.simulation import MEMBER_KEYS, Simulation
from tests.unit.charter.samples import signed_charter

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")

THREE_MEMBERS = consortium_charter(genesis=3, members=3, elements=ONE_CHUNK)
THREE_FOUNDERS = replace(THREE_MEMBERS, founders=unanimous_founders(3))
FOUR_WITH_SECURE_SUMS = consortium_charter(genesis=4, members=4, is_secure=True, elements=ONE_CHUNK)
FOUR_WITHOUT_GROUPS = legacy_charter(genesis=4, members=4, elements=512, aggregation=SecureSum(block_elements=512))
NO_PROPOSALS = "proposals=()"


async def start_members(charter: Charter, *, behind_nat: int | None = None) -> Simulation:
    """Start one peer for each member, with the task that shares proposals."""
    # The in-memory network does not tell peers each other's releases, so the charter must require the current one.
    sim = Simulation(replace(charter, needs=serialization.CURRENT_RELEASE))
    sim.training_s = lambda: 5.0
    peers = [await sim.start(number, dialable=number != behind_nat) for number in range(len(charter.members))]
    await wait_until(lambda: all(peer.engine.background_tasks and peer.engine.announced() for peer in peers))
    for peer in peers:
        board = proposals.open_board(peer.engine, None)
        peer.engine.background_tasks.append(asyncio.create_task(proposals.keep_sharing(peer.engine, board)))
    return sim


async def wait_until_all_show(sim: Simulation, text: str) -> None:
    """Wait until the latest notice of every live peer contains this text."""

    def shows_text(number: int) -> bool:
        return text in str(sim.peers[number].events_of(events.MembersAwaited)[-1:])

    await wait_until(lambda: all(shows_text(number) for number in sim.peers if sim.is_alive(number)), every_s=5)


async def run_leave(sim: Simulation, *, member: int) -> Outcome:
    return await run_as_member(sim, members.leave_run, member=member)


async def run_invite(sim: Simulation, name: str, country: str = "DE") -> Outcome:
    return await run_as_member(sim, partial(members.post_invitation, name, country, bytes(16)))


async def admit_from_france(sim: Simulation, folder: Path) -> Outcome:
    """Let all members sign the admission of one from outside their region. Return the first signer's outcome."""
    admission = admission_amendment(round_context(sim, 0).run.rules, "lyon", "FR", MEMBER_KEYS[9].peer_id)
    file = folder / "admission.json"
    file.write_bytes(proposal.encode(admission))
    outcomes = [await run_sign_file(sim, file, member=member) for member in sim.peers]
    assert outcomes[-1].fields["in_force"]
    return outcomes[0]


def test_run_of_two_refuses_to_invite_into_a_second_region_and_warns_signers(tmp_path: Path) -> None:
    async def main() -> None:
        sim = await start_members(consortium_charter(genesis=2, members=2, elements=ONE_CHUNK))
        await sim.until_round(1)

        with pytest.raises(CharterError, match=r"would stop all training.* First invite 1 more in DE"):
            await run_invite(sim, "lyon", "FR")
        await run_invite(sim, "bonn")
        await wait_until_all_show(sim, "bonn in Germany is invited")
        assert "lyon" not in str(sim.peers[0].events_of(events.MembersAwaited))

        signed = await admit_from_france(sim, tmp_path)
        assert "warning: a second region would stop all training" in str(signed.lines)
        last_round = sim.committed(0)
        await asyncio.sleep(120)
        assert not any(sim.decided(0, number).averaged for number in range(last_round + 1, sim.committed(0) + 1))

    run_virtual(main())


def test_three_members_of_one_region_train_on_beside_a_second_region(tmp_path: Path) -> None:
    async def main() -> None:
        sim = await start_members(THREE_MEMBERS)
        await sim.until_round(1)

        assert "FR becomes a new region" in str((await run_invite(sim, "lyon", "FR")).lines)
        assert "stop all training" not in str((await admit_from_france(sim, tmp_path)).lines)

        await run_more_rounds(sim, 2)
        assert counted_peers(sim, 0) == {0, 1, 2}

    run_virtual(main())


def test_an_offline_key_approves_an_invited_member_in_the_first_signers_file() -> None:
    async def reply_to_invitation(visit: Visit) -> None:
        board = await fetch_board(visit, visit.entrance.run.rules)
        await board.publish(reply_to(bytes(16), MEMBER_KEYS[9], id_of(9)), visit.entrance.caller, visit.boards)

    async def main() -> None:
        sim = await start_members(consortium_charter(genesis=2, members=2, elements=ONE_CHUNK))
        await sim.until_round(1)
        await run_invite(sim, "bonn")
        await run_as_member(sim, reply_to_invitation)

        first = await run_sign_open(sim, member=0)

        assert first.fields["file"]
        assert first.fields["next"] == f"tapestry run sign INVITE --identity KEY --proposal {first.fields['proposal']}"
        file = Path(str(first.fields["file"]))
        files.write(Path("charter.toml"), signed_charter(sim.charter, *MEMBER_KEYS[: len(sim.charter.founders.keys)]))
        MEMBER_KEYS[1].save(Path("offline.key"))
        tapestry("charter", "amend", "sign", file, "--charter", "charter.toml", "--identity", "offline.key")
        assert (await run_sign_file(sim, file, member=0)).fields["in_force"]
        assert round_context(sim, 0).run.rules.charter.members[-1].name == "bonn"

    run_virtual(main())


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("member_count", "round_s"), [(6, 20), pytest.param(200, 300, marks=LAB)])
def test_proposal_reaches_every_peer_and_the_last_signature_enacts_it(member_count: int, round_s: int) -> None:
    async def main() -> None:
        charter = consortium_charter(member_count, round_s=round_s, members=member_count, elements=ONE_CHUNK)
        sim = await start_members(charter, behind_nat=member_count - 1)
        needed = 2 * member_count // 3 + 1

        await run_set(sim, SetOptions(days=5))
        await wait_until_all_show(sim, f"1 of {needed} signatures; not signed yet: m1,")
        sim.kill(0)  # the proposal no longer depends on its author

        for member in range(1, needed):
            assert round_context(sim, 1).run.rules.epoch == 0
            outcome = await run_sign_open(sim, member=member, through=member)
            assert outcome.fields.get("missing_signatures", 0) == needed - member - 1
        assert outcome.fields["in_force"]

        await wait_until_all_show(sim, NO_PROPOSALS)
        await sim.until_round(sim.committed(1), within_s=round_s)
        for number in range(1, member_count):
            assert round_context(sim, number).head.rules.charter.run.expires == charter.run.expires + 5 * 86_400
        await finish_and_check(sim)

    run_virtual(main())


def test_a_run_of_0_10_adopts_faults_by_amendment_and_survives_a_crash(capsys: pytest.CaptureFixture[str]) -> None:
    async def main() -> None:
        charter = with_timed_rounds(legacy_charter(4, members=4, elements=ONE_CHUNK), kind="majority")
        sim = Simulation(change_charter(charter, needs="0.10", aggregation=Mean(guarded=True, checked=True)))
        for number in range(4):
            await sim.start(number)
        await sim.until_round(2)
        sim.network.releases = {peer.id: serialization.CURRENT_RELEASE for peer in sim.peers.values()}
        sim.network.releases[sim.peers[3].id] = "0.10"

        proposed = await run_set(sim, SetOptions(faults=1))

        assert "must then run Tapestry 0.11" in str(proposed.lines)
        assert "afterwards, a round needs 3 of 4 votes, so 1 may lie" in str(proposed.lines)
        assert proposed.fields["older_peers"] == [sim.peers[3].id]
        assert sim.peers[3].id[-8:] in capsys.readouterr().err

        # From here on no peer names its release, as behind a relay, so only the amendment permits newer frames.
        sim.network.releases.clear()
        await run_sign_file(sim, proposed.fields["file"], member=1)
        assert (await run_sign_file(sim, proposed.fields["file"], member=2)).fields["in_force"]
        await run_more_rounds(sim, 2)
        amended = round_context(sim, 3).head.rules.charter
        assert (amended.needs, amended.quorum.faults, amended.reduce.verified) == ("0.11", 1, True)
        assert "the others tolerate fewer faults" in str(await run_as_member(sim, members.cost_of_leaving, member=3))

        sim.kill(3)
        await run_more_rounds(sim, 2, 0, 1, 2)
        assert counted_peers(sim, 0) == {0, 1, 2}
        await finish_and_check(sim)

    run_virtual(main())


def test_a_secure_run_of_0_10_adopts_groups_and_a_new_range_by_amendment() -> None:
    async def main() -> None:
        sim = await start_members(change_charter(FOUR_WITHOUT_GROUPS, needs="0.10", aggregation={"kappa": 3.0}))
        await sim.until_round(3)
        old_bytes = round_context(sim, 0).run.part_bytes_total
        sim.kill(3)

        proposed = await run_set(sim, SetOptions(masks_in_groups=True))
        await run_sign_file(sim, proposed.fields["file"], member=1)
        assert (await run_sign_file(sim, proposed.fields["file"], member=2)).fields["in_force"]
        await run_more_rounds(sim, 2, 0, 1, 2)

        # A peer that was away replays rounds of both kinds, and then contributes to those of the new one.
        await sim.start(3)
        await run_more_rounds(sim, 4)
        amended_run = round_context(sim, 3).run
        assert amended_run.part_bytes_total == old_bytes / 2
        assert amended_run.charter.aggregation.kappa == 4
        assert counted_peers(sim, 0) == {0, 1, 2, 3}
        await finish_and_check(sim)

    run_virtual(main())


@pytest.mark.parametrize(
    ("round_seconds", "options", "is_advised"),
    [
        pytest.param(20.0, SetOptions(masks_in_groups=True), True, id="groups"),
        pytest.param(20.0, SetOptions(stops_waiting=True), True, id="no waiting"),
        pytest.param(20.0, SetOptions(days=1), False, id="another change"),
        pytest.param(0.0, SetOptions(masks_in_groups=True), False, id="rounds that wait for the steps"),
    ],
)
def test_timed_rounds_get_advice_when_secure_sums_begin_to_refuse_short_updates(
    round_seconds: float, options: SetOptions, is_advised: bool
) -> None:
    async def main() -> None:
        training = {"inner_steps": 9, "round_seconds": round_seconds}
        sim = await start_members(change_charter(FOUR_WITHOUT_GROUPS, training=training))

        text = " ".join((await run_set(sim, options)).lines)

        assert ("takes only updates of at least 5 steps" in text) == is_advised
        assert ("raise --round-seconds" in text) == is_advised
        await sim.finish()

    run_virtual(main())


def test_of_two_proposals_one_is_chosen_and_two_last_signers_enact_it() -> None:
    async def main() -> None:
        sim = await start_members(THREE_MEMBERS)
        await sim.until_round(1)
        name = (await run_set(sim, SetOptions(days=5))).fields["proposal"]
        await run_set(sim, SetOptions(days=9))
        with pytest.raises(UsageError, match="several proposals"):
            await run_sign_open(sim, member=1)

        outcomes = await asyncio.gather(
            run_sign_open(sim, member=1, through=1, name=name), run_sign_open(sim, member=2, through=2, name=name)
        )

        assert any(outcome.fields["in_force"] for outcome in outcomes)
        with pytest.raises(UsageError, match="no open proposal"):
            await run_sign_open(sim, member=1)
        await finish_and_check(sim)

    run_virtual(main())


@LONG
def test_founders_recover_without_a_quorum_and_without_a_file() -> None:
    async def main() -> None:
        sim = await start_members(THREE_FOUNDERS)
        await sim.until_round(1)
        sim.kill(1)
        sim.kill(2)
        await wait_until_all_show(sim, "absent=('m1', 'm2')")

        await run_recover(sim)
        await wait_until_all_show(sim, "a restart after round")
        assert not (await run_sign_open(sim, member=1)).fields["in_force"]
        assert (await run_sign_open(sim, member=2)).fields["in_force"]

        await wait_until_all_show(sim, NO_PROPOSALS)
        await run_more_rounds(sim, 1, 0)
        await finish_and_check(sim)

    run_virtual(main())


@pytest.mark.parametrize("leaving", range(4))
def test_a_member_that_leaves_does_not_report_the_others_as_missing(leaving: int) -> None:
    async def main() -> None:
        sim = await start_members(FOUR_WITH_SECURE_SUMS)
        await sim.until_round(1)
        peer = sim.peers[leaving]
        remaining = set(range(4)) - {leaving}

        async def hand_over_when_membership_ends() -> None:
            await asyncio.wait(peer.engine.background_tasks, return_when=asyncio.FIRST_COMPLETED)
            await peer.engine.hand_over()

        await asyncio.gather(run_leave(sim, member=leaving), hand_over_when_membership_ends())

        assert not peer.events_of(events.QuorumMissing)
        sim.kill(leaving)
        await run_more_rounds(sim, 1, *remaining)

    run_virtual(main())


def test_a_rollback_keeps_an_amendment_whose_signer_has_left() -> None:
    async def main() -> None:
        sim = await start_members(consortium_charter(genesis=4, members=4, elements=ONE_CHUNK))
        await sim.until_round(2)
        await run_set(sim, SetOptions(days=5))
        await run_sign_open(sim, member=1)
        await run_sign_open(sim, member=3)
        await run_leave(sim, member=3)
        sim.kill(3)
        await run_more_rounds(sim, 2, 0, 1, 2)
        ctx = round_context(sim, 0)
        rules = ctx.head.rules

        # A server without records has only the documents.
        assert ctx.replica.rulebook.document_store.newest.in_force == rules.in_force
        assert (await run_rollback(sim, to_round=1, keep_rate=True)).fields["round"] == 1
        await run_more_rounds(sim, 1, 0, 1, 2)
        assert round_context(sim, 0).head.rules.in_force == rules.in_force
        await sim.finish()

    run_virtual(main())


def test_a_member_that_is_no_founder_reads_that_only_founders_sign_a_rollback() -> None:
    async def main() -> None:
        sim = await start_members(replace(THREE_MEMBERS, founders=unanimous_founders(2)))
        await sim.until_round(2)
        await run_rollback(sim, to_round=1, keep_rate=True)

        with pytest.raises(UsageError, match="only the founding members sign a rollback"):
            await run_sign_open(sim, member=2)
        await sim.finish()

    run_virtual(main())


@LONG
def test_members_leave_while_the_others_keep_a_quorum() -> None:
    async def main() -> None:
        sim = await start_members(FOUR_WITH_SECURE_SUMS)
        await sim.until_round(1)
        with pytest.raises(CharterError, match="a member already"):
            await run_invite(sim, "M3")

        # Three members continue without the fourth.
        await run_leave(sim, member=3)
        await run_more_rounds(sim, 2, 0, 1, 2)
        assert counted_peers(sim, 0) == {0, 1, 2}
        errors = [str(task.exception()) for task in sim.peers[3].engine.background_tasks if task.done()]
        assert "m3 has left the run" in errors
        sim.kill(3)

        # Two are too few for a secure sum, but can still commit rounds and invite a third.
        assert "training pauses" in str((await run_leave(sim, member=2)).lines)
        sim.kill(2)
        await run_invite(sim, "m3")
        await wait_until_all_show(sim, "m3 in Germany is invited, and has not come yet")
        await wait_until_all_show(sim, "pauses=True")
        await sim.until_round(sim.committed(0) + 1, 0, 1)

        with pytest.raises(StateError, match="no quorum"):
            await run_leave(sim, member=1)
        await finish_and_check(sim)

    run_virtual(main())


@LONG
def test_a_founder_is_warned_before_it_leaves_and_then_signs_by_file() -> None:
    async def main() -> None:
        sim = await start_members(THREE_FOUNDERS)
        await sim.until_round(1)
        (warning,) = await run_as_member(sim, members.cost_of_leaving, member=2)
        assert "needs 3 founders, and 2 stay. So from now on" in warning
        assert warning in (await run_leave(sim, member=2)).lines
        await run_more_rounds(sim, 2, 0, 1)
        with pytest.raises(CharterError, match="charter restart sign FILE"):
            check_founder(round_context(sim, 0).run, MEMBER_KEYS[2].peer_id)

        # The run loses its quorum, and the recovery needs the signature of the founder that has left.
        sim.kill(2)
        sim.kill(1)
        file = Path((await run_recover(sim)).fields["file"])
        await run_sign_open(sim, member=1)
        await wait_until_all_show(sim, "not signed yet: m2 (has left, and signs by file)")

        (proposed,) = sign._read_proposal_file(file)
        signed_offline = restarts.sign_restart(proposed, sim.charter, MEMBER_KEYS[2])
        assert (await run_as_member(sim, partial(sign.sign_restart, [signed_offline], file))).fields["in_force"]
        await run_more_rounds(sim, 1, 0)
        await finish_and_check(sim)

    run_virtual(main())
