"""Tests `tapestry run expel`: what the signers read, second attempts, and key changes while they sign."""

import asyncio
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from peers.cli.run import sign
from peers.cli.run.ban import ban_peers
from peers.cli.run.enacting import open_steering
from peers.cli.run.expel import expel_member
from peers.cli.run.finish import finish_run
from peers.cli.run.members import cost_of_leaving
from peers.cli.run.visit import Outcome, Visit, fetch_board
from swarm.charter.epochs import Rules
from swarm.charter.revocation import LEAVES, NO_REASON
from swarm.errors import StateError, UsageError
from swarm.governance.expulsion import describe_consequences, find_member
from swarm.governance.wording import describe_proposal
from swarm.node import proposals
from tests.charters import founded_charter
from tests.simulated.consortium import Consortium, Decisions, start_consortium
from tests.simulated.swarm_helpers import id_of, in_virtual_time, round_context
from tests.unit.peers.cli.invoking import expect_usage_error

pytestmark = pytest.mark.usefixtures("simulated_date", "in_temporary_folder")


async def start_with_boards(members: int) -> Consortium:
    run = await start_consortium(members)
    for peer in run.peers.values():
        proposals.open_board(peer.engine, None)
    return run


async def expel(run: Consortium, signer: int, name: str, reason: str = NO_REASON) -> Outcome:
    return await run.command(signer, partial(expel_member, name, reason))


async def open_proposals(run: Consortium) -> list[str]:
    async def describe(visit: Visit) -> list[str]:
        board = await fetch_board(visit, run.rules)
        return [describe_proposal(entry, run.rules) for entry in board.proposals()]

    return await run.command(0, describe)


@in_virtual_time
async def test_member_is_expelled_with_the_last_signature_although_it_replaces_its_key() -> None:
    run = await start_with_boards(4)
    with pytest.raises(UsageError, match="to leave the run, type `tapestry run leave`"):
        await expel(run, 0, "a")

    first = await expel(run, 0, "D", "it lies")
    assert first.lines[0] == 'expel d, and shut out all its peers (reason: "it lies")'
    assert (first.fields["in_force"], first.fields["missing_signatures"]) == (False, 2)
    assert f"tapestry run sign --proposal {first.fields['proposal']}" in first.lines
    assert "d is expelled" not in first.lines

    # A repetition adds no signature, and another reason makes another proposal.
    again = await expel(run, 0, "d")
    assert (again.fields["proposal"], again.fields["missing_signatures"]) == (first.fields["proposal"], 2)
    rival = await expel(run, 2, "d", "it is slow")
    assert rival.lines[-1].startswith(f"proposal {first.fields['proposal']} also expels d")

    await run.rekey(3)
    assert (await expel(run, 1, "d", "it lies")).fields["missing_signatures"] == 1
    assert "d" in Decisions.of(run.rules).member_keys
    documents, preview = await run.command(2, partial(sign.find_open_proposal, ""))
    assert any(line.startswith("warning: the run will tolerate fewer faults") for line in preview.lines)
    last = await run.command(2, partial(sign.sign_documents, documents, None))
    await run.train()

    assert last.fields["in_force"]
    assert last.lines[-1] == "d is expelled"
    assert list(Decisions.of(run.rules).member_keys) == ["a", "b", "c"]
    assert await open_proposals(run) == []
    assert (await expel(run, 1, "d")).lines == ["d is expelled already"]
    file = Path(str(rival.fields["file"]))
    late = await run.command(1, partial(sign.sign_documents, sign._read_proposal_file(file), file))
    assert late.lines[-1] == "this is in force already, so there is nothing to sign"


@in_virtual_time
async def test_member_that_has_left_is_expelled_for_good_after_the_proposer_replaces_its_key() -> None:
    run = await start_with_boards(4)
    await run.leave(3)
    await run.train()

    first = await expel(run, 0, "d")
    assert "d has left already, so this only keeps its recovery key from bringing it back" in first.lines
    await expel(run, 1, "d")
    await run.rekey(0)
    # The old key's signature no longer counts.
    assert not (await expel(run, 2, "d")).fields["in_force"]
    outcomes = [await expel(run, signer, "d") for signer in (0, 1)]

    assert outcomes[-1].fields["in_force"]
    assert run.rules.revoked.has_expelled(run.rules.revoked.history_of(run.rules.charter.members[3]))


async def finish_and_stay(run: Consortium, staying: range) -> None:
    """Finish the run, after which only these peers stay online."""
    await run.agree(partial(finish_run, 1), [0, 1, 2])
    await asyncio.gather(*(peer.task for peer in run.peers.values()))
    for number, peer in run.peers.items():
        if number in staying:
            peer.task = asyncio.create_task(peer.engine.wait_for_restart())
        else:
            run.kill(number)
    await asyncio.sleep(10.0)


@in_virtual_time
async def test_finished_run_records_an_expulsion_and_keeps_its_model() -> None:
    run = await start_with_boards(4)
    await finish_and_stay(run, range(4))
    final_model = round_context(run, 0).head.state_digest
    last_round = round_context(run, 0).head.round

    outcome = await run.expel(3, [0, 1, 2])
    run.end_excluded_peers()

    assert outcome.lines[-1] == "d is expelled"
    assert list(Decisions.of(run.rules).member_keys) == ["a", "b", "c"]
    assert round_context(run, 0).head.state_digest == final_model
    with pytest.raises(StateError, match=f"finished with round {last_round}\\b"):
        await run.command(0, open_steering)


@in_virtual_time
async def test_last_peer_of_a_finished_run_refuses_those_who_are_banned_or_expelled() -> None:
    run = await start_with_boards(4)
    await finish_and_stay(run, range(1))

    banned = await run.command(1, partial(ban_peers, [id_of(1)], "stolen"))
    expelled = await run.expel(3, [0, 1, 2])

    for outcome in (banned, expelled):
        assert "too few of its voters are online" in outcome.lines[-1]
        assert not outcome.fields["in_force"]
    revoked = round_context(run, 0).replica.rulebook.upcoming.rules.revoked
    _, of_b, _, of_d = map(revoked.history_of, run.charter.members)
    assert revoked.has_banned(of_b, id_of(1))
    assert revoked.has_expelled(of_d)
    assert "recover" not in (await expel(run, 0, "d")).lines[-1]


@in_virtual_time
async def test_members_leave_a_finished_run_even_if_no_quorum_remains() -> None:
    run = await start_with_boards(4)
    await finish_and_stay(run, range(1))

    assert "tolerate fewer faults" in str(await run.command(3, cost_of_leaving))
    for member in (3, 2):
        await run.leave(member)

    upcoming = round_context(run, 0).replica.rulebook.upcoming.rules
    assert list(Decisions.of(upcoming).member_keys) == ["a", "b"]


def test_mistyped_name_gets_a_suggestion_or_the_list_of_members() -> None:
    charter = founded_charter("plain", countries=("DE",) * 3)
    names = ("Oslo", "Nairobi", "Recife")
    members = tuple(replace(member, name=name) for member, name in zip(charter.members, names, strict=True))
    rules = Rules.genesis(replace(charter, members=members))

    assert find_member(rules, "RECIFE") == members[2]
    with pytest.raises(UsageError, match="did you mean 'Recife'"):
        find_member(rules, "recif")
    with pytest.raises(UsageError, match="give one of Oslo, Nairobi"):
        find_member(rules, "")


def test_signers_of_a_secure_run_of_three_are_warned() -> None:
    rules = Rules.genesis(founded_charter("secure", countries=("DE",) * 3))

    text = "\n".join(describe_consequences(rules.charter.members[2], rules))

    assert "it takes 3 signatures, so c itself must sign" in text
    assert "found --adopt" in text
    assert "successor" not in text
    assert "training will pause" in text
    assert "needs 3 founders, and only 2 will be members" in text


def test_signers_of_a_plain_run_of_three_are_pointed_to_a_successor() -> None:
    rules = Rules.genesis(founded_charter("plain", countries=("DE",) * 3))

    text = "\n".join(describe_consequences(rules.charter.members[2], rules))

    assert "tapestry successor" in text


def test_reason_of_a_departure_is_refused() -> None:
    assert "reserved" in expect_usage_error("run", "expel", "d", "--reason", LEAVES)
