"""The *board*, on which a node keeps members' signed statements about changes to a run.

A member can propose a document (an amendment of the charter, or a restart), endorse a proposal with its signature, or
invite a new member. The run here has the members m0, m1 and m2, and a change needs the signatures of all three.
"""

from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from swarm.chain.restarts import ballot_term
from swarm.chain.run import Run
from swarm.charter import epochs, proposal
from swarm.charter.amendment import SignedAmendment
from swarm.charter.epochs import Rules
from swarm.charter.key_change import KeyHistory
from swarm.charter.manifest import Founders
from swarm.charter.proposal import new_key_change
from swarm.charter.restart import Restart, SignedRestart
from swarm.errors import CharterError
from swarm.governance.awaited import NOTHING_AWAITED, with_open_matters
from swarm.governance.board import Board
from swarm.governance.invitations import DECLINED, UNKNOWN, USED, VALID_S, reply_to, ticket_of
from swarm.governance.statements import MAX_OPEN_PER_MEMBER, id_of
from swarm.governance.wording import describe_invitations, describe_proposal
from swarm.identity.key import Identity
from swarm.net import wire
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity

RULES = Rules.genesis(legacy_charter(3, members=3))
M0, M1, M2, STRANGER, OTHER_STRANGER = MEMBER_KEYS[:5]
DAY_S = 86_400
INVITATION_SECRET = bytes(16)
INVITATION_OF_ROME = wire.Invited(
    RULES.run_id, name="rome", country="IT", ticket=ticket_of(INVITATION_SECRET).peer_id, expires=CREATED_S + VALID_S
)


def make_extension(*, days: int) -> SignedAmendment:
    """Return an amendment without signatures that lets the run last longer."""
    run = RULES.charter.run
    extended_charter = replace(RULES.charter, run=replace(run, expires=run.expires + days * DAY_S))
    return proposal.next_epoch(RULES, extended_charter, reason="harmless")


EXTENSION = make_extension(days=1)
ENCODED_EXTENSION = proposal.encode(proposal.add_signature(EXTENSION, RULES, M0))
FALSE_ENDORSEMENT = wire.Endorsed(proposal=id_of([EXTENSION]), signatures=("0" * 128,))


def open_board(path: Path | None = None, *, rules: Rules = RULES, now_s: float = CREATED_S) -> Board:
    term = 1
    return Board(rules_and_term=lambda: (rules, term), wall_clock=lambda: now_s, path=path)


def sign_and_post(board: Board, document: proposal.Document, member: Identity) -> None:
    signed_document = proposal.add_signature(document, RULES, member)
    board.merge([board.statement_for([signed_document], member)])


def count_missing_signatures(board: Board, document: proposal.Document) -> int:
    return proposal.count_missing_signatures(board.with_signatures([document]), RULES)


def reply_to_invitation(board: Board, key: Identity, *, declines: bool = False) -> wire.Frame:
    """Reply to Rome's invitation with `key` as the new member's key, and return the board's answer."""
    reply = reply_to(INVITATION_SECRET, key, peer_identity(9).peer_id, declines=declines)
    return board.answer_invitee(wire.AnswerInvitation(reply, known="", signature=""))


def test_proposal_survives_a_restart_until_it_expires_or_is_outdated(tmp_path: Path) -> None:
    path = tmp_path / "proposals"
    board = open_board(path)
    for member in (M0, M1, M2):
        sign_and_post(board, EXTENSION, member)
    sign_and_post(board, make_extension(days=2), M0)
    amended_rules = epochs.apply_document(RULES, proposal.encode(*board.with_signatures([EXTENSION])))

    assert [len(entry.signers) for entry in open_board(path).proposals()] == [3, 1]
    assert not open_board(path, rules=amended_rules).proposals()
    assert not open_board(path, now_s=CREATED_S + VALID_S).proposals()


def test_description_names_the_change_and_the_missing_signers_but_not_the_authors_reason() -> None:
    board = open_board()
    sign_and_post(board, make_extension(days=2), M0)

    (entry,) = board.proposals()
    description = describe_proposal(entry, RULES)

    assert "the date on which the run expires changes from" in description
    assert "1 of 3 signatures; not signed yet: m1, m2" in description
    assert "harmless" not in description


def test_description_of_a_rollback_says_how_much_training_is_lost() -> None:
    board = open_board()
    voter = OTHER_STRANGER.peer_id
    rollback = Restart(run_id=RULES.run_id, term=1, round=0, record="", peers=(voter,), members=("m1",), undoes=7)
    sign_and_post(board, SignedRestart(restart=rollback), M0)

    (entry,) = board.proposals()
    description = describe_proposal(entry, RULES)

    assert "goes back to round 0, and the training of at least 7 later rounds is given up" in description
    assert f"round 1 is decided by …{voter[-8:]} of m1, and later rounds by all peers as usual" in description


def test_a_signature_from_a_file_joins_the_others_and_a_false_one_does_not() -> None:
    board = open_board()
    sign_and_post(board, EXTENSION, M0)

    board.merge([wire.seal(M2, FALSE_ENDORSEMENT), wire.seal(STRANGER, FALSE_ENDORSEMENT)])
    assert count_missing_signatures(board, EXTENSION) == 2

    # m1 has signed a file offline, which m0 posts.
    signed_by_m1 = proposal.add_signature(EXTENSION, RULES, M1)
    sign_and_post(board, signed_by_m1, M0)
    assert count_missing_signatures(board, EXTENSION) == 1


@pytest.mark.parametrize(
    ("author", "statement"),
    [
        pytest.param(STRANGER, wire.Proposed(ENCODED_EXTENSION, expires=CREATED_S + 1), id="stranger's proposal"),
        pytest.param(STRANGER, INVITATION_OF_ROME, id="stranger's invitation"),
        pytest.param(M0, wire.Proposed(ENCODED_EXTENSION, expires=CREATED_S + 2 * VALID_S), id="expires too late"),
        pytest.param(M0, replace(INVITATION_OF_ROME, run_id=""), id="invitation to another run"),
    ],
)
def test_invalid_statement_is_ignored(author: Identity, statement: wire.Frame) -> None:
    board = open_board()

    board.merge([wire.seal(author, statement)])

    assert not board.proposals()
    assert not board.invitations()


def test_each_member_has_its_own_limit_of_open_proposals() -> None:
    board = open_board()

    for number in range(MAX_OPEN_PER_MEMBER + 2):
        sign_and_post(board, make_extension(days=number + 1), M0)
    sign_and_post(board, make_extension(days=99), M1)

    assert len(board.proposals()) == MAX_OPEN_PER_MEMBER + 1


def test_an_invitation_becomes_a_proposal_for_the_first_key_that_accepts() -> None:
    rome = STRANGER
    board = open_board()
    assert reply_to_invitation(board, rome) == UNKNOWN

    board.merge([wire.seal(M0, INVITATION_OF_ROME)])
    assert reply_to_invitation(board, rome) != USED
    assert reply_to_invitation(board, OTHER_STRANGER) == USED

    # Rome's admission is now a proposal, and Rome sees who has signed it.
    (admission,) = board.proposals()[0].documents
    sign_and_post(board, admission, M1)
    assert reply_to_invitation(board, rome) == wire.Signing((("m0", "here"), ("m1", "signed"), ("m2", "here")))
    (entry,) = board.proposals()
    assert "new region it of IT (Italy); new member rome with key fingerprint" in describe_proposal(entry, RULES)

    # Declining is final.
    assert reply_to_invitation(board, rome, declines=True) == DECLINED
    assert reply_to_invitation(board, rome) == DECLINED
    assert describe_invitations(board) == ["rome in Italy is invited, and has declined"]


def test_board_shows_a_delayed_start_and_hides_an_outdated_recovery() -> None:
    board = open_board()
    delayed_amendment = replace(EXTENSION.amendment, from_round=10**9)
    restart_from_round_0 = Restart(run_id=RULES.run_id, term=1, round=0, record="", peers=(OTHER_STRANGER.peer_id,))
    sign_and_post(board, SignedAmendment(amendment=delayed_amendment), M0)
    sign_and_post(board, SignedRestart(restart=restart_from_round_0), M0)
    assert len(board.proposals(head=0)) == 2

    # Once the run has committed another round, it no longer needs the restart.
    (entry,) = board.proposals(head=1)

    assert "only from round 1,000,000,000" in describe_proposal(entry, RULES)


def members_asked_to_sign(board: Board) -> list[str | None]:
    """Return the members whose peers ask for a signature, with None for a server."""
    names = (None, "m0", "m1", "m2")
    return [name for name in names if with_open_matters(NOTHING_AWAITED, board, 0, name).needs_signature]


def test_only_members_whose_signature_is_missing_are_asked_for_it() -> None:
    board = open_board()
    sign_and_post(board, EXTENSION, M0)
    assert members_asked_to_sign(board) == [None, "m1", "m2"]

    for member in (M1, M2):
        sign_and_post(board, EXTENSION, member)
    assert members_asked_to_sign(board) == []


def test_a_rollback_waits_only_for_founders_and_is_over_once_a_key_change_names_its_term() -> None:
    founders = Founders(keys=(M0.peer_id, M1.peer_id), threshold=2)
    rules = Rules.genesis(replace(RULES.charter, needs="0.11", founders=founders))
    board = Board(lambda: (rules, 1), lambda: CREATED_S)
    restart = Restart(run_id=rules.run_id, term=1, round=0, record="", peers=(STRANGER.peer_id,), undoes=5)
    board.merge([board.statement_for([proposal.add_signature(SignedRestart(restart=restart), rules, M0)], M0)])
    assert members_asked_to_sign(board) == [None, "m1"]

    term = ballot_term(Run(rules.charter), restart)
    history = KeyHistory(rules.charter.members[1])
    change = new_key_change(rules, history, M1, key=OTHER_STRANGER, term=term)
    rules = epochs.apply_document(rules, epochs.encode(change))

    assert not board.proposals(head=0)


def test_amendment_that_needs_an_invalid_release_is_refused() -> None:
    amendment = replace(EXTENSION.amendment, charter=replace(RULES.charter, needs="x"))

    with pytest.raises(CharterError, match="must be a release"):
        epochs.apply_document(RULES, proposal.encode(SignedAmendment(amendment=amendment)))


@given(
    statement_index=st.integers(0, 3),
    field_index=st.integers(0, 5),
    value=st.text() | st.binary() | st.integers(-(2**63), 2**63 - 1),
)
def test_no_statement_of_a_member_breaks_the_board(statement_index: int, field_index: int, value: object) -> None:
    """m0 posts a statement of each type, one of them with an arbitrary value in one field."""
    statements = [
        wire.Proposed(ENCODED_EXTENSION, expires=CREATED_S + 1),
        FALSE_ENDORSEMENT,
        INVITATION_OF_ROME,
        wire.unseal(reply_to(INVITATION_SECRET, M0, OTHER_STRANGER.peer_id), wire.Reply),
    ]
    fields = msgspec.structs.fields(statements[statement_index])
    field_name = fields[field_index % len(fields)].name
    statements[statement_index] = replace(statements[statement_index], **{field_name: value})
    board = open_board()
    sign_and_post(board, make_extension(days=2), M1)

    board.merge([wire.seal(M0, statement) for statement in statements])

    # Everything can still be described, and m1's proposal is still there.
    lines = describe_invitations(board) + [describe_proposal(entry, RULES) for entry in board.proposals()]
    assert any("not signed yet: m0, m2" in line for line in lines)
