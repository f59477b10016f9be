"""The board on which a node keeps members' proposals, signatures and invitations."""

from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from swarm.charter import epochs, proposal
from swarm.charter.amendment import SignedAmendment
from swarm.charter.epochs import Rules
from swarm.charter.restart import Restart, SignedRestart
from swarm.errors import CharterError
from swarm.governance.board import Board
from swarm.governance.invitations import DECLINED, UNKNOWN, USED, VALID_S, reply_to, ticket_of
from swarm.governance.statements import MAX_OPEN_PER_MEMBER, id_of
from swarm.governance.wording import describe_invitations, describe_proposal
from swarm.net import wire
from tests.simulation import CREATED_S, MEMBER_KEYS, make_charter, peer_identity

RULES = Rules.genesis(make_charter(3, members=3))
FIRST, SECOND, THIRD, STRANGER, OTHER = MEMBER_KEYS[:5]
SECRET = bytes(16)
INVITED = wire.Invited(RULES.run_id, "rome", "IT", ticket_of(SECRET).peer_id, CREATED_S + VALID_S)


def board_at(rules: Rules = RULES, now_s: float = CREATED_S, path: Path | None = None) -> Board:
    return Board(lambda: (rules, 1), lambda: now_s, path)


def change(days: int = 1) -> SignedAmendment:
    charter = RULES.charter
    longer = replace(charter, run=replace(charter.run, expires=charter.run.expires + days * 86_400))
    return proposal.next_epoch(RULES, longer, "harmless")


def post(board: Board, document: proposal.Document, member: int) -> None:
    key = MEMBER_KEYS[member]
    board.merge([board.statement_for([proposal.add_signature(document, RULES, key)], key)])


def test_proposal_survives_a_restart_until_it_expires_or_is_outdated(tmp_path: Path) -> None:
    board = board_at(path=(path := tmp_path / "proposals"))
    for member in range(3):
        post(board, change(), member)
    post(board, change(2), 0)
    assert [len(each.signers) for each in board_at(path=path).proposals()] == [3, 1]
    line = describe_proposal(board.proposals()[1], RULES)
    assert "run.expires" in line
    assert "harmless" not in line
    assert "1 of 3 signatures; not signed yet: m1, m2" in line
    amended = epochs.apply_document(RULES, proposal.encode(*board.with_signatures([change()])))
    assert not board_at(amended, path=path).proposals()
    assert not board_at(now_s=CREATED_S + VALID_S, path=path).proposals()


def test_a_signature_from_a_file_joins_the_others_and_a_false_one_does_not() -> None:
    board = board_at()
    post(board, change(), 0)
    board.merge([wire.seal(key, wire.Endorsed(id_of([change()]), ("0" * 128,))) for key in (THIRD, STRANGER)])
    assert proposal.count_missing_signatures(board.with_signatures([change()]), RULES) == 2
    post(board, proposal.add_signature(change(), RULES, SECOND), 0)
    assert proposal.count_missing_signatures(board.with_signatures([change()]), RULES) == 1


def test_members_have_a_limit_of_open_proposals_and_strangers_can_post_none() -> None:
    board = board_at()
    data = proposal.encode(proposal.add_signature(change(), RULES, FIRST))
    board.merge([wire.seal(STRANGER, wire.Proposed(data, CREATED_S + 1)), wire.seal(STRANGER, INVITED)])
    board.merge(
        [wire.seal(FIRST, wire.Proposed(data, CREATED_S + 2 * VALID_S)), wire.seal(FIRST, replace(INVITED, run_id=""))]
    )
    assert not board.proposals()
    assert not board.invitations()
    for days in range(1, MAX_OPEN_PER_MEMBER + 3):
        post(board, change(days), 0)
    post(board, change(99), 1)
    assert len(board.proposals()) == MAX_OPEN_PER_MEMBER + 1


def test_an_invitation_becomes_a_proposal_for_the_first_key_that_accepts() -> None:
    def answer(member: int, *, declines: bool = False) -> wire.Frame:
        reply = reply_to(SECRET, MEMBER_KEYS[member], peer_identity(9).peer_id, declines=declines)
        return board.answer_invitee(wire.AnswerInvitation(reply, "", ""))

    board = board_at()
    assert answer(3) == UNKNOWN
    board.merge([wire.seal(FIRST, INVITED)])
    assert answer(3) != USED == answer(4)
    post(board, *board.proposals()[0].documents, 1)
    assert answer(3) == wire.Signing((("m0", "here"), ("m1", "signed"), ("m2", "here")))
    assert "new region it of IT, new member rome with key fingerprint" in describe_proposal(*board.proposals(), RULES)
    assert answer(3, declines=True) == answer(3) == DECLINED
    assert describe_invitations(board) == ["rome in IT is invited, and has declined"]


def test_board_shows_a_delayed_start_and_hides_an_outdated_recovery() -> None:
    board = board_at()
    post(board, SignedAmendment(amendment=replace(change().amendment, from_round=10**9)), 0)
    post(
        board,
        SignedRestart(restart=Restart(run_id=RULES.run_id, term=1, round=0, record="", peers=(OTHER.peer_id,))),
        0,
    )
    assert len(board.proposals(head=0)) == 2
    assert "only from round 1,000,000,000" in describe_proposal(*board.proposals(head=1), RULES)


def test_amendment_that_needs_an_invalid_release_is_refused() -> None:
    odd = SignedAmendment(amendment=replace(change().amendment, charter=replace(RULES.charter, needs="x")))
    with pytest.raises(CharterError, match="must be a release"):
        epochs.apply_document(RULES, proposal.encode(odd))


@given(st.integers(0, 3), st.integers(0, 5), st.text() | st.binary() | st.integers(-(2**63), 2**63 - 1))
def test_no_statement_of_a_member_breaks_the_board(which: int, field: int, value: object) -> None:
    statements = [
        wire.Proposed(proposal.encode(proposal.add_signature(change(), RULES, FIRST)), CREATED_S + 1),
        wire.Endorsed(id_of([change()]), ("0" * 128,)),
        INVITED,
        wire.unseal(reply_to(SECRET, FIRST, OTHER.peer_id), wire.Reply),
    ]
    fields = msgspec.structs.fields(statements[which])
    statements[which] = replace(statements[which], **{fields[field % len(fields)].name: value})
    board = board_at()
    post(board, change(2), 1)
    board.merge([wire.seal(FIRST, each) for each in statements])
    lines = [*describe_invitations(board), *(describe_proposal(each, RULES) for each in board.proposals())]
    assert any("not signed yet: m0, m2" in line for line in lines)
