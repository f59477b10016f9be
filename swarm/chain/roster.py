"""Verifies the roster of an attempt: the leader's signed list of the peers that take part.

A roster consists of *joins*, the peers' signed requests to take part (`joins.py`), and of *compact entries*, which are
unsigned summaries of joins (`compact_entries.py`). Every peer sorts them by peer id and derives the same weights, so
that an *index* into the roster means the same peer everywhere. A set of participants, such as the contributors to one
chunk, travels as a *bitmap* over those indices.

A *party* is what a mean counts as one. That is a member with all its peers if the charter has
`aggregation.peers_per_member`, and otherwise a single peer.
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from statistics import median_high

import blake3

from swarm.chain.compact_entries import COMPACT_ENTRY_BYTES, unpack_entries
from swarm.chain.joins import read_join
from swarm.chain.member_turns import take_turns
from swarm.chain.owner_statements import read_statements
from swarm.chain.participant import Participant
from swarm.chain.run import Run
from swarm.chain.verdicts import Standing, credited_tokens, standings
from swarm.chain.volunteer_weights import cap_unchecked_volunteers
from swarm.chain.vote_weights import VoteWeights, assign_vote_weights
from swarm.charter.admission import may_vote
from swarm.charter.epochs import RulesId
from swarm.compat.records import RecordFormat, format_of
from swarm.errors import ProtocolError, RulesApartError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import Buffer
from swarm.vector.weights import effective_peers

_CACHED_BITMAPS = 64
_CACHED_ROSTERS = 4
"""A peer reads the same roster up to four times: when it is closed, proposed, voted for and committed."""
_MAX_CACHED_ROSTER_BYTES = 8 * 1024 * 1024
"""Longer rosters are not cached. 4096 joins take about 5 MB."""


@dataclass(frozen=True, eq=False)
class Roster:
    """The verified participants of one attempt, sorted by peer id.

    Rosters compare by identity. All readers of the same bytes share one instance, and so its cached properties.
    """

    round: int
    ballot: wire.Ballot
    participants: tuple[Participant, ...]
    weights: tuple[int, ...]
    """Each participant's weight in a mean, which matters only if it contributes."""
    digest: bytes = b""
    """The SHA-256 of the bytes that the leader signed."""
    capped: tuple[str, ...] = ()
    """The members whose weights the charter's cap has lowered."""
    refused: tuple[wire.Sealed, ...] = ()
    """Verified statements of owners whose means were refused (`owner_statements.py`)."""
    format: RecordFormat = field(default_factory=RecordFormat)
    """The rules for this roster's record, which depend on the release that made it."""
    sites: Mapping[PeerId, int] = field(default_factory=dict[PeerId, int])
    """With `quorum.spread`, a site number for each peer. Peers behind the same IP address share one."""
    credited_tokens: Mapping[PeerId, int] = field(default_factory=dict[PeerId, int])
    """The tokens from which the weights follow: those that each peer claims, unless spot checks limit them."""
    envelope: wire.Sealed | None = field(default=None, repr=False)
    """The roster as its leader signed it."""
    counts_members: bool = False
    """Whether the parties are members instead of single peers."""

    @cached_property
    def index(self) -> dict[PeerId, int]:
        """The index of each peer."""
        return {participant.peer: index for index, participant in enumerate(self.participants)}

    @cached_property
    def peers(self) -> tuple[PeerId, ...]:
        """The peer at each index."""
        return tuple(participant.peer for participant in self.participants)

    @cached_property
    def parties(self) -> tuple[str, ...]:
        """The party at each index."""
        if self.counts_members:
            return tuple(participant.member for participant in self.participants)
        return self.peers

    def by_party(self, indices: Iterable[int]) -> list[list[int]]:
        """Divide these indices into one list for each party among them."""
        indices_by_party: dict[str, list[int]] = {}
        for index in indices:
            indices_by_party.setdefault(self.parties[index], []).append(index)
        return list(indices_by_party.values())

    def weights_by_party(self, indices: Iterable[int]) -> Counter[str]:
        """Return the weight that each party has among these indices."""
        weights = Counter[str]()
        for index in indices:
            weights[self.parties[index]] += self.weights[index]
        return weights

    def parties_with_half_weight(self, indices: Iterable[int]) -> set[str]:
        """Return the parties that have at least half of their weight among these contributors."""
        present = self.weights_by_party(indices)
        return {party for party, weight in present.items() if 2 * weight >= self._party_weights[party]}

    @cached_property
    def _party_weights(self) -> Counter[str]:
        return self.weights_by_party(self.contributors(self.update_bitmap))

    @cached_property
    def signed(self) -> Roster:
        """A roster of only the participants with signed joins. Its indices differ from this roster's."""
        return self.only(lambda participant: not participant.is_compact)

    def only(self, is_kept: Callable[[Participant], bool]) -> Roster:
        """Return a roster of only some participants. Its indices differ from this roster's."""
        indices = [index for index, participant in enumerate(self.participants) if is_kept(participant)]
        participants = tuple(self.participants[index] for index in indices)
        weights = tuple(self.weights[index] for index in indices)
        return replace(self, participants=participants, weights=weights)

    @cached_property
    def standing(self) -> dict[PeerId, Standing]:
        """Whether each peer has passed or failed its spot checks, or is unchecked, by the verdicts in this roster."""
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
        """The deadline of the all-reduce, which is the median of the parties' deadlines in their joins.

        All peers must use the same one. A peer with a shorter deadline would drop honest peers that wait for others.
        """
        parties = self.by_party(range(len(self.participants)))
        return median_high(max(self.participants[index].reduce_s for index in party) for party in parties)

    @cached_property
    def vote_weights(self) -> VoteWeights:
        """The weights of these peers in a vote among themselves, without witnesses."""
        members = {participant.peer: participant.member for participant in self.participants}
        return assign_vote_weights(self.peers, (), members)

    def is_contributor(self, peer: PeerId) -> bool:
        """Return whether a peer is in this roster with an update."""
        return peer in self.index and self.participants[self.index[peer]].contributes

    def is_surplus(self, peer: PeerId) -> bool:
        """Return whether a peer has announced an update that this roster leaves out, as it is not that peer's turn."""
        return peer in self.index and self.participants[self.index[peer]].is_surplus

    @cached_property
    def trainers(self) -> tuple[int, ...]:
        """The indices of the contributors that claim any tokens."""
        return tuple(index for index, entry in enumerate(self.participants) if entry.contributes and entry.tokens)

    def claimed_tokens(self) -> list[int]:
        """Return the tokens that each of the `trainers` claims."""
        return [self.participants[index].tokens for index in self.trainers]

    def share_asking_for_momentum(self) -> float:
        """Return the share of the `trainers`' weight that asks for outer momentum."""
        total_weight = sum(self.weights[index] for index in self.trainers)
        asking_weight = sum(self.weights[index] for index in self.trainers if self.participants[index].wants_momentum)
        return asking_weight / total_weight if total_weight else 0.0

    def parties_of(self, indices: Iterable[int]) -> list[str]:
        """Return the party at each of these indices."""
        return [self.parties[index] for index in indices]

    # --- bitmaps ------------------------------------------------------------------------------------------------------

    @property
    def bitmap_bytes(self) -> int:
        return (len(self.participants) + 7) // 8

    def bitmap(self, indices: Iterable[int]) -> bytes:
        """Encode distinct indices as a bitmap."""
        return sum(1 << index for index in indices).to_bytes(self.bitmap_bytes, "little")

    @cached_property
    def update_bitmap(self) -> bytes:
        """The bitmap of all participants that bring an update."""
        return self.bitmap(index for index, participant in enumerate(self.participants) if participant.contributes)

    def contributors(self, bitmap: bytes) -> tuple[int, ...]:
        """Decode a bitmap of contributors into indices.

        Raises:
            ProtocolError: The bitmap has the wrong length, or names a participant without an update.
        """
        indices = self._indices_by_bitmap.get(bitmap)
        if indices is not None:
            return indices

        if len(bitmap) != self.bitmap_bytes:
            raise ProtocolError(f"a contributor bitmap of {len(bitmap)} bytes, expected {self.bitmap_bytes}")
        bits = int.from_bytes(bitmap, "little")
        if bits & ~int.from_bytes(self.update_bitmap, "little"):
            raise ProtocolError("a contributor bitmap names a peer that contributes nothing")

        lowest_digit_first = f"{bits:b}"[::-1]
        indices = tuple([index for index, digit in enumerate(lowest_digit_first) if digit == "1"])
        if len(self._indices_by_bitmap) < _CACHED_BITMAPS:
            self._indices_by_bitmap[bitmap] = indices
        return indices

    def effective_peers(self, bitmaps: Sequence[bytes]) -> tuple[float, ...]:
        """Return how many equally weighted peers each of these means is worth. The outer rate may depend on that."""
        by_bitmap = {bitmap: self._effective_peers_among(self.contributors(bitmap)) for bitmap in set(bitmaps)}
        return tuple(by_bitmap[bitmap] for bitmap in bitmaps)

    def _effective_peers_among(self, indices: Sequence[int]) -> float:
        party_weights = list(self.weights_by_party(indices).values())
        # A member's further peers count only as far as they lower the mean's variance. So if one of n members adds any
        # number of them, the factor stays below n / (n - 1). It is exactly 1 if every party is a single peer.
        variance_of_parties = sum(weight**2 for weight in party_weights)
        variance_of_peers = sum(self.weights[index] ** 2 for index in indices)
        return effective_peers(party_weights) * (variance_of_parties / max(1, variance_of_peers))

    def may_cross(self, indices: Iterable[int], min_members: int) -> bool:
        """Return whether a mean over these participants may go to every region.

        A peer that knows a mean and its own region's part can compute the other regions' part. So each region in the
        mean must have at least `min_members` distinct members.
        """
        return min_members <= 1 or all(count >= min_members for count in self.members_by_region(indices).values())

    def has_most_weight(self, indices: Iterable[int], min_members: int) -> bool:
        """Return whether these contributors have more than half of the weight that can enter a mean.

        That excludes the regions which have fewer than `min_members` members with an update.
        """
        return 2 * sum(self.weights[index] for index in indices) > self._countable_weight(min_members)

    def _countable_weight(self, min_members: int) -> int:
        if min_members not in self._countable_weights:
            contributors = self.contributors(self.update_bitmap)
            members = self.members_by_region(contributors)
            countable = (index for index in contributors if members[self.participants[index].region] >= min_members)
            self._countable_weights[min_members] = sum(self.weights[index] for index in countable)
        return self._countable_weights[min_members]

    def members_by_region(self, indices: Iterable[int]) -> dict[str, int]:
        """Return the number of distinct members among these participants in each region."""
        by_region: dict[str, set[str]] = {}
        for index in indices:
            participant = self.participants[index]
            by_region.setdefault(participant.region, set()).add(participant.member)
        return {region: len(members) for region, members in by_region.items()}

    def members_in(self, bitmap: bytes) -> int:
        """Return the number of distinct members among the contributors in a bitmap."""
        count = self._member_counts_by_bitmap.get(bitmap)
        if count is None:
            count = len({self.participants[index].member for index in self.contributors(bitmap)})
            if len(self._member_counts_by_bitmap) < _CACHED_BITMAPS:
                self._member_counts_by_bitmap[bitmap] = count
        return count

    @cached_property
    def _indices_by_bitmap(self) -> dict[bytes, tuple[int, ...]]:
        """The cache of `contributors`. It is asked about every chunk, but a round has few different bitmaps."""
        return {}

    @cached_property
    def _countable_weights(self) -> dict[int, int]:
        """The cache of `_countable_weight`."""
        return {}

    @cached_property
    def _member_counts_by_bitmap(self) -> dict[bytes, int]:
        """The cache of `members_in`."""
        return {}


def result_digest(contributors: bytes, data: Buffer) -> bytes:
    """Return the 32-byte digest of a chunk's result, which covers its bytes and the bitmap of its contributors.

    Without the bitmap, two peers could agree on the bytes and still keep different residuals.
    """
    return blake3.blake3(len(contributors).to_bytes(4, "little") + contributors).update(data).digest()


def read_roster(sealed: wire.Sealed, run: Run, base_digest: bytes) -> Roster:
    """Verify and decode a roster, each of whose joins must be signed for this very ballot and base.

    This is a pure function, so valid rosters are cached.

    Raises:
        ProtocolError: The roster is invalid, or its weights cannot keep the charter's cap.
    """
    read = _cached_read_roster if len(sealed.payload) <= _MAX_CACHED_ROSTER_BYTES else _read_roster
    return read(sealed, run, base_digest)


def _read_roster(sealed: wire.Sealed, run: Run, base_digest: bytes) -> Roster:
    roster = wire.unseal(sealed, wire.Roster)
    if roster.ballot.leader != sealed.author or roster.run_id != run.id:
        raise ProtocolError("a roster that is not its leader's, or of another run")
    if roster.rules != run.rules.in_force:
        raise RulesApartError(
            f"a roster under {describe_rules(roster.rules)}; here it is {describe_rules(run.rules.in_force)}"
        )
    participants, record_format = _read_participants(roster, run, base_digest)

    check_next_leader(run, participants)
    if run.verifies_means and all(participant.peer != sealed.author for participant in participants):
        raise ProtocolError("a roster without its leader")
    # A record is verified without a clock, so the most that can be demanded is a moment when all passports were valid.
    latest_start_s = max(participant.valid_from_s for participant in participants)
    earliest_expiry_s = min(participant.expires_s for participant in participants)
    if latest_start_s >= earliest_expiry_s:
        raise ProtocolError("a roster with a passport that had expired before another one in it began")

    counts_members = run.charter.peers_per_member > 0
    if counts_members:
        participants = take_turns(run.charter, roster.round, participants)
    weighted = [entry for entry in participants if record_format.has_weight(contributes=entry.contributes)]
    if run.charter.weights.audited:
        tokens = credited_tokens(participants)
    else:
        tokens = {participant.peer: participant.tokens for participant in participants}
    weights, capped = _assign_weights(run, participants, weighted, tokens)
    weights = cap_unchecked_volunteers(run.charter, participants, weights)

    read_statements(roster.refused, run.id)  # raises if one is invalid
    digest = hashlib.sha256(sealed.payload).digest()
    sites = sites_of(run, participants, roster.same_address)
    return Roster(
        round=roster.round,
        ballot=roster.ballot,
        participants=participants,
        weights=weights,
        digest=digest,
        capped=capped,
        refused=roster.refused,
        format=record_format,
        sites=sites,
        credited_tokens=tokens,
        envelope=sealed,
        counts_members=counts_members,
    )


_cached_read_roster = lru_cache(_CACHED_ROSTERS)(_read_roster)


def check_next_leader(run: Run, participants: Sequence[Participant]) -> None:
    """Raise `ProtocolError` unless one of a roster's participants could lead the next round."""
    dialable = [participant for participant in participants if participant.dialable]
    if not dialable:
        raise ProtocolError("a roster in which nobody can be dialled")
    if not any(may_vote(run.charter, participant.member) for participant in dialable):
        raise ProtocolError("a roster in which no admitted peer can be dialled, and volunteers do not lead this run")


def _read_participants(
    roster: wire.Roster, run: Run, base_digest: bytes
) -> tuple[tuple[Participant, ...], RecordFormat]:
    """Verify a roster's joins and compact entries. Return them sorted by peer id, with the format of their release."""
    count = len(roster.joins) + len(roster.short_seats) // COMPACT_ENTRY_BYTES
    if not 1 <= count <= wire.MAX_PEERS:
        raise ProtocolError(f"a roster of {count} peers")

    by_peer = {participant.peer: participant for participant in unpack_entries(roster.short_seats, run)}
    joins = [read_join(signed_join, run) for signed_join in roster.joins]
    record_format = format_of(run.charter, roster, [join for join, _ in joins])
    for join, participant in joins:
        # A join is a promise for one ballot only, so a leader must not be able to reuse it in another.
        if (join.round, join.ballot, join.base_digest) != (roster.round, roster.ballot, base_digest):
            raise ProtocolError("a roster with a join for another round, ballot or base")
        if join.rules != roster.rules:
            raise ProtocolError(
                f"a roster under {describe_rules(roster.rules)} with a join under {describe_rules(join.rules)}"
            )
        by_peer[participant.peer] = participant
    if len(by_peer) != count:
        raise ProtocolError("a roster with a peer in it twice")
    return tuple(by_peer[peer] for peer in sorted(by_peer)), record_format


def _assign_weights(
    run: Run, participants: tuple[Participant, ...], weighted: Sequence[Participant], tokens: Mapping[PeerId, int]
) -> tuple[tuple[int, ...], tuple[str, ...]]:
    """Return each participant's weight, which is 0 outside `weighted`, and the members that the cap has lowered.

    Raises:
        ProtocolError: No weights can keep the charter's cap.
    """
    if not weighted:
        return (0,) * len(participants), ()

    peers = [participant.peer for participant in weighted]
    claims = [tokens[peer] for peer in peers]
    members = [participant.member for participant in weighted]
    try:
        weight_of = dict(zip(peers, run.weights(claims, members), strict=True))
    except ValueError as error:
        cap_percent = run.charter.weights.cap_percent
        if len(set(members)) * cap_percent < 100:
            cause = f"too few members have brought an update, because each one's share is capped at {cap_percent} %"
            raise ProtocolError(cause) from None
        raise ProtocolError(f"this roster cannot keep the charter's cap: {error}") from None
    weights = tuple(weight_of.get(participant.peer, 0) for participant in participants)
    return weights, run.capped(claims, members)


def median_votes_of(run: Run, participants: Sequence[Participant], counted: Sequence[int]) -> list[int]:
    """Return `Run.median_votes` for the participants with the indices in `counted`.

    The cap on unchecked volunteers applies to their votes too, because keys are free.
    """
    members = [participants[index].member for index in counted]
    vote_of = dict(zip(counted, run.median_votes(members), strict=True))
    votes = tuple(vote_of.get(index, 0) for index in range(len(participants)))
    with suppress(ProtocolError):  # only volunteers have trained, and the charter caps each member
        votes = cap_unchecked_volunteers(run.charter, participants, votes)
    return [votes[index] for index in counted]


def reference_tokens_of(run: Run, participants: Sequence[Participant]) -> int:
    """Return `Run.reference_tokens` for a roster's participants."""
    trainers = [index for index, entry in enumerate(participants) if entry.contributes and entry.tokens]
    tokens = [participants[index].tokens for index in trainers]
    return run.reference_tokens(tokens, median_votes_of(run, participants, trainers))


def sites_of(run: Run, participants: Sequence[Participant], same_address: Sequence[Sequence[int]]) -> dict[PeerId, int]:
    """Return a site number for each peer, which peers at the same address share. It is empty without `quorum.spread`.

    Raises:
        ProtocolError: A group in `same_address` has fewer than two indices, or an index is out of range or repeated.
    """
    return sites_of_peers(run, [participant.peer for participant in participants], same_address)


def sites_of_peers(run: Run, peers: Sequence[PeerId], same_address: Sequence[Sequence[int]]) -> dict[PeerId, int]:
    """Like `sites_of`, given only the sorted ids of all of a roster's peers."""
    if not run.charter.quorum.spread:
        peers = ()  # nobody has a site, so any group is invalid

    grouped = [index for group in same_address for index in group]
    are_groups = all(len(group) >= 2 for group in same_address)
    are_in_range = all(0 <= index < len(peers) for index in grouped)
    if not are_groups or not are_in_range or len(set(grouped)) != len(grouped):
        raise ProtocolError("a roster whose groups by address are not groups of its participants")

    # A site is numbered by its first peer.
    site_of_index = {index: group[0] for group in same_address for index in group}
    return {peer: site_of_index.get(index, index) for index, peer in enumerate(peers)}


def describe_rules(rules: RulesId) -> str:
    """Describe a set of rules in a few words, for a message."""
    amendment = f" ({rules.amendment.hex()[:8]})" if rules.amendment else ""
    revocations = rules.revocations.hex()[:8] or "empty"
    return f"epoch {rules.epoch}{amendment}, revocation list {revocations}"


def packed_bitmaps(contributors: Sequence[bytes]) -> tuple[tuple[bytes, ...], tuple[int, ...]]:
    """Return the distinct bitmaps among the chunks' contributors, and for each chunk the position of its bitmap."""
    position_of = {bitmap: position for position, bitmap in enumerate(dict.fromkeys(contributors))}
    return tuple(position_of), tuple(position_of[bitmap] for bitmap in contributors)


def unpacked_bitmaps(bitmaps: Sequence[bytes], positions: Sequence[int]) -> tuple[bytes, ...] | None:
    """Undo `packed_bitmaps`. Return None if a position is out of range."""
    if min(positions) < 0 or max(positions) >= len(bitmaps):
        return None
    return tuple(bitmaps[position] for position in positions)
