"""Drafts, proposals and members as people edit, paste and type them."""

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
from tests.simulation import MEMBER_KEYS, make_charter
from tests.unit.governance.draft_node import ANYWHERE, STRANGER, Node


def test_edited_invitation_file_is_read_unless_it_names_an_unknown_country(tmp_path: Path) -> None:
    node = Node(tmp_path)
    listed = tmp_path / "invitations.json"
    before = node.draft.invitees
    text = listed.read_text()
    listed.write_text(text, "utf-16")
    node.restart()
    assert node.draft.invitees == before
    listed.write_text(text.replace('"DE"', '"de"'))
    with pytest.raises(UsageError, match="no region for m0's country 'de'"):
        node.restart()


def test_a_signer_learns_that_a_proposal_was_edited() -> None:
    rules = Rules.genesis(make_charter(3, members=3))
    data = proposal.encode(
        proposal.add_signature(admission_amendment(rules, "bern", "CH", STRANGER.peer_id), rules, MEMBER_KEYS[0])
    )
    assert "warning" not in str(describe_documents(proposal.decode(data), rules).lines)
    assert (
        "may have been changed" in describe_documents(proposal.decode(data.replace(b"bern", b"Bern")), rules).lines[-1]
    )
    with pytest.raises(CharterError, match=r"run\.expires"):
        describe_documents(proposal.decode(data.replace(b'"expires":', b'"expires":1000')), rules)


def test_lines_that_tapestry_prints_can_be_pasted_as_input() -> None:
    assert parse_member_country("berlin = DE (Germany)", "--member") == ("berlin", "DE")
    assert _parse_fingerprint("  fingerprint " + "-".join(["ab12"] * 10)) == "ab12" * 10
    with pytest.raises(UsageError, match="is no country"):
        parse_member_country("berlin=DE (Denmark)", "--member")


@pytest.mark.parametrize("pasted", ["Zürich: {}", "\n  Zürich: tapestry join {}\r\n"])
def test_invitation_may_be_pasted_with_its_name(pasted: str) -> None:
    invitation = invite.Invitation(ANYWHERE, "Zürich", "CH", bytes(16))
    assert invite.decode_any(pasted.format(invite.encode(invitation))) == invitation


def test_quotes_are_no_part_of_a_name_and_a_list_is_refused() -> None:
    assert parse_member_country("“berlin=DE”", "--member") == ("berlin", "DE")
    assert parse_member_country("'s-Hertogenbosch=NL", "--member") == ("'s-Hertogenbosch", "NL")
    with pytest.raises(UsageError, match="one NAME=COUNTRY at a time"):
        parse_member_country("berlin=DE,paris=FR", "--member")
