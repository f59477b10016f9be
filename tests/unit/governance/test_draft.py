"""Invited members and a bootstrap node sign a draft, in virtual time."""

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
from tests.long import LAB
from tests.simulation import MEMBER_KEYS, make_charter, peer_identity
from tests.unit.governance.draft_node import ANYWHERE, STRANGER, Node


@pytest.mark.parametrize("count", [12, pytest.param(200, marks=LAB)])
def test_all_members_read_one_short_summary_and_sign(count: int, tmp_path: Path) -> None:
    node = Node(tmp_path, count)
    node.sign(*node.members)
    signed = files.read(node.path)
    assert all(member.is_member and member.founding == signed for member in node.members)
    assert valid_signers(signed) == {member.member.peer_id for member in node.members}
    assert not is_draft(node.path)
    summary = format_terms(Rules.genesis(signed.charter), "DE")
    assert len(summary) <= 12
    assert max(map(len, summary)) <= 120
    assert f"{2 * count // 3 + 1} of {count} members can change" in "".join(summary)


def test_status_names_missing_members_and_survives_restarts(tmp_path: Path) -> None:
    node = Node(tmp_path)
    first, second, third = node.members
    assert node.visit(first, second) == [None, None]
    assert node.shown == "not here yet: m2"
    node.restart()
    run_virtual(third.decline(node.ask))
    node.sign(first)
    node.restart()
    again = Applicant(first.invitation, first.member, first.peer)
    assert node.visit(again) == [None]
    assert node.shown == "declined: m2; not signed yet: m1"
    node.sign(second, third)
    node.visit(again)
    assert again.is_member


def test_an_invitation_works_for_one_key_and_can_be_replaced(tmp_path: Path) -> None:
    node = Node(tmp_path)
    thief = node.applicant(2)
    node.visit(thief)
    node.sign(*node.members[:2])
    with pytest.raises(CharterError, match=r"used with another key.*--reinvite m2"):
        node.visit(node.members[2])
    node.restart(renew=["M2"])
    with pytest.raises(CharterError, match="was replaced"):
        node.visit(thief)
    node.sign(node.applicant(2), *node.members[:2])  # the first two are asked again, since the charter is another
    assert node.draft.is_signed
    with pytest.raises(CharterError, match=r"another key.*run invite"):
        node.visit(thief)


def test_only_unused_invitations_expire(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.visit(*node.members[:2])
    node.now_s += VALID_S
    with pytest.raises(CharterError, match="has expired"):
        node.visit(node.members[2])
    node.restart()
    node.sign(node.applicant(2), *node.members[:2])
    assert node.draft.is_signed


def test_member_can_be_dropped_from_a_draft_if_three_remain(tmp_path: Path) -> None:
    node = Node(tmp_path, 4)
    with pytest.raises(CharterError, match="secure sum of 2 members"):
        node.restart(drop=["m0", "m3"])
    with pytest.raises(UsageError, match="m0, m1"):
        node.restart(drop=["m9"])
    for _ in range(2):
        node.restart(drop=["m3"])
    node.sign(*node.members[:3])
    assert len(valid_signers(files.read(node.path))) == 3


def test_two_charters_have_two_fingerprints_and_make_no_run(tmp_path: Path) -> None:
    node = Node(tmp_path)
    *honest, victim = node.members
    (real,) = set(node.visit(*node.members))
    node.sign(*honest)
    node.forge = lambda charter: replace(charter, training=replace(charter.training, inner_steps=1))
    (other,) = node.visit(victim)
    assert real
    assert other
    assert format_terms(real, "DE")[-1] != format_terms(other, "DE")[-1]
    node.sign(victim)
    assert not node.draft.is_signed
    assert not victim.is_member


@pytest.mark.parametrize(
    "forge",
    [
        lambda c: replace(c, members=(replace(c.members[0], key=STRANGER.peer_id), *c.members[1:])),
        lambda c: replace(c, founders=replace(c.founders, threshold=1)),
        lambda c: replace(c, founders=replace(c.founders, keys=(*c.founders.keys, STRANGER.peer_id))),
        lambda c: replace(c, genesis=replace(c.genesis, witnesses=(STRANGER.peer_id,))),
        lambda c: replace(c, regions=c.regions[1:]),
    ],
)
def test_a_charter_with_hidden_powers_is_not_offered(forge: Callable[[Charter], Charter], tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.visit(*node.members)
    node.forge = forge
    with pytest.raises(CharterError, match="It was not signed"):
        node.visit(node.members[0])


def test_a_threshold_of_signatures_does_not_begin_the_run(tmp_path: Path) -> None:
    node = Node(tmp_path, 4)
    node.visit(*node.members)
    signed = SignedCharter(charter=node.draft.charter)
    for member in node.members[1:]:
        signed = sign_charter(signed, member.member)
    files.write(node.path, signed)
    for member in node.members[:2]:
        with pytest.raises(CharterError, match="not all members signed"):
            node.visit(member)


def test_being_named_in_an_amendment_is_not_consent() -> None:
    signed = sign_charter(SignedCharter(charter=make_charter(1, members=1)), MEMBER_KEYS[0])
    rules = Rules.genesis(signed.charter)
    added = proposal.encode(
        proposal.add_signature(admission_amendment(rules, "rome", "IT", STRANGER.peer_id), rules, MEMBER_KEYS[0])
    )

    async def ask(request: wire.Frame, _: UnionType) -> wire.Frame:
        is_charter = isinstance(request, wire.GetCharter)
        return wire.CharterIs(files.encode_toml(signed).encode()) if is_charter else wire.DocumentsAre((added,))

    invitation = invite.Invitation(invite.Invite(rules.run_id, ()), "rome", "IT", bytes(16))
    member = Applicant(invitation, STRANGER, peer_identity(5).peer_id)
    shown = run_virtual(member.wait(ask, print))
    assert not member.is_member
    member.agree(shown)
    assert run_virtual(member.wait(ask, print)) == shown
    assert member.is_member


def test_a_reply_cannot_be_moved_to_another_key(tmp_path: Path) -> None:
    node = Node(tmp_path)
    member = node.members[0]
    reply = wire.unseal(reply_to(member.invitation.secret, member.member, member.peer), wire.Reply)
    with pytest.raises(ProtocolError, match="does not belong"):
        node.draft.answer(wire.AnswerInvitation(wire.seal(STRANGER, reply), "", ""))


INVITATION = invite.Invitation(ANYWHERE, "Université de Lyon", "FR", bytes(range(16)))


def test_invitation_survives_email_quoting_and_is_not_taken_for_an_invite() -> None:
    text = invite.encode(INVITATION)
    assert invite.decode_any(f"> {INVITATION.name}: tapestry join {text[:70]}\n> {text[70:]}.") == INVITATION
    with pytest.raises(UsageError, match="the invitation of Université de Lyon"):
        invite.decode(text)


@given(st.integers(1, 120), st.integers(0, 120), st.binary(max_size=8))
def test_a_damaged_invitation_is_read_exactly_or_refused(at: int, cut: int, put: bytes) -> None:
    data = base58.b58decode_check(invite.encode(INVITATION))
    text = base58.b58encode_check(data[:at] + put + data[at + cut :]).decode()
    try:
        assert invite.encode(invite.decode_any(text)) == text
    except UsageError as error:
        assert "invite" in str(error)
