"""A bootstrap node that holds a draft charter, and the invited members who sign it.

A *draft* is a charter that not all members have signed yet. Each member is an `Applicant`: it polls the node with its
invitation, which replaces a placeholder in the draft by its keys. Once all have come, each is shown the rules to sign.
"""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path
from types import UnionType
from typing import Any

from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm.charter import files
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Charter, SecureSum
from swarm.charter.signing import SignedCharter
from swarm.governance.applicant import Applicant
from swarm.governance.draft import Draft, Invitee, membership_tables, save_invitees
from swarm.governance.wording import who_is_missing
from swarm.identity.key import Identity
from swarm.net import invite, wire
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S, peer_identity

ANY_INVITE = invite.Invite("0" * 64, (f"/ip4/127.0.0.1/tcp/1/p2p/{peer_identity(0).peer_id}",))
STRANGER = peer_identity(999)
_POLLING_S = 5


class DraftNode:
    """A bootstrap node with a draft for a run with secure aggregation, whose members are called m0, m1 and so on."""

    def __init__(self, folder: Path, member_count: int = 3, needs: str = "") -> None:
        self.charter_path = folder / "charter.toml"
        self.now_s = float(CREATED_S)
        self.status_line = ""
        """The last report about missing members that an applicant was shown."""
        self.forge: Callable[[Charter], Charter] | None = None
        """If set, the node is dishonest, and changes the charter with this function before it offers it."""

        _write_draft(self.charter_path, member_count, needs)
        self.restart()
        self.applicants = [self.make_applicant(number) for number in range(member_count)]

    def restart(self, *, renew: Sequence[str] = (), drop: Sequence[str] = ()) -> None:
        """Load the draft from disk, renewing the invitations of some members and dropping others."""
        self.draft = Draft(self.charter_path, lambda: self.now_s, renew=renew, drop=drop)

    def make_applicant(self, member_number: int) -> Applicant:
        """Return an applicant with new keys, which holds this member's current invitation."""
        invitee = self.draft.invitees[member_number]
        invitation = invite.Invitation(ANY_INVITE, invitee.name, invitee.country, invitee.secret)
        recovery_key = Identity.generate().peer_id
        return Applicant(invitation, Identity.generate(), Identity.generate().peer_id, lambda: recovery_key)

    def poll(self, *applicants: Applicant) -> list[Rules | None]:
        """Let these applicants poll together for a few seconds. Return the rules that each is shown, if any."""

        async def poll_together() -> list[Rules | None]:
            return await asyncio.gather(*(self._wait_for_rules(applicant) for applicant in applicants))

        return run_virtual(poll_together())

    def sign(self, *applicants: Applicant) -> None:
        """Let these applicants agree to the rules that they are shown, and hand in their signatures."""
        for applicant, rules in zip(applicants, self.poll(*applicants), strict=True):
            assert rules is not None
            assert not applicant.is_member
            applicant.agree(rules)
        self.poll(*applicants)

    async def ask(self, request: wire.Frame, expected: UnionType) -> Any:
        """Answer an applicant's request, as the network would deliver it."""
        answer = self._answer(request)
        if self.forge is not None and isinstance(answer, wire.Signing) and answer.charter:
            forged = SignedCharter(charter=self.forge(self.draft.charter))
            answer = replace(answer, charter=files.encode_toml(forged).encode())
        return wire.decode(wire.encode(answer), expected)

    def _answer(self, request: wire.Frame) -> wire.Frame:
        if isinstance(request, wire.AnswerInvitation):
            return self.draft.answer(request)
        if isinstance(request, wire.GetCharter):
            charter_bytes = self.charter_path.read_bytes()
            if b"signature" in charter_bytes:
                return wire.CharterIs(charter_bytes)
        return self.draft.not_begun

    async def _wait_for_rules(self, applicant: Applicant) -> Rules | None:
        try:
            return await asyncio.wait_for(applicant.wait(self.ask, self._show_status), _POLLING_S)
        except TimeoutError:
            return None

    def _show_status(self, signing: wire.Signing) -> None:
        self.status_line = who_is_missing(signing.members)


def _write_draft(path: Path, member_count: int, needs: str) -> None:
    placeholder_keys = {}
    for number in range(member_count):
        member_key = peer_identity(2 * number).peer_id
        peer_key = peer_identity(2 * number + 1).peer_id
        placeholder_keys[f"m{number}"] = (member_key, peer_key)
    members, founders, genesis = membership_tables(placeholder_keys)

    charter = legacy_charter(1, aggregation=SecureSum(across_regions=True, block_elements=512))
    charter = replace(charter, needs=needs, members=members, founders=founders, genesis=genesis)
    files.write(path, SignedCharter(charter=charter))
    save_invitees(path, [Invitee(name=name, country="DE") for name in placeholder_keys])
