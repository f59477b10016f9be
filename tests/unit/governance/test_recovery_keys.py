"""Founding members and later ones name a recovery key when they enrol, and are sent to it once they lose their key."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from peers.cli.recovery_key import make_recovery_key
from swarm.charter import proposal
from swarm.charter.epochs import Rules, apply_document
from swarm.errors import CharterError
from swarm.governance.board import Board
from swarm.governance.invitations import admission_amendment, reply_to, ticket_of
from swarm.net import wire
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.governance.draft_node import STRANGER, DraftNode


def found(folder: Path, needs: str) -> DraftNode:
    node = DraftNode(folder, needs=needs)
    node.sign(*node.applicants)
    assert node.draft.is_signed
    return node


def test_the_founding_charter_has_the_recovery_key_of_each_member(tmp_path: Path) -> None:
    node = found(tmp_path, "0.11")

    named = [applicant.make_recovery_key() for applicant in node.applicants if applicant.make_recovery_key]
    assert [member.recovery_key for member in node.draft.charter.members] == named


def test_a_draft_that_admits_release_0_10_gets_no_recovery_keys(tmp_path: Path) -> None:
    node = found(tmp_path, "0.10")

    assert "recovery" not in node.charter_path.read_text()
    assert "recovery" not in (tmp_path / "invitations.json").read_text()


def test_a_member_signs_no_draft_with_another_recovery_key(tmp_path: Path) -> None:
    node = DraftNode(tmp_path, needs="0.11")
    node.poll(*node.applicants)
    first, *others = node.draft.charter.members
    swapped = replace(first, recovery_key=STRANGER.peer_id)
    node.forge = lambda charter: change_charter(charter, members=(swapped, *others))

    with pytest.raises(CharterError, match="does not have this machine's keys"):
        node.poll(node.applicants[0])


def test_both_joining_again_and_inviting_again_name_the_command_that_replaces_a_key(tmp_path: Path) -> None:
    node = found(tmp_path, "0.11")

    with pytest.raises(CharterError, match=r"tapestry run rekey \w+ --identity RECOVERY_KEY.*tapestry successor"):
        node.poll(node.make_applicant(1))
    with pytest.raises(CharterError, match=r"m1 is a member already.*tapestry run rekey"):
        admission_amendment(Rules.genesis(node.draft.charter), "m1", "DE", STRANGER.peer_id)


def test_a_later_member_is_admitted_with_its_recovery_key() -> None:
    rules = Rules.genesis(change_charter(legacy_charter(1, members=1), needs="0.11"))
    secret = bytes(16)
    recovery_key = peer_identity(998).peer_id
    board = Board(lambda: (rules, 1), lambda: CREATED_S)
    invited = wire.Invited(rules.run_id, "rome", "DE", ticket_of(secret).peer_id, CREATED_S + 60)
    reply = reply_to(secret, STRANGER, peer_identity(5).peer_id, recovery_key=recovery_key)

    board.merge([wire.seal(MEMBER_KEYS[0], invited), reply])

    (admission,) = board.proposals()
    signed = proposal.add_signature(admission.documents[0], rules, MEMBER_KEYS[0])
    assert apply_document(rules, proposal.encode(signed)).charter.members[-1].recovery_key == recovery_key


def test_a_recovery_key_that_was_put_away_during_enrolment_stays_the_same(tmp_path: Path) -> None:
    file = tmp_path / "paris-recovery.key"
    first = make_recovery_key(tmp_path, file)
    file.unlink()

    assert make_recovery_key(tmp_path, file) == first
    assert not file.exists()
