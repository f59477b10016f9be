"""The roster of an attempt: a leader's sealed list of joins and short seats, checked, in one order at every peer."""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from statistics import median_high

import blake3

from swarm.chain.participant import (
    COMPACT_ENTRY_BYTES,
    MAX_BPS,
    MAX_HELD_OUT,
    MAX_HELD_OUT_AGE,
    Participant,
    Standing,
    VoteWeights,
    assign_vote_weights,
    credited_tokens,
    newest_verdicts,
    read_statements,
    standings,
    unpack_entries,
)
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted, Refused
from swarm.charter.epochs import RulesId
from swarm.charter.rules import OPEN_MEMBER
from swarm.compat.records import RecordFormat, format_of
from swarm.errors import PassportError, ProtocolError, RulesApartError
from swarm.identity.peer_id import AuthorCache, PeerId
from swarm.net import wire
from swarm.net.transport import Buffer
from swarm.sovereignty.privacy import find_fault
from swarm.vector.masks import KEY_BYTES
from swarm.vector.weights import effective_peers

_REMEMBERED_BITMAPS = 64
_REMEMBERED_ROSTERS = 4
"""One round shows each peer the same roster up to four times: closed, proposed, voted for, on record."""
_REMEMBERED_ROSTER_BYTES = 8 * 1024 * 1024
"""Longer ones are read anew each time; 4096 joins are about 5 MB."""
_REMEMBERED_JOINS = 2
"""For each author. A leader reads each join twice: when it arrives, and in the roster."""
_REMEMBERED_JOIN_BYTES = 4 * 1024
"""Longer joins are read anew each time: one that carries a vote for a value is as long as that value."""


@dataclass(frozen=True, eq=False)
class Roster:
    """Seats sorted by peer id, so that an index means the same peer everywhere.

    Compared by identity. All readers of the same bytes share one instance, so its cached properties are computed once.
    """

    round: int
    ballot: wire.Ballot
    participants: tuple[Participant, ...]
    weights: tuple[int, ...]
    """Integer weight of each seat; counts only for seats that contribute."""
    digest: bytes = b""
    """SHA-256 of the bytes its leader signed."""
    capped: tuple[str, ...] = ()
    """Members whose claims the charter's cap has lowered."""
    refused: tuple[wire.Sealed, ...] = ()
    """Verified statements of owners whose means were refused (`swarm.chain.participant`)."""
    format: RecordFormat = field(default_factory=RecordFormat)
    sites: Mapping[PeerId, int] = field(default_factory=dict[PeerId, int])
    """Under `quorum.spread`, a number for every peer. Peers behind one IP address have the same one."""
    credited_tokens: Mapping[PeerId, int] = field(default_factory=dict[PeerId, int])
    """The claimed tokens that weigh. Audits may limit them."""

    @cached_property
    def index(self) -> dict[PeerId, int]:
        return {participant.peer: number for number, participant in enumerate(self.participants)}

    @cached_property
    def peers(self) -> tuple[PeerId, ...]:
        return tuple(participant.peer for participant in self.participants)

    @cached_property
    def signed(self) -> "Roster":
        """The seats that have signed joins. Its indices are not this roster's."""
        numbers = [number for number, participant in enumerate(self.participants) if not participant.is_compact]
        participants, weights = (self.participants[n] for n in numbers), (self.weights[n] for n in numbers)
        return replace(self, participants=tuple(participants), weights=tuple(weights))

    @cached_property
    def standing(self) -> dict[PeerId, Standing]:
        return standings(self.peers, (participant.verdicts for participant in self.participants))

    @cached_property
    def has_updates(self) -> bool:
        return any(participant.contributes for participant in self.participants)

    @cached_property
    def regions(self) -> dict[PeerId, str]:
        return {participant.peer: participant.region for participant in self.participants}

    @cached_property
    def undialable(self) -> frozenset[PeerId]:
        return frozenset(participant.peer for participant in self.participants if not participant.dialable)

    @cached_property
    def reduce_s(self) -> float:
        """The deadline of the all-reduce: the median of the times that its peers would wait.

        It is the same for all. A peer that gave up earlier would give up honest peers that still wait for others.
        """
        return median_high(participant.reduce_s for participant in self.participants)

    @cached_property
    def vote_weights(self) -> VoteWeights:
        """The shares of these peers in a vote among themselves, without witnesses."""
        return assign_vote_weights(
            self.peers, (), {participant.peer: participant.member for participant in self.participants}
        )

    @cached_property
    def _named(self) -> dict[bytes, tuple[int, ...]]:
        """Seats by bitmap. The chunks of a round have few different bitmaps, and each result asks for its own."""
        return {}

    @cached_property
    def _members(self) -> dict[bytes, int]:
        """Distinct members by bitmap."""
        return {}

    def is_contributor(self, peer: PeerId) -> bool:
        """Whether a peer has a seat with an update."""
        return peer in self.index and self.participants[self.index[peer]].contributes

    def contributors(self, bitmap: bytes) -> tuple[int, ...]:
        """Seat numbers in a bitmap. Raises ProtocolError for a wrong length or a seat that contributes nothing."""
        numbers = self._named.get(bitmap)
        if numbers is None:
            if len(bitmap) != self.bitmap_bytes:
                raise ProtocolError(f"a contributor bitmap of {len(bitmap)} bytes, expected {self.bitmap_bytes}")
            bits = int.from_bytes(bitmap, "little")
            if bits & ~int.from_bytes(self.update_bitmap, "little"):
                raise ProtocolError("a contributor bitmap names a peer that contributes nothing")
            numbers = tuple([number for number, digit in enumerate(f"{bits:b}"[::-1]) if digit == "1"])
            if len(self._named) < _REMEMBERED_BITMAPS:
                self._named[bitmap] = numbers
        return numbers

    def effective_peers(self, bitmaps: Sequence[bytes]) -> tuple[float, ...]:
        """The effective number of peers in each of these means. The outer rate may follow it."""
        known = {
            bitmap: effective_peers([self.weights[participant] for participant in self.contributors(bitmap)])
            for bitmap in set(bitmaps)
        }
        return tuple(known[bitmap] for bitmap in bitmaps)

    @cached_property
    def update_bitmap(self) -> bytes:
        """The bitmap of all seats that contribute."""
        return self.bitmap(number for number, participant in enumerate(self.participants) if participant.contributes)

    def bitmap(self, numbers: Iterable[int]) -> bytes:
        return sum(1 << number for number in numbers).to_bytes(self.bitmap_bytes, "little")

    @property
    def bitmap_bytes(self) -> int:
        return (len(self.participants) + 7) // 8

    def may_cross(self, numbers: Iterable[int], least_members: int) -> bool:
        """Whether a mean over these seats may go to every region.

        A peer that knows a mean and its own region's part can compute the part of the others. So each region in the
        mean must have at least `least_members` distinct members.
        """
        return least_members <= 1 or all(count >= least_members for count in self.members_by_region(numbers).values())

    def members_by_region(self, numbers: Iterable[int]) -> dict[str, int]:
        """Distinct members among these seats, by region."""
        by_region: dict[str, set[str]] = {}
        for number in numbers:
            by_region.setdefault(self.participants[number].region, set()).add(self.participants[number].member)
        return {region: len(members) for region, members in by_region.items()}

    def members_in(self, bitmap: bytes) -> int:
        """Distinct members in an aggregate."""
        count = self._members.get(bitmap)
        if count is None:
            count = len({self.participants[number].member for number in self.contributors(bitmap)})
            if len(self._members) < _REMEMBERED_BITMAPS:
                self._members[bitmap] = count
        return count


def result_digest(contributors: bytes, data: Buffer) -> bytes:
    """Digest of a result: its bytes, and the bitmap of its contributors. 32 bytes."""
    return blake3.blake3(len(contributors).to_bytes(4, "little") + contributors).update(data).digest()


def describe_rules(rules: RulesId) -> str:
    """The rules in a few words, for a message."""
    amendment = f" ({rules.amendment.hex()[:8]})" if rules.amendment else ""
    return f"epoch {rules.epoch}{amendment}, revocation list {rules.revocations.hex()[:8] or 'empty'}"


def read_join(sealed: wire.Sealed, run: Run) -> tuple[wire.Join, Participant]:
    """Decodes a join, and checks its signature and passport.

    The passport's expiry is judged elsewhere: by the clock when the join's stream is admitted and when the roster is
    closed. In a roster on record, it is judged by the other passports. A pure function of the sealed bytes and the run,
    so good joins are cached.

    Raises:
        ProtocolError: the join is not valid.
    """
    if len(sealed.payload) > _REMEMBERED_JOIN_BYTES:
        return _read_join(sealed, run)
    return _remembered_join(sealed.author, sealed, run)


def _read_join(sealed: wire.Sealed, run: Run) -> tuple[wire.Join, Participant]:
    join = wire.unseal(sealed, wire.Join)
    if join.run_id != run.id:
        raise ProtocolError("a join for another run")
    participant = participant_of(sealed.author, join)
    assert participant.passport is not None, "only short seats have none"
    match run.rules.admit(participant.passport, participant.peer, participant.valid_from_s):
        case Refused(reason):
            raise ProtocolError(f"a join with a passport that is refused: {reason}")
        case Admitted(passport):
            if passport.role != "peer":
                raise ProtocolError("a join of an observer, who takes no part")
    if run.genesis_members.get(sealed.author, passport.member) != passport.member:
        raise ProtocolError("a join of a genesis peer with another member's passport than the charter says")
    if not 0 <= join.tokens <= wire.MAX_ROUND:
        raise ProtocolError("a join with an impossible number of tokens")
    if not 0 <= join.tokens_per_s <= wire.MAX_ROUND:
        raise ProtocolError("a join with an impossible pace")
    if join.privacy is not None and (fault := find_fault(join.privacy)) is not None:
        raise ProtocolError(f"a join whose statement of privacy is none: {fault}")
    if not (0 <= join.up_bps <= MAX_BPS and 0 <= join.down_bps <= MAX_BPS):
        raise ProtocolError("a join with an impossible rate")
    if not 0 <= join.reduce_s <= wire.MAX_ROUND:
        raise ProtocolError("a join with an impossible deadline")
    if len(join.mask_key) != (KEY_BYTES if run.secure is not None and join.contributes else 0):
        raise ProtocolError("a join without the mask key that the charter's aggregation takes, or with one too many")
    if join.held_out is not None and not 0 <= join.held_out <= MAX_HELD_OUT:
        raise ProtocolError("a join with an impossible held-out loss")
    if not 0 <= join.held_out_age <= MAX_HELD_OUT_AGE:
        raise ProtocolError("a join with a held-out loss of an impossible age")
    if join.is_auxiliary and join.contributes:
        raise ProtocolError("a join of an auxiliary peer with an update")
    if join.verdicts is not None and (participant.member == OPEN_MEMBER or not join.is_auxiliary):
        raise ProtocolError("a join with verdicts, from a peer that is no member's auxiliary peer")
    newest_verdicts([join.verdicts])
    return join, participant


def participant_of(peer: PeerId, join: wire.Join) -> Participant:
    """The seat that a join asks for, with nothing verified. Raises ProtocolError if its passport cannot be read."""
    try:
        signed = passports.decode(join.passport)
    except PassportError as error:
        raise ProtocolError(str(error)) from None
    passport = signed.payload
    return Participant(
        peer=peer,
        member=passport.member,
        region=passport.region,
        contributes=join.contributes,
        dialable=join.dialable,
        tokens=join.tokens,
        up_bps=join.up_bps,
        down_bps=join.down_bps,
        reduce_s=join.reduce_s,
        tokens_per_s=join.tokens_per_s,
        mask_key=join.mask_key,
        adds_noise=join.privacy is not None,
        valid_from_s=passport.not_before,
        expires_s=passport.expires,
        passport=signed,
        is_auxiliary=join.is_auxiliary,
        is_part_time=join.is_part_time,
        leaves=join.leaves,
        is_spent=join.is_spent,
        held_out=join.held_out,
        held_out_age=join.held_out_age,
        verdicts=join.verdicts,
    )


def is_still_admitted(sealed: wire.Sealed, run: Run) -> bool:
    """Whether the rules of `run` still admit the passport of a verified join, its expiry aside."""
    signed = passports.decode(wire.decode(sealed.payload, wire.Join).passport)
    return isinstance(run.rules.admit(signed, sealed.author, signed.payload.not_before), Admitted)


_remembered_join = AuthorCache(_read_join, authors=wire.MAX_PEERS, each=_REMEMBERED_JOINS)


def read_roster(sealed: wire.Sealed, run: Run, base_digest: bytes) -> Roster:
    """Decodes a roster. Each join in it must be sealed by its author for this very ballot, on this base.

    A pure function of its arguments, cached like `read_join`.

    Raises:
        ProtocolError: the roster is not valid, or its members cannot keep the charter's cap.
    """
    read = _remembered_roster if len(sealed.payload) <= _REMEMBERED_ROSTER_BYTES else _read_roster
    return read(sealed, run, base_digest)


def _read_roster(sealed: wire.Sealed, run: Run, base_digest: bytes) -> Roster:
    roster = wire.unseal(sealed, wire.Roster)
    if roster.ballot.leader != sealed.author or roster.run_id != run.id:
        raise ProtocolError("a roster that is not its leader's, or of another run")
    if roster.rules != run.rules.in_force:
        raise RulesApartError(
            f"a roster under {describe_rules(roster.rules)}; here it is {describe_rules(run.rules.in_force)}"
        )
    count = len(roster.joins) + len(roster.short_seats) // COMPACT_ENTRY_BYTES
    if not 1 <= count <= wire.MAX_PEERS:
        raise ProtocolError(f"a roster of {count} peers")
    participants = {participant.peer: participant for participant in unpack_entries(roster.short_seats, run)}
    joins = [read_join(sealed_join, run) for sealed_join in roster.joins]
    record_format = format_of(run.charter, roster, [join for join, _ in joins])
    for join, participant in joins:
        if (join.round, join.ballot, join.base_digest) != (roster.round, roster.ballot, base_digest):
            raise ProtocolError("a roster with a join for another round, ballot or base")
        if join.rules != roster.rules:
            raise ProtocolError(
                f"a roster under {describe_rules(roster.rules)} with a join under {describe_rules(join.rules)}"
            )
        participants[participant.peer] = participant
    if len(participants) != count:
        raise ProtocolError("a roster with a peer in it twice")
    ordered = tuple(participants[peer] for peer in sorted(participants))
    if not any(participant.dialable for participant in ordered):
        raise ProtocolError("a roster in which nobody can be dialled")
    if max(participant.valid_from_s for participant in ordered) >= min(
        participant.expires_s for participant in ordered
    ):
        raise ProtocolError("a roster with a passport that had expired before another one in it began")
    counted = [participant for participant in ordered if record_format.has_weight(contributes=participant.contributes)]
    claims = (
        credited_tokens(ordered)
        if run.charter.weights.audited
        else {participant.peer: participant.tokens for participant in ordered}
    )
    weights, capped = _weights(run, ordered, counted, claims)
    read_statements(roster.refused, run.id)
    digest = hashlib.sha256(sealed.payload).digest()
    sites = sites_of(run, ordered, roster.same_address)
    return Roster(
        roster.round, roster.ballot, ordered, weights, digest, capped, roster.refused, record_format, sites, claims
    )


def sites_of(run: Run, participants: Sequence[Participant], same_address: Sequence[Sequence[int]]) -> dict[PeerId, int]:
    """Raises ProtocolError unless the groups name seats, each at most once."""
    participants = participants if run.charter.quorum.spread else ()
    first = {number: group[0] for group in same_address for number in group if 0 <= number < len(participants)}
    if len(first) != sum(max(2, len(group)) for group in same_address):
        raise ProtocolError("a roster whose groups by address are not groups of its seats")
    return {participant.peer: first.get(number, number) for number, participant in enumerate(participants)}


def _weights(
    run: Run, participants: tuple[Participant, ...], counted: Sequence[Participant], claims: Mapping[PeerId, int]
) -> tuple[tuple[int, ...], tuple[str, ...]]:
    """The weight of each seat, and the members that the cap lowers. Raises ProtocolError if it cannot be kept."""
    if not counted:
        return (0,) * len(participants), ()
    tokens, members = (
        [claims[participant.peer] for participant in counted],
        [participant.member for participant in counted],
    )
    try:
        by_peer = dict(zip((participant.peer for participant in counted), run.weights(tokens, members), strict=True))
    except ValueError as error:
        raise ProtocolError(f"this roster cannot keep the charter's cap: {error}") from None
    return tuple(by_peer.get(participant.peer, 0) for participant in participants), run.capped(tokens, members)


_remembered_roster = lru_cache(_REMEMBERED_ROSTERS)(_read_roster)


def packed_bitmaps(contributors: Sequence[bytes]) -> tuple[tuple[bytes, ...], tuple[int, ...]]:
    """The different bitmaps, and each chunk's place among them."""
    places = {bitmap: place for place, bitmap in enumerate(dict.fromkeys(contributors))}
    return tuple(places), tuple(places[bitmap] for bitmap in contributors)


def unpacked_bitmaps(bitmaps: Sequence[bytes], places: Sequence[int]) -> tuple[bytes, ...] | None:
    """Each chunk's bitmap; None if a place has none."""
    if min(places) < 0 or max(places) >= len(bitmaps):
        return None
    return tuple(bitmaps[place] for place in places)
