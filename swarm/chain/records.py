"""Defines and verifies commit records, which state what each round decided and prove it with a quorum's votes.

A `Value` is what Paxos decides: the roster, the digests of the results, and the digest of the state that they lead to.
A `Record` is an encoded value together with the votes for it. Each value names the digest of the previous one, so the
whole chain can be verified from the charter.

A record's identity is the digest of its value alone, because two peers may hold different votes for the same value.

Three terms recur. The *epoch* is the number of the charter's amendment in force. A *restart* is a document with which
the founders name new voters for a run that has lost its quorum, and each one begins a new *term*. A *bitmap* is a set
of participants, with one bit for each index in the roster.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache

import blake3
import msgspec
from msgspec.structs import force_setattr

from swarm.chain.absent_voters import AbsentVoter
from swarm.chain.committee import Service, packed_service, service_after, unpacked_service
from swarm.chain.lengths import Lengths
from swarm.chain.quality import tally_of
from swarm.chain.restarts import check_signers, listed_documents, postponed_finish, voters_in_force
from swarm.chain.roster import Roster, packed_bitmaps, read_roster, unpacked_bitmaps
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet, check_voters_signed
from swarm.chain.voting.lies import MAX_PEERS_PER_MEMBER
from swarm.charter.epochs import Rules, apply_record_documents, digest_of
from swarm.charter.manifest import NoFloor
from swarm.errors import CharterError, ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.vector.outer import OuterStep
from swarm.vector.secure_codes import unpack_ranges

DIGEST_BYTES = 32
_CACHED = 4
"""How many values and records are cached. A peer reads each again when it votes on it and when it acts on it."""
_MAX_CACHED_BYTES = 8 * 1024 * 1024
"""Longer values and records are verified anew each time."""
NO_RECORD = b""
"""The digest that round 1 names as its previous record."""
LoadRecord = Callable[[int], bytes | None]
"""Returns the stored record of a round, if there is one."""


class Value(wire.Frame, frozen=True):
    """The decision of one round. Every peer that applies it gets the same base."""

    run_id: str
    epoch: int
    """The number of the amendment in force, or 0 if there is none. The roster also names its digest."""
    round: int
    previous: bytes
    """The digest of the previous record."""
    base_digest: bytes
    """The digest of the state before this round."""
    roster: wire.Sealed
    weights: tuple[int, ...]
    """Empty, except in records of earlier releases. Read `Roster.weights` instead."""
    chunk_digests: tuple[bytes, ...]
    """The digest of each chunk's result."""
    contributors: tuple[bytes, ...]
    """For each chunk, the bitmap of the participants whose updates are in its result."""
    state_digest: bytes
    """The digest of the state after this round."""
    documents: tuple[bytes, ...] = ()
    """The amendments and revocations that came into force with this roster, so that the chain needs no other source."""
    candidate: bytes = b""
    """The digest of the state that the quality votes are about. It is empty if the charter asks for no such votes."""
    quality: tuple[wire.Sealed, ...] = ()
    """The members' votes on that candidate (`swarm.chain.quality`), sorted by peer id."""
    is_rejected: bool = False
    """Whether those votes leave the base unchanged. Chunk digests and contributors then describe the rejected base."""
    amended_in: int = 0
    """The last earlier round whose record has documents, or 0 if none has."""
    ranges: bytes = b""
    """The clipping ranges for this fragment's next secure sums, which follow from its mean. Otherwise it is empty."""
    service: Service = ()
    """For each peer, the count of rounds in which it has helped, including this one (`swarm.chain.committee`)."""
    lengths: Lengths = Lengths()
    """The recent norms of results, including this round's. It is empty with secure sums."""
    bitmap_of: tuple[int, ...] = ()
    """Only in the encoding of `pack_value`: each chunk's position in `contributors`, which has every bitmap once."""
    seated_service: tuple[int, ...] = ()
    """Only in the encoding of `pack_value`: the service of the roster's peers, which `service` then omits."""
    step: OuterStep | None = None
    """The latest outer learning rate and momentum of an adaptive schedule, so that a replay needs no other record."""
    absent: tuple[AbsentVoter, ...] = ()
    """In a run that tolerates faults, the voters that keep their vote although they are not in the roster."""
    finish_from: int = 0
    """In the first record of a retraining, its restart's `finish_from`, so that the rules follow from values alone."""

    def __post_init__(self) -> None:
        """Expand the two packed fields, so that no reader meets them. `read_value` refuses any that do not expand."""
        if self.bitmap_of:
            bitmaps = unpacked_bitmaps(self.contributors, self.bitmap_of)
            if bitmaps:
                force_setattr(self, "contributors", bitmaps)
                force_setattr(self, "bitmap_of", ())
        if self.seated_service:
            service = unpacked_service(self.service, self.seated_service, self.roster)
            if service is not None:
                force_setattr(self, "service", service)
                force_setattr(self, "seated_service", ())

    @property
    def is_empty(self) -> bool:
        """Whether this is a record without updates, which only replaces voters or carries documents."""
        return not self.chunk_digests

    @property
    def is_scored(self) -> bool:
        """Whether the members were asked for quality votes on this value's candidate."""
        return bool(self.candidate) or self.is_rejected

    @property
    def keeps_base(self) -> bool:
        """Whether the round has no outer step, and therefore no results."""
        return self.is_rejected or self.is_empty


class Record(wire.Frame, frozen=True):
    """An encoded value and a quorum of votes for it, all in one ballot."""

    value: bytes
    votes: tuple[wire.Sealed, ...]
    restarts: tuple[bytes, ...] = ()
    """The founders' restarts since the previous record, if any. They name the peers that vote on this one."""


@dataclass(frozen=True)
class Decided:
    """A verified record, with its value and roster decoded."""

    record: bytes
    digest: bytes
    value: Value
    roster: Roster
    voters: VoterSet | None = None
    """The voters that decided it. It is None for a record from disk, which was verified before it was saved."""
    rules: Rules | None = None
    """The rules in force from this record on, or likewise None."""

    @cached_property
    def averaged(self) -> frozenset[int]:
        """The indices of the participants whose updates are in at least one chunk, even if the round was rejected."""
        bitmaps = set(self.value.contributors)
        return frozenset(index for bitmap in bitmaps for index in self.roster.contributors(bitmap))

    @property
    def counted(self) -> frozenset[int]:
        """The indices of the participants whose updates have entered the base, which are none after a rejection."""
        return frozenset() if self.value.is_rejected else self.averaged

    @property
    def trained(self) -> frozenset[int]:
        """Those of `counted` whose updates had tokens. A trainer that waits for memory delivers an empty update."""
        return frozenset(index for index in self.counted if self.roster.participants[index].tokens)

    @property
    def effective_peers(self) -> tuple[float, ...]:
        """For each chunk, how many equally weighted peers its mean is worth. The outer step may depend on that."""
        return self.roster.effective_peers(self.value.contributors)

    def has_left_out(self, peer: PeerId) -> bool:
        """Return whether no chunk has a participant's update, although others from its region were averaged.

        If the whole region is missing, it had too few members for its mean to leave it, which is not this peer's fault.
        """
        own_index = self.roster.index[peer]
        if own_index in self.averaged:
            return False
        participants = self.roster.participants
        return any(participants[index].region == participants[own_index].region for index in self.averaged)


# --- encoding ---------------------------------------------------------------------------------------------------------

_ROSTER_LEFT_OUT = wire.Sealed(PeerId(""), b"", b"")
VALUE_LEFT_OUT = b""
"""Replaces the value in a record that a leader sends to peers which already have it. All other records are whole."""


def pack_value(value: Value) -> bytes:
    """Encode a leader's new value compactly, with each bitmap once, and the participants' service without their ids."""
    bitmaps, positions = packed_bitmaps(value.contributors)
    outside_service, roster_service = packed_service(value.service, value.roster)
    shortened = msgspec.structs.replace(value, weights=(), contributors=bitmaps, service=outside_service)
    return wire.with_fields(wire.encode(shortened), bitmap_of=positions, seated_service=roster_service)


def without_roster(data: bytes) -> bytes:
    """Remove the roster, which is by far the largest part, from an encoded value for peers that already have it."""
    return wire.with_fields(data, roster=_ROSTER_LEFT_OUT, weights=())


def with_roster(data: bytes, roster: wire.Sealed) -> bytes:
    """Put the roster back into an encoded value if it is missing. The caller must check the digest of the result.

    Raises:
        ProtocolError: The data is not a value.
    """
    if wire.decode(data, _RosterOf).roster != _ROSTER_LEFT_OUT:
        return data
    return wire.with_fields(data, roster=roster)


def value_digest(value: bytes) -> bytes:
    """Return the 32-byte digest of an encoded value, which identifies its record."""
    return blake3.blake3(value).digest()


def value_in(record: bytes) -> Value:
    """Return a record's value without verifying it. Raises `ProtocolError` if it cannot be decoded."""
    return wire.decode(wire.decode(record, Record).value, Value)


def round_of(record: bytes) -> int:
    """Return the round that a record names, without verifying it. Raises `ProtocolError` if it names none."""
    return wire.decode(wire.decode(record, _RecordHead).value, _ValueHead).round


# --- verifying a value ------------------------------------------------------------------------------------------------


def rules_after(rules: Rules, value: Value) -> Rules:
    """Return the rules that a value was made under, given the rules in force after the previous record.

    Raises:
        ProtocolError: A document is invalid, or the value names another epoch than follows from its documents.
    """
    try:
        after = apply_record_documents(rules, value.documents, value.round)
    except CharterError as error:
        raise ProtocolError(f"a value of round {value.round}: {error}") from None
    if value.epoch != after.epoch or value.amended_in != rules.since:
        raise ProtocolError(
            f"a value of round {value.round} of epoch {value.epoch}, amended in round {value.amended_in}; it follows "
            f"rules of epoch {after.epoch}, amended in round {rules.since}"
        )
    return replace(after, finish_from=value.finish_from) if value.finish_from else after


def read_value(
    data: bytes, run: Run, voter_set: VoterSet, *, round_number: int, previous: bytes, base_digest: bytes
) -> tuple[Value, Roster]:
    """Decode a value, and check everything about it that needs neither its results nor the state.

    This is a pure function, so valid values are cached.

    Args:
        voter_set: The voters of round `round_number`.
        previous: The digest of the record that the value must follow.
        base_digest: The digest of the state after that record.

    Raises:
        ProtocolError: The value may not follow that record.
    """
    read = _cached_read_value if len(data) <= _MAX_CACHED_BYTES else _read_value
    return read(data, run, voter_set, round_number, previous, base_digest)


def _read_value(
    data: bytes, run: Run, voter_set: VoterSet, round_number: int, previous: bytes, base_digest: bytes
) -> tuple[Value, Roster]:
    voter_set.rule.check_value_size(len(data))
    value = wire.decode(data, Value)
    if value.run_id != run.id or value.round != round_number:
        raise ProtocolError(f"a value of another run or round (wanted round {round_number}, got {value.round})")
    if value.previous != previous or value.base_digest != base_digest:
        raise ProtocolError(f"a value of round {round_number} that follows another history")

    has_finished = run.rules.has_log and 0 < run.rules.last_round < round_number
    run = run.under(rules_after(run.rules, value)).of_round(round_number)
    roster = read_roster(value.roster, run, base_digest)
    if has_finished and roster.has_updates:
        raise ProtocolError("a value with updates after the run's last round, which would change the final model")
    if roster.round != round_number or value.weights not in ((), roster.weights):
        raise ProtocolError("a value whose weights are not its roster's by the charter's policy")
    _check_closing(run, voter_set, roster)
    voters_of_term = voter_set.of_term(roster.ballot.term) or voter_set
    if value.finish_from != postponed_finish(run, voters_of_term, value.documents):
        raise ProtocolError("a value that finishes the run from another round than the founders have signed")
    listed = listed_documents(run, voters_of_term)
    if tuple(map(digest_of, value.documents[: len(listed)])) != listed:
        raise ProtocolError("a value that omits documents which the founders' restart lists")
    if value.absent != voter_set.absent_from(run, roster):
        raise ProtocolError("a value that takes away a member's vote, or lists other absent voters than there are")

    if value.bitmap_of or value.seated_service:
        raise ProtocolError("a value with packed fields that do not fit its bitmaps or its roster")
    _check_ranges(run, value)
    roster.format.check_value(data, roster.weights)
    # Service ranks the candidates for the next committee, so it is recomputed instead of taken from the leader.
    if value.service != roster.format.service(service_after(voter_set.origin.service, roster, value.contributors)):
        raise ProtocolError("a value with another service than follows from the last record")

    if any(roster.weights):
        _check_results(run, roster, value)
    else:
        _check_no_results(value)
    return value, roster


def _check_closing(run: Run, voter_set: VoterSet, roster: Roster) -> None:
    """Check that the rightful leader of an attempt has closed this roster, with a quorum of its term present."""
    voters_of_term = voter_set.of_term(roster.ballot.term)
    if voters_of_term is None or not voters_of_term.has_ballot(run.id, roster.round, roster.ballot):
        raise ProtocolError(f"a value whose roster is of a ballot that no attempt of round {roster.round} has")
    if not voters_of_term.rule.may_close(roster.peers):
        raise ProtocolError(f"a value whose roster has no quorum of round {roster.round}'s voters in it")
    check_voters_signed(voters_of_term, roster)

    peers_by_member: dict[str, set[PeerId]] = {}
    for participant in roster.participants:
        peers_by_member.setdefault(participant.member, set()).add(participant.peer)
    for member, peers in peers_by_member.items():
        if not voters_of_term.rule.has_room_for(member, peers):
            raise ProtocolError(f"a value whose roster has more than {MAX_PEERS_PER_MEMBER} peers of one member")


def _check_ranges(run: Run, value: Value) -> None:
    """Check that a value has clipping ranges exactly if its sums are secure, and contributors that they allow."""
    if run.secure is not None:
        unpack_ranges(value.ranges, run.secure_codes.blocks(run.grid.elements))  # raises if they are malformed
        if len(set(value.contributors)) > 1 and not run.masks_in_groups:
            raise ProtocolError("a value of secure sums whose chunks hold different peers")
    elif value.ranges:
        raise ProtocolError("a value with ranges where no sums are secure")


def _check_no_results(value: Value) -> None:
    """Check that a value whose roster has no update leaves the state unchanged."""
    has_results = any((value.chunk_digests, value.contributors, value.candidate, value.quality, value.is_rejected))
    if has_results or value.state_digest != value.base_digest:
        raise ProtocolError("a value that has results or changes the base, and no update in its roster")


def _check_results(run: Run, roster: Roster, value: Value) -> None:
    """Check that a value with updates describes one permissible result for each chunk."""
    if not len(value.chunk_digests) == len(value.contributors) == run.grid.chunks:
        raise ProtocolError("a value with the wrong number of chunks")
    if any(len(digest) != DIGEST_BYTES for digest in (*value.chunk_digests, value.state_digest)):
        raise ProtocolError("a value with a digest of the wrong length")
    check_contributors(run, roster, value.contributors)
    _check_quality(run, roster, value)


def _check_quality(run: Run, roster: Roster, value: Value) -> None:
    """Check that a value's quality votes are valid, and that its outcome follows from them."""
    if isinstance(run.charter.quality, NoFloor):
        if value.quality or value.candidate or value.is_rejected:
            raise ProtocolError("quality votes in a run without a quality floor")
        return

    if len(value.quality) > len(roster.participants):
        raise ProtocolError("more quality votes than there are peers in the roster")
    tally = tally_of(run, roster, value.quality, base=value.base_digest, candidate=value.candidate)
    if value.is_rejected != tally.is_rejected:
        raise ProtocolError("a value that does not follow from its quality votes")
    expected_digest = value.base_digest if value.is_rejected else value.candidate
    if value.state_digest != expected_digest:
        raise ProtocolError("a value that leads to another state than its quality votes say")


def check_contributors(run: Run, roster: Roster, contributors: Sequence[bytes]) -> None:
    """Check that means with these contributors, one bitmap per chunk, may be committed.

    A committed state goes to every region, and the difference between two states reveals the mean that separates them.
    So if there are several regions, each region in a mean must have at least `run.min_members` members.

    Raises:
        ProtocolError: A bitmap does not fit the roster, or a mean has too few members or too little weight.
    """
    min_members = run.min_members
    for bitmap in set(contributors):
        if not roster.may_cross(roster.contributors(bitmap), min_members):
            raise ProtocolError(
                f"a chunk is a mean in which some region has fewer than the {min_members} members that may cross a "
                "border"
            )
        if lacks_weight(run, roster, roster.contributors(bitmap)):
            raise ProtocolError("a chunk is a mean of no more than half of the round's weight")


def lacks_weight(run: Run, roster: Roster, indices: Collection[int]) -> bool:
    """Return whether a result of these contributors must be replaced by an empty one, under `reduce.verified`.

    An owner could otherwise count only itself, and its mean would still be exact. A secure sum needs no such rule,
    because its contributors have all signed the list of who is in it.
    """
    if not run.verifies_means or run.secure is not None or not indices:
        return False
    return not roster.has_most_weight(indices, run.min_members)


# --- verifying a record -----------------------------------------------------------------------------------------------


def read_record(data: bytes) -> Record:
    """Decode another peer's record without verifying its votes.

    Raises:
        ProtocolError: The record is malformed or padded. Peers store and forward its bytes, so padding would spread.
    """
    record = wire.decode(data, Record)
    if len(data) > len(wire.encode(record)):
        raise ProtocolError("a record with more bytes than its fields need")
    return record


def verify_record(
    data: bytes, run: Run, voter_set: VoterSet, *, round_number: int, previous: bytes, base_digest: bytes
) -> Decided:
    """Verify that a record's value is valid (see `read_value`), and that a quorum of `voter_set` has voted for it.

    This is a pure function, so valid records are cached.

    Raises:
        ProtocolError: The record is invalid.
    """
    verify = _cached_verify if len(data) <= _MAX_CACHED_BYTES else _verify
    return verify(data, run, voter_set, round_number, previous, base_digest)


def _verify(
    data: bytes, run: Run, voter_set: VoterSet, round_number: int, previous: bytes, base_digest: bytes
) -> Decided:
    record = read_record(data)
    digest = value_digest(record.value)
    voter_set = voters_in_force(run, voter_set, record.restarts, round_number=round_number - 1, record=previous)
    if record.restarts:
        check_signers(record.restarts[-1], run, run.rules)
    value, roster = read_value(
        record.value, run, voter_set, round_number=round_number, previous=previous, base_digest=base_digest
    )
    rules = rules_after(run.rules, value)
    check_votes(record.votes, run, voter_set, rules, roster, digest)
    return Decided(data, digest, value, roster, voter_set, rules)


def count_votes(
    votes: Sequence[wire.Sealed], run: Run, round_number: int, digest: bytes
) -> dict[wire.Ballot, frozenset[PeerId]]:
    """Verify votes for the value with this digest, and return their authors by ballot.

    Raises:
        ProtocolError: A vote is forged, or is for another run, round or value.
    """
    voters_by_ballot: dict[wire.Ballot, frozenset[PeerId]] = {}
    for signed in votes:
        vote = wire.unseal(signed, wire.Vote)
        if (vote.run_id, vote.round, vote.value_digest) != (run.id, round_number, digest):
            raise ProtocolError("a vote for something else")
        voters_by_ballot[vote.ballot] = voters_by_ballot.get(vote.ballot, frozenset()) | {signed.author}
    return voters_by_ballot


def check_votes(
    votes: Sequence[wire.Sealed], run: Run, voter_set: VoterSet, rules: Rules, roster: Roster, digest: bytes
) -> None:
    """Check that a quorum has voted for the value with this digest, roster and rules.

    Raises:
        ProtocolError: There is no such quorum, or a vote does not belong in the record.
    """
    if len(votes) > len(voter_set.voters):
        raise ProtocolError("a record with more votes than there are voters")

    # A voter whose old passport is withdrawn still counts if it is in the roster, where it has shown a valid one.
    disqualified = voter_set.withdrawn(rules).difference(roster.peers)
    voters_by_ballot = count_votes(votes, run, roster.round, digest)

    # The quorum must lie within one ballot. Votes from different ballots do not add up to a decision in Paxos.
    groups = [voters - disqualified for ballot, voters in voters_by_ballot.items() if ballot.term == voter_set.term]
    if not any(voter_set.rule.decides(voters, roster.peers) for voters in groups):
        weights = voter_set.vote_weights
        best = float(max((weights.count(voters) for voters in groups), default=0))
        message = f"a record of round {roster.round} with {best:.3g} of {weights.total} votes: no quorum"
        if disqualified:
            message += ", not counting peers whose passports are withdrawn"
        raise ProtocolError(message)

    # No signature covers the list of votes, so anybody could add to it, and a stored record's term is read from it
    # (`position.py`). Surplus votes must therefore be harmless too.
    for ballot, voters in voters_by_ballot.items():
        if ballot.term != voter_set.term or not voters <= voter_set.voters:
            raise ProtocolError(f"a record of round {roster.round} with a vote of another term, or of a stranger")


_cached_verify = lru_cache(_CACHED)(_verify)
_cached_read_value = lru_cache(_CACHED)(_read_value)

# These types decode a single field of a record or value, and skip the rest.


class _RecordHead(msgspec.Struct):
    value: bytes


class _ValueHead(msgspec.Struct):
    round: int


class _RosterOf(msgspec.Struct):
    roster: wire.Sealed
