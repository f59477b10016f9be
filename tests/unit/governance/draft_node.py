"""A bootstrap node that holds a draft charter."""

import asyncio
from collections.abc import Callable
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
from tests.simulation import CREATED_S, make_charter, peer_identity

ANYWHERE = invite.Invite("0" * 64, (f"/ip4/127.0.0.1/tcp/1/p2p/{peer_identity(0).peer_id}",))
STRANGER = peer_identity(999)


class Node:
    """A bootstrap node, whose members are called m0, m1 and so on."""

    def __init__(self, folder: Path, count: int = 3) -> None:
        self.path = folder / "charter.toml"
        self.now_s = float(CREATED_S)
        self.shown = ""
        keys = {f"m{n}": (peer_identity(2 * n).peer_id, peer_identity(2 * n + 1).peer_id) for n in range(count)}
        members, founders, genesis = membership_tables(keys)
        charter = make_charter(1, aggregation=SecureSum(across_regions=True, block_elements=512))
        files.write(
            self.path, SignedCharter(charter=replace(charter, members=members, founders=founders, genesis=genesis))
        )
        save_invitees(self.path, [Invitee(name=name, country="DE") for name in keys])
        self.forge: Callable[[Charter], Charter] | None = None
        self.restart()
        self.members = [self.applicant(n) for n in range(count)]

    def restart(self, **options: Any) -> None:
        self.draft = Draft(self.path, lambda: self.now_s, **options)

    def applicant(self, number: int) -> Applicant:
        invited = self.draft.invitees[number]
        invitation = invite.Invitation(ANYWHERE, invited.name, invited.country, invited.secret)
        return Applicant(invitation, Identity.generate(), Identity.generate().peer_id)

    async def ask(self, request: wire.Frame, expected: UnionType) -> Any:
        answer: wire.Frame = wire.Refusal("draft", "")
        if isinstance(request, wire.AnswerInvitation):
            answer = self.draft.answer(request)
        elif isinstance(request, wire.GetCharter) and b"signature" in (data := self.path.read_bytes()):
            answer = wire.CharterIs(data)
        if isinstance(answer, wire.Signing) and answer.charter and self.forge:
            forged = SignedCharter(charter=self.forge(self.draft.charter))
            answer = replace(answer, charter=files.encode_toml(forged).encode())
        return wire.decode(wire.encode(answer), expected)

    def visit(self, *members: Applicant) -> list[Rules | None]:
        """The rules that each gets to see within some seconds."""

        def show(signing: wire.Signing) -> None:
            self.shown = who_is_missing(signing.members)

        async def wait(member: Applicant) -> Rules | None:
            try:
                return await asyncio.wait_for(member.wait(self.ask, show), 5)
            except TimeoutError:
                return None

        async def main() -> list[Rules | None]:
            return await asyncio.gather(*map(wait, members))

        return run_virtual(main())

    def sign(self, *members: Applicant) -> None:
        for member, rules in zip(members, self.visit(*members), strict=True):
            assert rules is not None
            assert not member.is_member
            member.agree(rules)
        self.visit(*members)
