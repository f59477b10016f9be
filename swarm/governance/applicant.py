"""Implements the invited member's side of an invitation, from its first reply until the charter names its key.

The steps depend on whether the run is already running (`board.py`), or is still a *draft* (`draft.py`), whose charter
is waiting for the keys and signatures of its founding members:

    a draft         keys sent -> all have replied -> the charter is shown -> signature sent -> all have signed
    a running run   the charter is shown -> keys sent -> the members have signed the amendment

`Applicant.wait` returns whenever a person has to read a charter. Only `agree` signs, and only the charter it is given.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import UnionType
from typing import Any

from swarm.charter import files
from swarm.charter.checks import fold_name
from swarm.charter.cosigning import verify_signature
from swarm.charter.epochs import Rules
from swarm.charter.key_advice import lost_key_advice, replaced_key_advice
from swarm.charter.manifest import Charter
from swarm.charter.needs import replaces_keys
from swarm.charter.rules import check_charter
from swarm.charter.signing import CHARTER_DOMAIN, SignedCharter, canonical_bytes, valid_signers, verify_charter
from swarm.errors import CharterError
from swarm.governance.draft import membership_tables
from swarm.governance.invitations import NOT_BEGUN_WITH_RECOVERY_KEYS, USED, digests_of, reply_to
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.invite import Invitation, Invite, encode
from swarm.net.server import ASK_EVERY_S
from swarm.storage.documents import DocumentStore
from swarm.text.escaping import shell_word

Ask = Callable[[wire.Frame, UnionType], Awaitable[Any]]
"""A function that sends a request to the invitation's nodes until one answers with a frame of the given types."""


@dataclass
class Applicant:
    """An invited member on its way into a run. It checks everything that the run's nodes tell it."""

    invitation: Invitation
    member: Identity
    peer: PeerId
    make_recovery_key: Callable[[], PeerId] | None = None
    """Returns the member's recovery key. It is called only if the run can take one, and this is not a member yet."""
    key_file: Path = Path("NEW_KEY")
    """The file of `member`, for the commands that errors suggest."""
    is_member: bool = False
    """Whether it has agreed to the charter, and the rules in force name its key."""
    founding: SignedCharter | None = None
    """The run's founding charter, once the run has begun."""
    documents: Sequence[bytes] = ()
    """The run's valid amendments and revocations, once it has begun."""
    _founding_rules: Rules | None = None
    """The rules of the founding charter, or None while the run is a draft."""
    _agreed_digest: str = ""
    """The digest of the rules to which this member has consented, or "" until it has."""
    _signature: str = ""
    """A founder's signature on the draft, in hex, or "" until it has signed."""
    _takes_recovery_key: bool = False
    """Whether the run's nodes and peers can read a recovery key."""
    _recovery_key: PeerId | None = None
    """The recovery key in this member's replies, if they name one."""

    @property
    def is_founder(self) -> bool:
        """Whether the invitation is to a draft, which makes this member a founder."""
        if self._founding_rules is None:
            return True  # No node has sent a founding charter so far, so the run is taken to be a draft.

        # The run has begun. A draft's run id is computed without the members' keys, so an invitation that was made
        # for the draft names another id than the run now has.
        return self._founding_rules.run_id != self.invitation.invite.run_id

    async def wait(self, ask: Ask, show: Callable[[wire.Signing], None]) -> Rules:
        """Poll until there are rules that need this member's consent, or until `is_member` is set, and return them.

        Args:
            show: receives the other members' progress after each poll.

        Raises:
            CharterError: the invitation is refused, or the charter does not give this member the same rights as others.
        """
        refusal = None
        while True:
            # First see whether a running run has admitted this member, or needs its consent.
            running_rules = await self._fetch_rules(ask)
            if running_rules is not None:
                self._update_membership(running_rules)
                if self.is_member or not self._has_agreed(running_rules):
                    return running_rules

            # Nodes forget an invitation once it has succeeded, and then refuse it too. So the previous iteration's
            # refusal is an error only now that the rules have shown that this member was not admitted.
            if refusal is not None:
                raise self._refusal_error(refusal)

            # Then send the keys and any consent, and learn how far the other members are.
            answer = await self._reply(ask)
            if isinstance(answer, wire.Refusal):
                refusal = answer
                continue

            if running_rules is None:
                unsigned_draft = self._review_draft(answer)
                if unsigned_draft is not None:
                    return unsigned_draft
            show(answer)
            await asyncio.sleep(ASK_EVERY_S)

    def _update_membership(self, running_rules: Rules) -> None:
        """Set `is_member` from a running run's rules. Raises CharterError if they have revoked this member's key."""
        key = self.member.peer_id
        self.is_member = self._has_agreed(running_rules) and key in running_rules.member_keys
        if not self.is_member and running_rules.revoked.has_key(key):
            raise CharterError("this member key has left the run: give another --state for a new invitation")

    def _review_draft(self, answer: wire.Signing) -> Rules | None:
        """Return the draft's rules if this member has yet to sign them. If it has signed them, resume that consent."""
        if not answer.charter:  # A draft's node sends the charter only once all members' keys are in it.
            return None
        draft_rules = self._read_draft(answer.charter)
        if not self._is_own_signature(answer.signature, draft_rules):
            return draft_rules
        self.agree(draft_rules)  # The signature may be from an earlier process, which this one knows nothing of.
        return None

    def _has_agreed(self, running_rules: Rules) -> bool:
        """Return whether this member has founded the run, or has consented to its present or earlier rules."""
        # Anybody can put a public key into an amendment, so being named is not consent.
        return self.is_founder or self._agreed_digest in digests_of(running_rules)

    def _read_draft(self, charter_text: bytes) -> Rules:
        """Decode and check a draft charter, and return the rules that it would found. Raises CharterError."""
        charter = files.decode_bytes(charter_text).charter
        self._check_draft(charter)
        return Rules.genesis(charter)

    def _is_own_signature(self, signature: str, draft_rules: Rules) -> bool:
        return verify_signature(self.member.peer_id, signature, CHARTER_DOMAIN, canonical_bytes(draft_rules.charter))

    def agree(self, rules: Rules) -> None:
        """Consent to the rules that `wait` has returned. A founder also signs them."""
        self._agreed_digest = rules.digest
        if self.is_founder:
            self._signature = self.member.sign(CHARTER_DOMAIN, canonical_bytes(rules.charter)).hex()

    async def decline(self, ask: Ask) -> None:
        """Tell the run that this member declines the invitation."""
        await self._reply(ask, declines=True)

    async def _reply(self, ask: Ask, *, declines: bool = False) -> wire.Signing | wire.Refusal:
        if self._takes_recovery_key and self.make_recovery_key is not None and not self._recovery_key:
            self._recovery_key = self.make_recovery_key()
        secret = self.invitation.secret
        reply = reply_to(secret, self.member, self.peer, declines=declines, recovery_key=self._recovery_key)
        request = wire.AnswerInvitation(reply, self._agreed_digest, self._signature)
        return await ask(request, wire.Signing | wire.Refusal)

    async def _fetch_rules(self, ask: Ask) -> Rules | None:
        """Return the run's newest rules, or None while it is a draft. Raises CharterError."""
        if self._founding_rules is None:
            answer = await ask(wire.GetCharter(), wire.CharterIs | wire.Refusal)
            if isinstance(answer, wire.Refusal):
                self._takes_recovery_key = answer.code == NOT_BEGUN_WITH_RECOVERY_KEYS.code
                return None
            self.founding = files.decode_bytes(answer.charter)
            self._founding_rules = Rules.genesis(verify_charter(self.founding))

        answer = await ask(wire.GetDocuments(), wire.DocumentsAre | wire.Refusal)
        documents = DocumentStore(self._founding_rules)
        documents.take_answers([answer] if isinstance(answer, wire.DocumentsAre) else [])
        self.documents = documents.held
        rules = documents.newest
        self._takes_recovery_key = replaces_keys(rules.charter)

        self._check_name_is_ours(rules)
        if self.is_founder and self.founding is not None:
            self._check_founded_as_drafted(self.founding, rules)
        return rules

    def _check_name_is_ours(self, rules: Rules) -> None:
        """Raise CharterError if the invited member is in the run under another key. No invitation can change that."""
        key = self.member.peer_id
        for member in rules.active_members:
            history = rules.revoked.history_of(member)
            if fold_name(member.name) != fold_name(self.invitation.name) or key == history.key:
                continue
            if key in history.keys:
                raise CharterError(f"{replaced_key_advice(history)}. Then give the new key with --member-key")
            if key == history.recovery_key:
                raise CharterError(rules.why_key_is_unusable(key))

            invite = encode(Invite(rules.run_id, self.invitation.invite.addresses))
            advice = lost_key_advice(history, invite, self.key_file)
            again = ". After `run rekey`, type this line again" if history.recovery_key else ""
            raise CharterError(
                f"{USED.reason}: if that was you, give the same --state or --member-key, and if not, warn the others. "
                f"{advice}{again}"
            )

    def _check_founded_as_drafted(self, founding: SignedCharter, rules: Rules) -> None:
        """Raise CharterError unless this member is among the run's founders, and all of them have signed."""
        founder_keys = frozenset(founding.charter.founders.keys)
        if self.member.peer_id not in rules.founder_keys:
            raise self._refusal_error(USED)  # the refusal that a node sends if another key has used the invitation
        if valid_signers(founding) != founder_keys:
            raise CharterError("the run has begun with a charter that not all members signed: tell the others")

    def _check_draft(self, charter: Charter) -> None:
        """Raise CharterError if a draft lacks our keys, or has voters or founders that its summary would not show."""
        check_charter(charter)
        name = self.invitation.name
        country = self.invitation.country
        members_with_peers = zip(charter.members, charter.genesis.peers, strict=False)
        keys = {member.name: (member.key, peer) for member, peer in members_with_peers}
        # These tables say who votes and signs. They must be exactly those that equal members with these keys get.
        drafted_tables = (charter.members, charter.founders, charter.genesis)
        recovery_keys = {member.name: member.recovery_key for member in charter.members}
        has_own_keys = keys.get(name) == (self.member.peer_id, self.peer)
        has_own_recovery_key = recovery_keys.get(name) == (self._recovery_key or "")
        if not (has_own_keys and has_own_recovery_key) or not charter.region_of(country):
            fault = f"does not have this machine's keys for {name} in {country}"
        elif drafted_tables != membership_tables(keys, recovery_keys):
            fault = "does not give every member one vote and one signature"
        else:
            return
        raise CharterError(f"the bootstrap node's charter {fault}. It was not signed: tell the other members")

    def _refusal_error(self, refusal: wire.Refusal) -> CharterError:
        if refusal.code == "shared_key":
            return CharterError(refusal.reason)  # it already has its remedy

        remedy = "ask a member for a new one, from `tapestry run invite`"
        if self._founding_rules is None:
            name = shell_word(self.invitation.name)
            remedy = f"ask the founder for a new one, from `tapestry bootstrap --reinvite {name}`"
        if refusal == USED:
            remedy = f"if that was you, give the same --state or --member-key. If not, warn the others, and {remedy}"
        return CharterError(f"{refusal.reason}: {remedy}")
