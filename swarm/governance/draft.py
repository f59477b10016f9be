"""Collects the members' keys and signatures for a run that has not begun yet. The bootstrap node does this.

    FOLDER/charter.toml       the *draft*, an unsigned charter with placeholders for the members' keys
    FOLDER/invitations.json   each member's secret, and its keys and signature once it has sent them

Each member first replies with its keys. Once all have done so, the charter is complete, and each one reads and signs
it. A reply names its invitation by the *ticket*, a public key that is derived from the secret (`invitations.py`).

A reply is written to the disk before it is answered, so a restart loses nothing. When the last signature arrives, the
signed charter replaces the draft. Members do not trust this side, and `applicant.py` checks everything that it says.
"""

import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from swarm.charter import files
from swarm.charter.checks import fold_name
from swarm.charter.cosigning import Signature, is_canonical_hex, verify_signature
from swarm.charter.documents import read_document
from swarm.charter.manifest import CROSSING_MEMBERS, Founders, Genesis, Mean, Member, Region
from swarm.charter.member_cap import weights_for_remaining
from swarm.charter.needs import replaces_keys
from swarm.charter.rules import check_charter
from swarm.charter.signing import CHARTER_DOMAIN, SignedCharter, canonical_bytes, run_id
from swarm.clock import WallClock
from swarm.errors import CharterError, ProtocolError, StateError, UsageError
from swarm.governance.invitations import (
    NOT_BEGUN,
    NOT_BEGUN_WITH_RECOVERY_KEYS,
    UNKNOWN,
    USED,
    VALID_S,
    read_reply,
    ticket_of,
)
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.invite import SECRET_BYTES
from swarm.storage.disk import replace_file
from swarm.versioning import serialization

INVITATIONS_NAME = "invitations.json"


class Invitee(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One member's entry in `invitations.json`."""

    name: str
    country: str
    secret: bytes = b""
    expires: int = 0
    """The deadline for the first reply, in Unix seconds. A member that has replied in time may sign later."""
    key: PeerId = PeerId("")
    peer: PeerId = PeerId("")
    signature: str = ""
    declines: bool = False
    recovery_key: PeerId = PeerId("")

    @property
    def keys(self) -> set[PeerId]:
        """All keys that this member has sent."""
        return {key for key in (self.key, self.peer, self.recovery_key) if key}

    @property
    def status(self) -> wire.SigningStatus:
        """How far this member has come. "here" means that it has sent its keys, but has not signed."""
        if self.signature:
            return "signed"
        if self.declines:
            return "declined"
        return "here" if self.key else "invited"


def membership_tables(
    keys: Mapping[str, tuple[PeerId, PeerId]], recovery_keys: Mapping[str, PeerId] | None = None
) -> tuple[tuple[Member, ...], Founders, Genesis]:
    """Return the charter's tables for equal members, each of which is a founder and has one voting peer.

    `Genesis` is the table that names the voters of the first round.

    Args:
        keys: for each member's name, its own key and that of its peer.
        recovery_keys: the recovery keys of the members that have one, by name.
    """
    recovery_keys = recovery_keys or {}
    members = tuple(
        Member(name=name, key=key, recovery_key=recovery_keys.get(name, PeerId(""))) for name, (key, _) in keys.items()
    )
    more_than_two_thirds = 2 * len(keys) // 3 + 1
    founders = Founders(keys=tuple(member.key for member in members), threshold=more_than_two_thirds)
    genesis = Genesis(peers=tuple(peer for _, peer in keys.values()), members=tuple(keys))
    return members, founders, genesis


def has_small_region(regions: Sequence[Region], countries: Sequence[str]) -> bool:
    """Return whether, with members in these countries, some region has too few to hide each one's update.

    An unmasked sum of updates may leave its region only if at least `CROSSING_MEMBERS` members contribute to it.
    """
    if len(regions) <= 1:
        return False
    for region in regions:
        members = sum(1 for country in countries if country in region.jurisdictions)
        if 0 < members < CROSSING_MEMBERS:
            return True
    return False


def save_invitees(charter: Path, invitees: Sequence[Invitee]) -> None:
    """Write `invitations.json` beside the charter. Only its owner can read it, because it holds the secrets."""
    replace_file(charter.with_name(INVITATIONS_NAME), [serialization.to_json(list(invitees))], mode=0o600)


def is_draft(charter: Path) -> bool:
    """Return whether a charter is still waiting for its invited members."""
    return charter.with_name(INVITATIONS_NAME).exists() and not files.read(charter).signatures


class Draft:
    """A charter that is waiting for its members' keys and signatures."""

    def __init__(self, path: Path, wall_clock: WallClock, renew: Sequence[str] = (), drop: Sequence[str] = ()) -> None:
        """Load the draft at `path`, and replace its expired invitations. Raises TapestryError.

        Args:
            renew: the members that get a new invitation in any case.
            drop: the members to remove from the draft.
        """
        self._path = path
        self._wall_clock = wall_clock
        self._template = files.read(path).charter
        """The charter as it was drafted, with placeholders for the members' keys."""
        self.invitees = self._prepare_invitees(renew, drop)
        self._index_by_ticket = {
            ticket_of(invitee.secret).peer_id: index for index, invitee in enumerate(self.invitees)
        }

        self.charter = self._template
        """The charter with the keys that have arrived so far."""
        # There is nothing to sign until all keys are in, so these three are empty until then.
        self.run_id = ""
        self._signed_bytes = b""
        self._charter_text = b""

        self._rebuild_charter()
        self._check_charter(has_dropped=bool(drop))
        self._save()

    def _prepare_invitees(self, renew: Sequence[str], drop: Sequence[str]) -> list[Invitee]:
        """Return the stored invitees without the dropped ones, and with new secrets for renewed or expired ones."""
        stored = self._load_invitees()
        _require_invited(renew, candidates=stored, invitees=stored)
        # A member that an earlier start has dropped may still be on the command line, so check against the draft.
        _require_invited(drop, candidates=self._template.members, invitees=stored)

        dropped = set(map(fold_name, drop))
        renewed = set(map(fold_name, renew))
        invitees = [invitee for invitee in stored if fold_name(invitee.name) not in dropped]
        for index, invitee in enumerate(invitees):
            if fold_name(invitee.name) in renewed or self._has_expired(invitee):
                invitees[index] = self._invite_again(invitee)
        return invitees

    @property
    def statuses(self) -> tuple[tuple[str, wire.SigningStatus], ...]:
        """Each member's name and status."""
        return tuple((invitee.name, invitee.status) for invitee in self.invitees)

    @property
    def is_signed(self) -> bool:
        """Whether all members have signed, so that the run can begin."""
        return all(invitee.signature for invitee in self.invitees)

    @property
    def not_begun(self) -> wire.Refusal:
        """The answer to any request but a reply, which also tells members whether to name a recovery key."""
        return NOT_BEGUN_WITH_RECOVERY_KEYS if replaces_keys(self._template) else NOT_BEGUN

    def answer(self, request: wire.AnswerInvitation) -> wire.Signing | wire.Refusal:
        """Store a member's keys and signature, and answer with everybody's status and, if it is new, the charter.

        Raises:
            ProtocolError: the reply is forged.
            StateError: it cannot be stored.
        """
        reply = read_reply(request.reply)
        key = request.reply.author
        index = self._index_by_ticket.get(reply.ticket)
        if index is None or self._has_expired(self.invitees[index]):
            return UNKNOWN
        invitee = self.invitees[index]
        if invitee.key not in ("", key):
            return USED
        if any({key, reply.peer, reply.recovery_key} & other.keys for other in self.invitees if other is not invitee):
            return wire.Refusal("shared_key", "another member has these keys: give each its own --state")
        if request.signature and not is_canonical_hex(request.signature):
            raise ProtocolError("a signature that is not 128 hexadecimal digits")

        if not self.is_signed:  # a signed charter is final
            self._store_reply(index, key, reply, request.signature)
        # `request.known` is the run id of the charter that the member has agreed to. Ours is "" until all keys are in.
        is_new_to_member = self.run_id not in ("", request.known)
        charter_text = self._charter_text if is_new_to_member else b""
        return wire.Signing(self.statuses, charter_text, self.invitees[index].signature)

    def _store_reply(self, index: int, key: PeerId, reply: wire.Reply, signature: str) -> None:
        previous = self.invitees[index]
        recovery_key = reply.recovery_key if replaces_keys(self._template) else PeerId("")
        self.invitees[index] = replace(
            previous, key=key, peer=reply.peer, recovery_key=recovery_key, declines=reply.declines
        )
        if (key, reply.peer, recovery_key) != (previous.key, previous.peer, previous.recovery_key):
            self._rebuild_charter()

        may_sign = self.run_id and not previous.signature
        if may_sign and verify_signature(key, signature, CHARTER_DOMAIN, self._signed_bytes):
            self.invitees[index] = replace(self.invitees[index], signature=signature)
        if self.invitees[index] != previous:
            self._save()

    def _load_invitees(self) -> list[Invitee]:
        list_path = self._path.with_name(INVITATIONS_NAME)
        try:
            data = read_document(list_path, files.MAX_CHARTER_BYTES, CharterError)
            invitees = msgspec.json.decode(data, type=list[Invitee])
        except msgspec.DecodeError as error:
            raise StateError(f"{list_path} is damaged ({error}): found the run again") from None
        for invitee in invitees:
            if not self._template.region_of(invitee.country):
                raise UsageError(
                    f"{self._path} has no region for {invitee.name}'s country {invitee.country!r} in {list_path}: "
                    "mend one"
                )
        return invitees

    def _invite_again(self, invitee: Invitee) -> Invitee:
        secret = secrets.token_bytes(SECRET_BYTES)
        expires = int(self._wall_clock()) + VALID_S
        return Invitee(name=invitee.name, country=invitee.country, secret=secret, expires=expires)

    def _has_expired(self, invitee: Invitee) -> bool:
        return not invitee.key and self._wall_clock() >= invitee.expires

    def _check_charter(self, *, has_dropped: bool) -> None:
        """Raise CharterError if the charter is not valid for the members that remain."""
        try:
            check_charter(self.charter)
            is_small = has_small_region(self.charter.regions, [invitee.country for invitee in self.invitees])
            if has_dropped and is_small and isinstance(self.charter.aggregation, Mean):
                raise CharterError("a region would have too few members for its sum to cross a border")
        except CharterError as error:
            remedy = ". Keep all members, or found the run again" if has_dropped else ""
            raise CharterError(f"{error}{remedy}") from None

    def _rebuild_charter(self) -> None:
        """Put the keys received so far into the draft, and drop the signatures that were made for any other charter."""
        template = self._template
        members_with_peers = zip(template.members, template.genesis.peers, strict=False)
        placeholders = {member.name: (member.key, peer) for member, peer in members_with_peers}
        keys: dict[str, tuple[PeerId, PeerId]] = {}
        for invitee in self.invitees:
            if invitee.name not in placeholders:
                raise UsageError(f"the members in {self._path} were changed: undo that, or found the run again")
            keys[invitee.name] = (invitee.key, invitee.peer) if invitee.key else placeholders[invitee.name]
        recovery_keys = {invitee.name: invitee.recovery_key for invitee in self.invitees}
        members, founders, genesis = membership_tables(keys, recovery_keys)
        weights = template.weights
        if len(members) < len(template.members):
            weights = weights_for_remaining(weights, len(members), template.quorum.faults)
        self.charter = replace(template, members=members, founders=founders, genesis=genesis, weights=weights)

        self.run_id = ""
        self._signed_bytes = b""
        self._charter_text = b""
        if all(invitee.key for invitee in self.invitees):
            self.run_id = run_id(self.charter)
            self._signed_bytes = canonical_bytes(self.charter)
            self._charter_text = files.encode_toml(SignedCharter(charter=self.charter)).encode()

        for index, invitee in enumerate(self.invitees):
            if not invitee.signature:
                continue
            if not verify_signature(invitee.key, invitee.signature, CHARTER_DOMAIN, self._signed_bytes):
                self.invitees[index] = replace(invitee, signature="")

    def _save(self) -> None:
        save_invitees(self._path, self.invitees)
        if self.is_signed:
            signatures = tuple(Signature(key=invitee.key, signature=invitee.signature) for invitee in self.invitees)
            text = files.encode_toml(SignedCharter(charter=self.charter, signatures=signatures))
            replace_file(self._path, [text.encode()])


def _require_invited(names: Sequence[str], candidates: Sequence[Invitee | Member], invitees: Sequence[Invitee]) -> None:
    """Raise a UsageError, which lists the invitees, unless each of the names is that of a candidate."""
    known_names = {fold_name(candidate.name) for candidate in candidates}
    for name in names:
        if fold_name(name) not in known_names:
            members = ", ".join(invitee.name for invitee in invitees)
            raise UsageError(f"{name!r} is not invited: the members are {members}")
