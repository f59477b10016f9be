"""A run whose members have yet to sign its charter, as its bootstrap node keeps it.

    FOLDER/charter.toml       the draft: unsigned, and with placeholders for the members' keys
    FOLDER/invitations.json   each member's secret, and its keys and signature once it has sent them

A reply is on disk before it is answered, so a restart loses nothing. The last signature replaces the draft by the
signed charter. Members do not trust this side: `applicant.py` checks all that it says.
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
from swarm.charter.manifest import CROSSING_MEMBERS, Charter, Founders, Genesis, Mean, Member, Region
from swarm.charter.rules import check_charter
from swarm.charter.signing import CHARTER_DOMAIN, SignedCharter, canonical_bytes, run_id
from swarm.clock import WallClock
from swarm.errors import CharterError, ProtocolError, StateError, UsageError
from swarm.governance.invitations import UNKNOWN, USED, VALID_S, read_reply, ticket_of
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.invite import SECRET_BYTES
from swarm.storage.disk import replace_file

INVITATIONS_NAME = "invitations.json"


class Invitee(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    name: str
    country: str
    secret: bytes = b""
    expires: int = 0
    """Unix seconds. A member that has come in time may sign later."""
    key: PeerId = PeerId("")
    peer: PeerId = PeerId("")
    signature: str = ""
    declines: bool = False

    @property
    def status(self) -> wire.SigningStatus:
        return "signed" if self.signature else "declined" if self.declines else "here" if self.key else "invited"


def membership_tables(keys: Mapping[str, tuple[PeerId, PeerId]]) -> tuple[tuple[Member, ...], Founders, Genesis]:
    """The tables of equal members: each is a founder with one voter. `keys` are the member's and the peer's."""
    members = tuple(Member(name=name, key=key) for name, (key, _) in keys.items())
    founders = Founders(keys=tuple(each.key for each in members), threshold=2 * len(keys) // 3 + 1)
    return members, founders, Genesis(peers=tuple(peer for _, peer in keys.values()), members=tuple(keys))


def has_small_region(regions: Sequence[Region], countries: Sequence[str]) -> bool:
    """Whether members in these countries leave a region whose sum may cross a border only under masks."""
    sizes = (sum(code in region.jurisdictions for code in countries) for region in regions)
    return len(regions) > 1 and any(0 < size < CROSSING_MEMBERS for size in sizes)


def save_invitees(charter: Path, invitees: Sequence[Invitee]) -> None:
    replace_file(charter.with_name(INVITATIONS_NAME), [msgspec.json.encode(invitees)], mode=0o600)


def is_draft(charter: Path) -> bool:
    return charter.with_name(INVITATIONS_NAME).exists() and not files.read(charter).signatures


class Draft:
    def __init__(self, path: Path, wall_clock: WallClock, renew: Sequence[str] = (), drop: Sequence[str] = ()) -> None:
        """Gives new invitations to the members in `renew`, and in place of expired ones. Raises TapestryError."""
        self._path, self._wall_clock, self._drafted = path, wall_clock, files.read(path).charter
        listed = path.with_name(INVITATIONS_NAME)
        try:
            kept = msgspec.json.decode(read_document(listed, files.MAX_CHARTER_BYTES, CharterError), type=list[Invitee])
        except msgspec.DecodeError as error:
            raise StateError(f"{listed} is damaged ({error}): found the run again") from None
        if lost := next((each for each in kept if not self._drafted.region_of(each.country)), None):
            raise UsageError(f"{path} has no region for {lost.name}'s country {lost.country!r} in {listed}: mend one")
        # A member that an earlier start has dropped may still be on the command line.
        for name, known in (*((name, kept) for name in renew), *((name, self._drafted.members) for name in drop)):
            if all(fold_name(name) != fold_name(each.name) for each in known):
                raise UsageError(f"{name!r} is not invited: the members are {', '.join(each.name for each in kept)}")
        self.invitees = [each for each in kept if fold_name(each.name) not in map(fold_name, drop)]
        for at, each in enumerate(self.invitees):
            if fold_name(each.name) in map(fold_name, renew) or self._has_expired(each):
                secret, expires = secrets.token_bytes(SECRET_BYTES), int(wall_clock()) + VALID_S
                self.invitees[at] = Invitee(name=each.name, country=each.country, secret=secret, expires=expires)
        self._tickets = {ticket_of(each.secret).peer_id: at for at, each in enumerate(self.invitees)}
        self._compose()
        try:
            check_charter(self.charter)
            is_small = has_small_region(self.charter.regions, [each.country for each in self.invitees])
            if drop and is_small and isinstance(self.charter.aggregation, Mean):
                raise CharterError("a region would have too few members for its sum to cross a border")
        except CharterError as error:
            raise CharterError(f"{error}. Keep all members, or found the run again" if drop else str(error)) from None
        self._save()

    @property
    def statuses(self) -> tuple[tuple[str, wire.SigningStatus], ...]:
        return tuple((each.name, each.status) for each in self.invitees)

    @property
    def is_signed(self) -> bool:
        return all(each.signature for each in self.invitees)

    def answer(self, request: wire.AnswerInvitation) -> wire.Signing | wire.Refusal:
        """Raises ProtocolError for a forged reply, and StateError if the disk refuses."""
        reply, key = read_reply(request.reply), request.reply.author
        at = self._tickets.get(reply.ticket)
        if at is None or self._has_expired(before := self.invitees[at]):
            return UNKNOWN
        if before.key not in ("", key):
            return USED
        if any({key, reply.peer} & {each.key, each.peer} for each in self.invitees if each is not before):
            return wire.Refusal("shared_key", "another member has these keys: give each its own --state")
        if request.signature and not is_canonical_hex(request.signature):
            raise ProtocolError("a signature that is not 128 hexadecimal digits")
        if not self.is_signed:
            self.invitees[at] = replace(before, key=key, peer=reply.peer, declines=reply.declines)
            if (key, reply.peer) != (before.key, before.peer):
                self._compose()
            if (
                self.run_id
                and not before.signature
                and verify_signature(key, request.signature, CHARTER_DOMAIN, self._message)
            ):
                self.invitees[at] = replace(self.invitees[at], signature=request.signature)
            if self.invitees[at] != before:
                self._save()
        is_new = self.run_id not in ("", request.known)
        return wire.Signing(self.statuses, self._text if is_new else b"", self.invitees[at].signature)

    def _has_expired(self, invitee: Invitee) -> bool:
        return not invitee.key and self._wall_clock() >= invitee.expires

    def _compose(self) -> None:
        """Puts the keys into the draft. Signatures under any other charter are dropped."""
        drafted = self._drafted
        stand_ins = {
            each.name: (each.key, peer) for each, peer in zip(drafted.members, drafted.genesis.peers, strict=False)
        }
        if any(each.name not in stand_ins for each in self.invitees):
            raise UsageError(f"the members in {self._path} were changed: undo that, or found the run again")
        keys = {each.name: (each.key, each.peer) if each.key else stand_ins[each.name] for each in self.invitees}
        members, founders, genesis = membership_tables(keys)
        self.charter: Charter = replace(drafted, members=members, founders=founders, genesis=genesis)
        self.run_id, self._message, self._text = "", b"", b""
        if all(each.key for each in self.invitees):
            self.run_id, self._message = run_id(self.charter), canonical_bytes(self.charter)
            self._text = files.encode_toml(SignedCharter(charter=self.charter)).encode()
        for at, each in enumerate(self.invitees):
            if each.signature and not verify_signature(each.key, each.signature, CHARTER_DOMAIN, self._message):
                self.invitees[at] = replace(each, signature="")

    def _save(self) -> None:
        save_invitees(self._path, self.invitees)
        if self.is_signed:
            signatures = tuple(Signature(key=each.key, signature=each.signature) for each in self.invitees)
            text = files.encode_toml(SignedCharter(charter=self.charter, signatures=signatures))
            replace_file(self._path, [text.encode()])
