"""Invitations, proposals to amend a charter, and members' names, as people edit, paste and type them."""

from pathlib import Path

import pytest

from peers.cli.arguments import parse_member_country
from peers.cli.enrolment import _parse_fingerprint
from peers.cli.run.enacting import describe_documents
from swarm.charter import proposal
from swarm.charter.epochs import Rules
from swarm.errors import CharterError, UsageError
from swarm.governance.invitations import admission_amendment
from swarm.net import invite
from tests.legacy_charters import legacy_charter
from tests.simulation import MEMBER_KEYS
from tests.unit.governance.draft_node import ANY_INVITE, STRANGER, DraftNode

RULES = Rules.genesis(legacy_charter(3, members=3))
ADMIT_BERN = admission_amendment(RULES, "bern", "CH", STRANGER.peer_id)
PROPOSAL_FILE = proposal.encode(proposal.add_signature(ADMIT_BERN, RULES, MEMBER_KEYS[0]))


def describe_to_a_signer(proposal_file: bytes) -> list[str]:
    return list(describe_documents(proposal.decode(proposal_file), RULES).lines)


def test_invitation_file_that_an_editor_has_saved_as_utf_16_is_read(tmp_path: Path) -> None:
    node = DraftNode(tmp_path)
    original_invitees = node.draft.invitees
    invitation_file = tmp_path / "invitations.json"

    invitation_file.write_text(invitation_file.read_text(), encoding="utf-16")
    node.restart()

    assert node.draft.invitees == original_invitees


def test_invitation_file_with_an_unknown_country_is_refused(tmp_path: Path) -> None:
    node = DraftNode(tmp_path)
    invitation_file = tmp_path / "invitations.json"

    invitation_file.write_text(invitation_file.read_text().replace('"DE"', '"de"'))

    with pytest.raises(UsageError, match="no region for m0's country 'de'"):
        node.restart()


def test_a_signer_learns_that_a_proposal_was_edited() -> None:
    edited_file = PROPOSAL_FILE.replace(b"bern", b"Bern")

    assert not any("warning" in line for line in describe_to_a_signer(PROPOSAL_FILE))
    assert any("may have been changed" in line for line in describe_to_a_signer(edited_file))


def test_proposal_that_was_edited_into_an_invalid_charter_is_refused() -> None:
    with_absurd_expiry = PROPOSAL_FILE.replace(b'"expires":', b'"expires":1000')

    with pytest.raises(CharterError, match=r"run\.expires"):
        describe_to_a_signer(with_absurd_expiry)


@pytest.mark.parametrize(
    ("text", "name", "country"),
    [
        pytest.param("berlin = DE (Germany)", "berlin", "DE", id="as Tapestry prints it"),
        pytest.param("“berlin=DE”", "berlin", "DE", id="quotes are no part of a name"),
        pytest.param("'s-Hertogenbosch=NL", "'s-Hertogenbosch", "NL", id="an apostrophe is"),
    ],
)
def test_pasted_member_is_understood(text: str, name: str, country: str) -> None:
    assert parse_member_country(text, "--member") == (name, country)


@pytest.mark.parametrize(
    ("text", "message"),
    [("berlin=DE (Denmark)", "is no country"), ("berlin=DE,paris=FR", "one NAME=COUNTRY at a time")],
)
def test_contradictory_country_or_list_of_members_is_refused(text: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        parse_member_country(text, "--member")


def test_fingerprint_can_be_pasted_as_tapestry_prints_it() -> None:
    printed_line = "  fingerprint " + "-".join(["ab12"] * 10)

    assert _parse_fingerprint(printed_line) == "ab12" * 10


@pytest.mark.parametrize("template", ["Zürich: {}", "\n  Zürich: tapestry join {}\r\n"])
def test_invitation_may_be_pasted_with_its_name(template: str) -> None:
    invitation = invite.Invitation(ANY_INVITE, name="Zürich", country="CH", secret=bytes(16))

    assert invite.decode_any(template.format(invite.encode(invitation))) == invitation
