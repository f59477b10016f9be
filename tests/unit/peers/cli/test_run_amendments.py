"""The amendments that `tapestry run set` and `run finish` make, and what they refuse before connecting to a run.

An *amendment* is a signed document that changes a run's charter. It takes effect in the round whose commit record
carries it. The `Rules` are the charter with all amendments so far. Finishing a run sets `final_rounds`, over which the
learning rate decays.
"""

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from peers.cli.run.enacting import describe_documents
from peers.cli.run.set_ import SetOptions, amend_charter
from peers.training.learning_rate import set_rate
from swarm.chain.run import Run
from swarm.charter import epochs, proposal
from swarm.charter.epochs import Rules
from swarm.charter.manifest import MIN_SHARE, Charter, Mean, NoFloor, QualityVotes, SecureSum
from swarm.charter.revocation import NO_RETRACTIONS, Revocation
from swarm.errors import CharterError
from swarm.governance.invitations import admission_amendment
from swarm.net import wire
from swarm.net.invite import Invite, encode
from swarm.node.discovery.charters import apply_documents
from swarm.storage.memory_store import MemoryStore
from tests.command_line import tapestry
from tests.governing import change_charter, make_amendment
from tests.legacy_charters import legacy_charter, with_timed_rounds
from tests.simulation import MEMBER_KEYS
from tests.unit.peers.cli.invoking import USAGE_ERROR

CHARTER = with_timed_rounds(legacy_charter(1))
FIRST_RULES = Rules.genesis(CHARTER)
FOUNDERS = MEMBER_KEYS[:1]
INVITE = encode(Invite("ab" * 32, (f"/ip4/127.0.0.1/tcp/1/p2p/{FOUNDERS[0].peer_id}",)))


@pytest.mark.parametrize(
    ("limit", "new_rate", "new_limit"),
    [
        pytest.param(10.0, 0.004, 10.0, id="a loose limit stays"),
        pytest.param(0.05, 0.004, 0.1, id="a tight limit doubles with the rate"),
        pytest.param(0.05, 0.001, 0.05, id="no limit falls"),
    ],
)
def test_only_a_tight_limit_on_updates_rises_with_the_rate(limit: float, new_rate: float, new_limit: float) -> None:
    charter = change_charter(CHARTER, reduce={"max_rms": limit}, training={"inner_lr": 0.002})

    amended = amend_charter(charter, SetOptions(inner_lr=new_rate))

    assert amended.reduce.max_rms == new_limit


def consortium(members: int) -> Charter:
    return with_timed_rounds(legacy_charter(members, members=members), kind="majority")


def test_no_faults_only_replaces_the_check_by_inner_products_and_suits_a_committee() -> None:
    checked = change_charter(CHARTER, aggregation=Mean(guarded=True, checked=True))

    amended = amend_charter(checked, SetOptions(faults=0))

    assert amended.aggregation == Mean(guarded=True)
    assert amended.reduce.verified
    assert amended.weights.bounded_claims
    assert amended.quorum == checked.quorum


@pytest.mark.parametrize(
    ("charter", "faults", "cause"),
    [
        (CHARTER, 1, 'this run has "committee": give --faults 0'),
        (consortium(3), 1, "needs 4 votes, and this run has 3"),
        (consortium(6), 2, "add members, or give --faults 1"),
    ],
)
def test_faults_that_the_run_cannot_tolerate_are_refused(charter: Charter, faults: int, cause: str) -> None:
    with pytest.raises(CharterError, match=cause):
        amend_charter(charter, SetOptions(faults=faults))


def secure_consortium(members: int) -> Charter:
    return legacy_charter(members, members=members, aggregation=SecureSum(block_elements=512))


def test_groups_bring_verification_and_need_the_new_release() -> None:
    charter = change_charter(secure_consortium(4), needs="0.10")

    amended = amend_charter(charter, SetOptions(masks_in_groups=True, stops_waiting=True))
    proposed = proposal.next_epoch(Rules.genesis(charter), amended, "groups").amendment.charter

    assert proposed.masks_in_groups
    assert proposed.reduce.verified
    assert not proposed.training.waits
    assert proposed.needs == "0.11"


def test_groups_need_secure_sums() -> None:
    with pytest.raises(CharterError, match="found --secure --adopt"):
        amend_charter(consortium(4), SetOptions(masks_in_groups=True))


@pytest.mark.parametrize("group_size", [0, 3])
def test_no_amendment_shrinks_the_groups(group_size: int) -> None:
    charter = change_charter(amend_charter(secure_consortium(4), SetOptions(masks_in_groups=True)), needs="0.11")
    shrunk = change_charter(charter, aggregation={"group_size": group_size})

    with pytest.raises(CharterError, match="can only raise"):
        proposal.next_epoch(Rules.genesis(charter), shrunk, "smaller groups")


def test_counting_members_needs_groups_and_the_new_release_and_cannot_be_undone() -> None:
    charter = change_charter(secure_consortium(4), needs="0.11")
    with pytest.raises(CharterError, match="add --mask-in-groups"):
        amend_charter(charter, SetOptions(counts_members=True))

    amended = amend_charter(charter, SetOptions(masks_in_groups=True, counts_members=True))
    proposed = proposal.next_epoch(Rules.genesis(charter), amended, "count members").amendment.charter

    assert (proposed.peers_per_member, proposed.needs) == (8, "0.12")
    undone = change_charter(proposed, aggregation={"peers_per_member": 0})
    with pytest.raises(CharterError, match="back to 0"):
        proposal.next_epoch(Rules.genesis(proposed), undone, "count peers")


def test_wide_ranges_need_secure_sums_and_the_new_release() -> None:
    with pytest.raises(CharterError, match="this run has none"):
        amend_charter(consortium(4), SetOptions(widens_ranges=True))
    charter = change_charter(secure_consortium(4), needs="0.11")

    amended = amend_charter(charter, SetOptions(widens_ranges=True))
    proposed = proposal.next_epoch(Rules.genesis(charter), amended, "wide ranges").amendment.charter

    assert proposed.aggregation.floor_steps == charter.training.inner_steps
    assert proposed.needs == "0.12"


def test_votes_are_turned_on_and_off_and_keep_their_settings() -> None:
    strict = change_charter(consortium(4), quality=QualityVotes(silence="reject"))

    assert amend_charter(consortium(4), SetOptions(votes=True)).quality == QualityVotes()
    assert amend_charter(strict, SetOptions(votes=True)) == strict
    assert amend_charter(strict, SetOptions(votes=False)).quality == NoFloor()


def test_a_plan_for_the_tokens_of_a_round_needs_the_limits_that_faults_turns_on() -> None:
    with pytest.raises(CharterError, match="Add --faults"):
        amend_charter(CHARTER, SetOptions(round_tokens=1000))

    assert amend_charter(CHARTER, SetOptions(round_tokens=1000, faults=0)).weights.round_tokens == 1000


def test_a_member_that_has_left_is_no_fourth_vote_but_volunteers_are() -> None:
    revoked = NO_RETRACTIONS.plus(Revocation(run_id=FIRST_RULES.run_id, key=MEMBER_KEYS[3].peer_id, reason="left"))

    with pytest.raises(CharterError, match="this run has 3"):
        amend_charter(consortium(4), SetOptions(faults=1), revoked)
    assert amend_charter(consortium(4), SetOptions(faults=1, closed=False), revoked).quorum.faults == 1


@pytest.mark.parametrize(
    ("charter", "is_suggested"),
    [
        pytest.param(consortium(2), False, id="a third member"),
        pytest.param(consortium(3), True, id="a fourth member"),
        pytest.param(consortium(4), False, id="a fifth member"),
        pytest.param(legacy_charter(3, members=3), False, id="a run that cannot require a newer release"),
    ],
)
def test_those_who_admit_a_fourth_member_are_told_of_faults(charter: Charter, is_suggested: bool) -> None:
    rules = Rules.genesis(charter)
    admission = admission_amendment(rules, "rome", "DE", MEMBER_KEYS[9].peer_id)

    lines = describe_documents([admission], rules).lines

    assert any("--faults 1" in line for line in lines) == is_suggested


@pytest.mark.parametrize(
    ("wanted", "is_warned"),
    [
        pytest.param(SetOptions(closed=False), True, id="open"),
        pytest.param(SetOptions(is_public=True), False, id="public"),
    ],
)
def test_those_who_let_volunteers_vote_are_told_that_a_member_could_fork(wanted: SetOptions, is_warned: bool) -> None:
    rules = Rules.genesis(amend_charter(consortium(4), SetOptions(faults=1)))
    amendment = proposal.next_epoch(rules, amend_charter(rules.charter, wanted), "more help")

    text = " ".join(describe_documents([amendment], rules).lines)

    assert ("also votes as a volunteer can stop the run, or fork" in text) == is_warned
    assert ("run set --public" in text) == is_warned


def learning_rate_in(round_number: int, rules: Rules) -> float:
    """Return the rate that a trainer gives its optimizer in a round."""
    optimizer: Any = SimpleNamespace(
        param_groups=[{}],
        inner_lr=rules.charter.training.inner_lr,
        lr_decay=rules.lr_decay,
        round=round_number,
        tokens_of_run=10**6,
    )
    set_rate(optimizer, CHARTER.training)
    return optimizer.param_groups[0]["lr"]


def test_learning_rate_decays_from_the_finish_record_to_the_last_round() -> None:
    finish = make_amendment(FIRST_RULES, FOUNDERS, run={"final_rounds": 5}, training={"inner_lr": 0.01})

    rules = epochs.apply_record_documents(FIRST_RULES, [finish], round_number=20)

    assert rules.last_round == 24
    assert learning_rate_in(20, rules) == pytest.approx(0.01)
    assert learning_rate_in(22, rules) == pytest.approx(0.005)
    assert learning_rate_in(24, rules) == pytest.approx(0.01 * MIN_SHARE)


def test_only_the_record_that_carries_the_finish_sets_the_last_round() -> None:
    finish = make_amendment(FIRST_RULES, FOUNDERS, run={"final_rounds": 5})
    rules = epochs.apply_record_documents(FIRST_RULES, [finish], round_number=20)
    other_change = make_amendment(rules, FOUNDERS, lr_decay={"tokens": 10**9})

    amended_again = epochs.apply_record_documents(rules, [other_change], round_number=22)
    not_in_a_record_yet = replace(rules, finish_from=0)

    assert amended_again.last_round == 24
    assert not_in_a_record_yet.last_round == 0


def test_cancelling_and_reissuing_a_finish_starts_a_new_decay() -> None:
    slow_finish = make_amendment(FIRST_RULES, FOUNDERS, run={"final_rounds": 500})
    rules = epochs.apply_record_documents(FIRST_RULES, [slow_finish], round_number=8)
    cancellation = make_amendment(rules, FOUNDERS, run={"final_rounds": 0})
    quick_finish = make_amendment(epochs.apply_document(rules, cancellation), FOUNDERS, run={"final_rounds": 5})

    rules = epochs.apply_record_documents(rules, [cancellation, quick_finish], round_number=13)

    assert rules.last_round == 17  # the five rounds from 13 on


def test_a_peer_that_left_with_the_losing_amendment_starts_under_the_winner() -> None:
    # Two amendments compete. The run has adopted the one with the higher digest, and has built on it since.
    rivals = [make_amendment(FIRST_RULES, FOUNDERS, training={"inner_lr": rate}) for rate in (0.1, 0.2)]
    loser, winner = sorted(rivals, key=epochs.digest_of)
    new_expiry = CHARTER.run.expires + 1
    extension = make_amendment(epochs.apply_document(FIRST_RULES, winner), FOUNDERS, run={"expires": new_expiry})
    store = MemoryStore()
    asyncio.run(store.save_document("loser", loser))

    run = asyncio.run(apply_documents(Run(CHARTER), [wire.DocumentsAre((winner, extension))], store))

    assert run.charter.run.expires == new_expiry
    assert loser not in store.load_documents()


@pytest.mark.parametrize(
    ("command", "options", "cause"),
    [
        ("set", "", "say what to change"),
        ("set", "--public --closed", "only one of"),
        ("set", "--inner-lr nan", "--inner-lr"),
        ("set", "--inner-lr 0", "above 0"),
        ("set", "--faults -1", "--faults"),
        ("set", "--tokens many", "no count"),
        ("set", "--corpus nowhere", "nowhere"),
        ("set", "--corpus one --corpus two", "give one --corpus"),
        ("set", "--inner-lr 0,0001", "with a point"),
        ("rollback", "--round 4,210", "digits alone"),
        ("finish", "--now --rounds 3", "only one of"),
        ("sign", "nowhere", "does not exist"),
    ],
)
def test_bad_options_are_refused_before_connecting(command: str, options: str, cause: str, tmp_path: Path) -> None:
    refusal = tapestry("run", command, "INVITE", "--identity", tmp_path / "key", *options.split(), code=USAGE_ERROR)

    assert cause in refusal


def test_a_run_changes_between_public_closed_and_open() -> None:
    public = amend_charter(CHARTER, SetOptions(is_public=True))
    closed = amend_charter(public, SetOptions(closed=True))

    assert public.is_public
    assert amend_charter(public, SetOptions(days=1)).is_public
    assert not closed.admits_volunteers
    assert amend_charter(closed, SetOptions(is_public=True)) == public
    assert amend_charter(public, SetOptions(closed=False)).volunteers_may_vote


def test_a_missing_key_is_refused_with_the_usual_name_of_the_founders(tmp_path: Path) -> None:
    pasted_line = ("tapestry", "join", INVITE)

    refusal = tapestry("run", "finish", *pasted_line, "--identity", tmp_path / "key", code=USAGE_ERROR)

    assert "RUN-founder.key" in refusal


def test_a_charter_in_place_of_a_key_or_a_proposal_is_refused_with_the_remedy(tmp_path: Path) -> None:
    charter = tmp_path / "charter.toml"
    charter.write_text("[run]")

    as_key = tapestry("run", "finish", INVITE, "--identity", charter, code=1)
    as_proposal = tapestry("run", "sign", INVITE, charter, "--identity", charter, code=1)

    assert "give the key file" in as_key
    assert f"{charter}: " in as_proposal
    assert "attachment" in as_proposal


def test_spaces_around_the_lines_of_a_proposal_do_not_matter() -> None:
    line = make_amendment(FIRST_RULES, FOUNDERS, training={"inner_lr": 0.01})

    assert proposal.decode(b" \n  " + line.rstrip() + b" \n\t\n") == proposal.decode(line)
