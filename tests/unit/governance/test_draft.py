"""How invited members sign a run's first charter through a bootstrap node.

A *draft* is a charter that not all members have signed yet. Each member is an *applicant*, which polls the node with
its personal invitation. Once all have sent their keys, each is shown the rules to sign. The members are m0, m1 and so
on.
"""

from collections.abc import Callable
from pathlib import Path
from types import UnionType

import base58
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from peers.cli.enrolment import format_terms
from swarm.charter import files, proposal
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Charter
from swarm.charter.signing import SignedCharter, sign_charter, valid_signers
from swarm.errors import CharterError, ProtocolError, UsageError
from swarm.governance.applicant import Applicant
from swarm.governance.draft import is_draft
from swarm.governance.invitations import VALID_S, admission_amendment, reply_to
from swarm.net import invite, wire
from tests.legacy_charters import legacy_charter
from tests.long import LAB
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.governance.draft_node import ANY_INVITE, STRANGER, DraftNode

INVITATION = invite.Invitation(ANY_INVITE, name="Université de Lyon", country="FR", secret=bytes(range(16)))


@pytest.fixture
def node(tmp_path: Path) -> DraftNode:
    return DraftNode(tmp_path, member_count=3)


@pytest.mark.parametrize("member_count", [12, pytest.param(200, marks=LAB)])
def test_all_members_read_one_short_summary_and_sign(member_count: int, tmp_path: Path) -> None:
    node = DraftNode(tmp_path, member_count)

    node.sign(*node.applicants)

    signed = files.read(node.charter_path)
    assert not is_draft(node.charter_path)
    assert valid_signers(signed) == {applicant.member.peer_id for applicant in node.applicants}
    for applicant in node.applicants:
        assert applicant.is_member
        assert applicant.founding == signed

    summary_lines = format_terms(Rules.genesis(signed.charter), "DE")
    more_than_two_thirds = 2 * member_count // 3 + 1
    assert len(summary_lines) <= 12
    assert all(len(line) <= 120 for line in summary_lines)
    assert f"{more_than_two_thirds} of {member_count} members can change" in "".join(summary_lines)


def test_status_names_missing_members_and_survives_restarts(node: DraftNode) -> None:
    m0, m1, m2 = node.applicants

    assert node.poll(m0, m1) == [None, None]
    assert node.status_line == "not here yet: m2"

    node.restart()
    run_virtual(m2.decline(node.ask))
    node.sign(m0)

    # Both the node and m0 restart, and m0 is not asked to sign again.
    node.restart()
    restarted_m0 = Applicant(m0.invitation, m0.member, m0.peer)
    assert node.poll(restarted_m0) == [None]
    assert node.status_line == "declined: m2; not signed yet: m1"

    # A member that has declined can still change its mind.
    node.sign(m1, m2)
    node.poll(restarted_m0)
    assert restarted_m0.is_member


def test_an_invitation_works_for_one_key_and_can_be_replaced(node: DraftNode) -> None:
    m0, m1, m2 = node.applicants

    # A thief uses m2's invitation first.
    thief = node.make_applicant(2)
    node.poll(thief)
    node.sign(m0, m1)
    with pytest.raises(CharterError, match=r"used with another key.*--reinvite m2"):
        node.poll(m2)

    node.restart(renew=["M2"])  # The case of a name does not matter.
    with pytest.raises(CharterError, match="was replaced"):
        node.poll(thief)

    # m0 and m1 must sign again, because the charter now has another key in it.
    reinvited_m2 = node.make_applicant(2)
    node.sign(reinvited_m2, m0, m1)
    assert node.draft.is_signed
    with pytest.raises(CharterError, match=r"another key.*tapestry successor"):
        node.poll(thief)


def test_only_unused_invitations_expire(node: DraftNode) -> None:
    m0, m1, m2 = node.applicants
    node.poll(m0, m1)

    node.now_s += VALID_S

    with pytest.raises(CharterError, match="has expired"):
        node.poll(m2)

    # A restart issues a new invitation for m2, and the other two keep theirs.
    node.restart()
    node.sign(node.make_applicant(2), m0, m1)
    assert node.draft.is_signed


def test_member_can_be_dropped_from_a_draft_if_three_remain(tmp_path: Path) -> None:
    node = DraftNode(tmp_path, member_count=4)

    with pytest.raises(CharterError, match="secure sum of 2 members"):
        node.restart(drop=["m0", "m3"])
    with pytest.raises(UsageError, match="m0, m1"):
        node.restart(drop=["m9"])

    # Starting twice with the same option does no harm.
    node.restart(drop=["m3"])
    node.restart(drop=["m3"])
    node.sign(*node.applicants[:3])
    assert len(valid_signers(files.read(node.charter_path))) == 3


def test_two_charters_have_two_fingerprints_and_make_no_run(node: DraftNode) -> None:
    m0, m1, victim = node.applicants
    (real_rules,) = set(node.poll(m0, m1, victim))
    node.sign(m0, m1)

    node.forge = lambda charter: replace(charter, training=replace(charter.training, inner_steps=1))
    (forged_rules,) = node.poll(victim)
    node.sign(victim)

    # The summary's last line has the fingerprint, which members can compare with each other.
    assert real_rules is not None
    assert forged_rules is not None
    assert format_terms(real_rules, "DE")[-1] != format_terms(forged_rules, "DE")[-1]
    assert not node.draft.is_signed
    assert not victim.is_member


def replace_the_first_members_key(charter: Charter) -> Charter:
    impostor = replace(charter.members[0], key=STRANGER.peer_id)
    return replace(charter, members=(impostor, *charter.members[1:]))


def let_one_founder_decide(charter: Charter) -> Charter:
    return replace(charter, founders=replace(charter.founders, threshold=1))


def add_a_founder(charter: Charter) -> Charter:
    return replace(charter, founders=replace(charter.founders, keys=(*charter.founders.keys, STRANGER.peer_id)))


def add_a_witness(charter: Charter) -> Charter:
    return replace(charter, genesis=replace(charter.genesis, witnesses=(STRANGER.peer_id,)))


def remove_the_members_region(charter: Charter) -> Charter:
    return replace(charter, regions=charter.regions[1:])


@pytest.mark.parametrize(
    "forge",
    [replace_the_first_members_key, let_one_founder_decide, add_a_founder, add_a_witness, remove_the_members_region],
)
def test_a_charter_with_hidden_powers_is_not_offered(forge: Callable[[Charter], Charter], node: DraftNode) -> None:
    node.poll(*node.applicants)

    node.forge = forge

    with pytest.raises(CharterError, match="It was not signed"):
        node.poll(node.applicants[0])


def test_a_threshold_of_signatures_does_not_begin_the_run(tmp_path: Path) -> None:
    """Three of four members could amend the charter, but the first one needs everybody's signature."""
    node = DraftNode(tmp_path, member_count=4)
    m0, m1, m2, m3 = node.applicants
    node.poll(m0, m1, m2, m3)

    signed = SignedCharter(charter=node.draft.charter)
    for signer in (m1, m2, m3):
        signed = sign_charter(signed, signer.member)
    files.write(node.charter_path, signed)

    for applicant in (m0, m1):
        with pytest.raises(CharterError, match="not all members signed"):
            node.poll(applicant)


def test_being_named_in_an_amendment_is_not_consent() -> None:
    founder = MEMBER_KEYS[0]
    signed_charter = sign_charter(SignedCharter(charter=legacy_charter(1, members=1)), founder)
    rules = Rules.genesis(signed_charter.charter)
    admission = proposal.add_signature(admission_amendment(rules, "rome", "IT", STRANGER.peer_id), rules, founder)
    invitation = invite.Invitation(invite.Invite(rules.run_id, addresses=()), "rome", "IT", secret=bytes(16))
    rome = Applicant(invitation, member=STRANGER, peer=peer_identity(5).peer_id)

    async def ask_the_run(request: wire.Frame, expected: UnionType) -> wire.Frame:
        if isinstance(request, wire.GetCharter):
            return wire.CharterIs(files.encode_toml(signed_charter).encode())
        return wire.DocumentsAre((proposal.encode(admission),))

    offered_rules = run_virtual(rome.wait(ask_the_run, show=print))
    assert not rome.is_member

    rome.agree(offered_rules)
    assert run_virtual(rome.wait(ask_the_run, show=print)) == offered_rules
    assert rome.is_member


def test_a_reply_cannot_be_moved_to_another_key(node: DraftNode) -> None:
    m0 = node.applicants[0]
    reply = wire.unseal(reply_to(m0.invitation.secret, m0.member, m0.peer), wire.Reply)

    with pytest.raises(ProtocolError, match="does not belong"):
        node.draft.answer(wire.AnswerInvitation(wire.seal(STRANGER, reply), known="", signature=""))


def test_invitation_survives_email_quoting() -> None:
    text = invite.encode(INVITATION)
    quoted_mail = f"> {INVITATION.name}: tapestry join {text[:70]}\n> {text[70:]}."

    assert invite.decode_any(quoted_mail) == INVITATION


def test_personal_invitation_is_not_taken_for_a_public_invite() -> None:
    with pytest.raises(UsageError, match="the invitation of Université de Lyon"):
        invite.decode(invite.encode(INVITATION))


@given(position=st.integers(1, 120), removed_count=st.integers(0, 120), inserted=st.binary(max_size=8))
def test_a_damaged_invitation_is_read_exactly_or_refused(position: int, removed_count: int, inserted: bytes) -> None:
    """The damaged text gets a valid checksum, so that it reaches the parser."""
    data = base58.b58decode_check(invite.encode(INVITATION))
    damaged_text = base58.b58encode_check(data[:position] + inserted + data[position + removed_count :]).decode()

    try:
        assert invite.encode(invite.decode_any(damaged_text)) == damaged_text
    except UsageError as error:
        assert "invite" in str(error)
