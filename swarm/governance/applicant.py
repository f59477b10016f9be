"""The side of an invited member, from its first reply until the charter in force names its key.

    a draft         keys sent -> all have come -> the charter is shown -> signature sent -> all have signed
    a running run   the charter is shown -> keys sent -> the members have signed the amendment

`wait` returns whenever a person has to read a charter. Only `agree` signs, and only the charter that was returned.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from types import UnionType
from typing import Any

from swarm.charter import files
from swarm.charter.cosigning import verify_signature
from swarm.charter.epochs import Rules
from swarm.charter.holdings import newest_of
from swarm.charter.manifest import Charter
from swarm.charter.rules import check_charter
from swarm.charter.signing import CHARTER_DOMAIN, SignedCharter, canonical_bytes, valid_signers, verify_charter
from swarm.errors import CharterError
from swarm.governance.draft import membership_tables
from swarm.governance.invitations import USED, digests_of, reply_to
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.invite import Invitation
from swarm.net.server import ASK_EVERY_S
from swarm.storage.documents import DocumentStore
from swarm.storage.memory_store import MemoryStore
from swarm.text.escaping import shell_word

Ask = Callable[[wire.Frame, UnionType], Awaitable[Any]]
"""Asks a node of the invitation until it answers."""


@dataclass
class Applicant:
    invitation: Invitation
    member: Identity
    peer: PeerId
    is_member: bool = False
    founding: SignedCharter | None = None
    documents: Sequence[bytes] = ()
    """The run's charter and its valid amendments and revocations, once it has begun."""
    _genesis: Rules | None = None
    _agreed: str = ""
    _signature: str = ""

    @property
    def is_founder(self) -> bool:
        return self._genesis is None or self._genesis.run_id != self.invitation.invite.run_id

    async def wait(self, ask: Ask, show: Callable[[wire.Signing], None]) -> Rules:
        """Returns rules that need this member's consent; or else those in force, and sets `is_member`.

        Raises:
            CharterError: the invitation is refused, or the charter does not make this member an equal one.
        """
        refusal = None
        while True:
            if (rules := await self._in_force(ask)) is not None:
                # Anybody can put a public key into an amendment, so being named is not consent.
                has_agreed = self.is_founder or self._agreed in digests_of(rules)
                self.is_member = has_agreed and self.member.peer_id in rules.voters
                if self.is_member:
                    return rules
                if rules.revoked.has_key(self.member.peer_id):
                    raise CharterError("this member key has left the run: give another --state for a new invitation")
                if not has_agreed:
                    return rules
            if refusal is not None:  # only now, since a node also forgets an invitation that has just succeeded
                raise self._refused(refusal)
            answer = await self._reply(ask)
            if isinstance(answer, wire.Refusal):
                refusal = answer
                continue
            if rules is None and answer.charter:
                drafted = Rules.genesis(self._checked(files.decode_bytes(answer.charter).charter))
                if not verify_signature(
                    self.member.peer_id, answer.signature, CHARTER_DOMAIN, canonical_bytes(drafted.charter)
                ):
                    return drafted
                self.agree(drafted)  # it was signed at an earlier start
            show(answer)
            await asyncio.sleep(ASK_EVERY_S)

    def agree(self, rules: Rules) -> None:
        self._agreed = rules.digest
        if self.is_founder:
            self._signature = self.member.sign(CHARTER_DOMAIN, canonical_bytes(rules.charter)).hex()

    async def decline(self, ask: Ask) -> None:
        await self._reply(ask, declines=True)

    async def _reply(self, ask: Ask, *, declines: bool = False) -> wire.Signing | wire.Refusal:
        reply = reply_to(self.invitation.secret, self.member, self.peer, declines=declines)
        return await ask(wire.AnswerInvitation(reply, self._agreed, self._signature), wire.Signing | wire.Refusal)

    async def _in_force(self, ask: Ask) -> Rules | None:
        """None while the run is a draft."""
        if self._genesis is None:
            answer = await ask(wire.GetCharter(), wire.CharterIs | wire.Refusal)
            if isinstance(answer, wire.Refusal):
                return None
            signed = self.founding = files.decode_bytes(answer.charter)
            self._genesis = Rules.genesis(verify_charter(signed))
            if self.is_founder and self.member.peer_id not in signed.charter.founders.keys:
                raise self._refused(USED)
            if self.is_founder and valid_signers(signed) != frozenset(signed.charter.founders.keys):
                raise CharterError("the run has begun with a charter that not all members signed: tell the others")
        answer = await ask(wire.GetDocuments(), wire.DocumentsAre | wire.Refusal)
        documents = answer.documents if isinstance(answer, wire.DocumentsAre) else ()
        self.documents = DocumentStore(MemoryStore(), lambda _: None).take(self._genesis, documents)
        return newest_of(self._genesis, self.documents)

    def _checked(self, charter: Charter) -> Charter:
        """Refuses voters and founders that the summary would not show."""
        check_charter(charter)
        name, country = self.invitation.name, self.invitation.country
        keys = {each.name: (each.key, peer) for each, peer in zip(charter.members, charter.genesis.peers, strict=False)}
        if keys.get(name) != (self.member.peer_id, self.peer) or not charter.region_of(country):
            fault = f"does not have this machine's keys for {name} in {country}"
        elif membership_tables(keys) != (charter.members, charter.founders, charter.genesis):
            fault = "does not give every member one vote and one signature"
        else:
            return charter
        raise CharterError(f"the bootstrap node's charter {fault}. It was not signed: tell the other members")

    def _refused(self, refusal: wire.Refusal) -> CharterError:
        name = self.invitation.name
        remedy = "ask a member for a new one, from `tapestry run invite`"
        if self._genesis is None:
            remedy = f"ask the founder for a new one, from `tapestry bootstrap --reinvite {shell_word(name)}`"
        if refusal == USED:
            remedy = f"if that was you, give the same --state or --member-key. If not, warn the others, and {remedy}"
        return CharterError(refusal.reason if refusal.code == "shared_key" else f"{refusal.reason}: {remedy}")
