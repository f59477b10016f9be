"""Commit records: what a round decided, with the votes that prove it. They chain by hash and verify from the charter.

A record's identity is the digest of its value; which votes of the quorum it carries may differ from peer to peer.

A result's digest covers its contributors, or two peers could agree on its bytes and still keep different residuals.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache

import blake3
import msgspec
from msgspec.structs import force_setattr

from swarm.chain.committee import Service, packed_service, service_after, unpacked_service
from swarm.chain.lengths import Lengths
from swarm.chain.quality import tally_of
from swarm.chain.restarts import voters_in_force
from swarm.chain.roster import Roster, packed_bitmaps, read_roster, unpacked_bitmaps
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet, check_voters_signed
from swarm.charter.epochs import Rules, apply_record_documents
from swarm.charter.manifest import NoFloor
from swarm.errors import CharterError, ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.vector.outer import OuterStep
from swarm.vector.secure_codes import unpack_ranges

DIGEST_BYTES = 32
_REMEMBERED = 4
"""Values and records that are cached: a peer reads each again when it votes on it and when it acts on it."""
_REMEMBERED_BYTES = 8 * 1024 * 1024
"""Longer ones are verified anew each time."""
NO_RECORD = b""
"""The previous record of round 1."""
LoadRecord = Callable[[int], bytes | None]
"""Gives the kept record of a round, if there is one."""


class Value(wire.Frame, frozen=True):
    """The decision of one round. Every peer that applies it gets the same base."""

    run_id: str
    epoch: int
    """Number of the charter amendment in force; 0 until there is one. The roster names its digest as well."""
    round: int
    previous: bytes
    """Digest of the record before."""
    base_digest: bytes
    """State digest before this round."""
    roster: wire.Sealed
    weights: tuple[int, ...]
    """Empty, except in records of earlier releases: read `Roster.weights`."""
    chunk_digests: tuple[bytes, ...]
    contributors: tuple[bytes, ...]
    """Per chunk, a bitmap over the roster."""
    state_digest: bytes
    """State digest after this round."""
    documents: tuple[bytes, ...] = ()
    """Amendments and revocations that came into force with this round's roster: so records verify from the charter."""
    candidate: bytes = b""
    """State digest of the candidate base that the quality votes are about; empty if the charter asks for none."""
    quality: tuple[wire.Sealed, ...] = ()
    """Members' votes on that candidate (swarm.chain.quality), by peer id."""
    is_rejected: bool = False
    """Whether those votes leave the base as it was. Chunk digests and contributors then belong to the rejected base."""
    amended_in: int = 0
    """The last round before this one whose record has documents; 0 if none has."""
    ranges: bytes = b""
    """Ranges for the next secure sums of this round's fragment, which follow from its mean; empty without such sums."""
    service: Service = ()
    """Each peer's rounds of service, this one included (swarm.chain.committee)."""
    lengths: Lengths = Lengths()
    """The recent lengths of results, this round's included; empty under secure sums."""
    bitmap_of: tuple[int, ...] = ()
    """Only in the bytes of `pack_value`: each chunk's place in `contributors`, which then has every bitmap once."""
    seated_service: tuple[int, ...] = ()
    """Only in the bytes of `pack_value`: the service of the roster's peers, which `service` then leaves out."""
    step: OuterStep | None = None
    """The latest outer step of an adaptive schedule, so that a replay needs no other record (swarm.chain.schedule)."""

    def __post_init__(self) -> None:
        """Unpacks the two short forms, so that no reader meets them. `read_value` refuses forms that do not fit."""
        if self.bitmap_of and (bitmaps := unpacked_bitmaps(self.contributors, self.bitmap_of)):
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
    def keeps_base(self) -> bool:
        """Whether the round has no outer step, and so no results."""
        return self.is_rejected or self.is_empty


class Record(wire.Frame, frozen=True):
    """A value and a quorum of votes for it, all in one ballot."""

    value: bytes
    votes: tuple[wire.Sealed, ...]
    restarts: tuple[bytes, ...] = ()
    """The founders' restarts since the last record, if any. They name the peers that vote."""


_ROSTER_LEFT_OUT = wire.Sealed(PeerId(""), b"", b"")
VALUE_LEFT_OUT = b""
"""Stands for the value in records that a leader sends to peers which hold it already. All other records are whole."""


def pack_value(value: Value) -> bytes:
    """The bytes of a leader's new value: each bitmap once, and the service of seated peers in the order of the
    roster."""
    bitmaps, places = packed_bitmaps(value.contributors)
    absent, seated = packed_service(value.service, value.roster)
    short = msgspec.structs.replace(value, weights=(), contributors=bitmaps, service=absent)
    return wire.with_fields(wire.encode(short), bitmap_of=places, seated_service=seated)


def without_roster(data: bytes) -> bytes:
    """An encoded value for peers that have its roster, which is nearly all of it."""
    return wire.with_fields(data, roster=_ROSTER_LEFT_OUT, weights=())


def with_roster(data: bytes, roster: wire.Sealed) -> bytes:
    """Puts the roster back into a value that lacks it; returns other values as they are. The caller checks the digest.

    Raises:
        ProtocolError: this is no value.
    """
    if wire.decode(data, _RosterOf).roster != _ROSTER_LEFT_OUT:
        return data
    return wire.with_fields(data, roster=roster)


@dataclass(frozen=True)
class Decided:
    """A verified record."""

    record: bytes
    digest: bytes
    value: Value
    roster: Roster
    voters: VoterSet | None = None
    """The electorate that decided it; None for a record read from disk, which was verified before."""
    rules: Rules | None = None
    """The rules in force from this record on; None likewise."""

    @cached_property
    def averaged(self) -> frozenset[int]:
        """Seats whose updates are in at least one chunk, even if the round was rejected."""
        bitmaps = set(self.value.contributors)
        return frozenset(participant for bitmap in bitmaps for participant in self.roster.contributors(bitmap))

    def has_left_out(self, peer: PeerId) -> bool:
        """Whether it counts a seated peer's region, and no chunk of that peer's. A small region only waits."""
        participants, participant = self.roster.participants, self.roster.index[peer]
        return participant not in self.averaged and any(
            participants[other].region == participants[participant].region for other in self.averaged
        )

    @property
    def effective_peers(self) -> tuple[float, ...]:
        """Of each chunk's mean, for the outer step."""
        return self.roster.effective_peers(self.value.contributors)

    @property
    def counted(self) -> frozenset[int]:
        """Seats whose updates are in the base from this round on; none if the round was rejected."""
        return frozenset() if self.value.is_rejected else self.averaged

    @property
    def trained(self) -> frozenset[int]:
        """The counted seats whose updates had tokens. A trainer that waits for memory hands in an update without."""
        return frozenset(participant for participant in self.counted if self.roster.participants[participant].tokens)


def rules_after(rules: Rules, value: Value) -> Rules:
    """The rules that a value was made under, given the rules in force after the last record.

    Raises:
        ProtocolError: a document is not valid, or the value names another epoch than follows from the documents.
    """
    try:
        after = apply_record_documents(rules, value.documents, value.round)
    except CharterError as error:
        raise ProtocolError(f"a value of round {value.round}: {error}") from None
    if (value.epoch, value.amended_in) != (after.epoch, rules.since):
        raise ProtocolError(
            f"a value of round {value.round} of epoch {value.epoch}, amended in round {value.amended_in}; it follows "
            f"rules of epoch {after.epoch}, amended in round {rules.since}"
        )
    return after


def value_digest(value: bytes) -> bytes:
    """Digest of an encoded value: the identity of its record. 32 bytes."""
    return blake3.blake3(value).digest()


def read_value(
    data: bytes, run: Run, voter_set: VoterSet, *, round_number: int, previous: bytes, base_digest: bytes
) -> tuple[Value, Roster]:
    """Decodes a value that may follow the given head. Raises ProtocolError if it may not.

    Its roster must be one that a leader of this electorate may close. The electorate computes its ballot, and a quorum
    of voters is present (witnesses count without a seat). A pure function of its arguments, so good values are cached.
    """
    read = _remembered_value if len(data) <= _REMEMBERED_BYTES else _read_value
    return read(data, run, voter_set, round_number, previous, base_digest)


def _read_value(
    data: bytes, run: Run, voter_set: VoterSet, round_number: int, previous: bytes, base_digest: bytes
) -> tuple[Value, Roster]:
    value = wire.decode(data, Value)
    if (value.run_id, value.round) != (run.id, round_number):
        raise ProtocolError(f"a value of another run or round (wanted round {round_number}, got {value.round})")
    if value.previous != previous or value.base_digest != base_digest:
        raise ProtocolError(f"a value of round {round_number} that follows another history")
    run = run.under(rules_after(run.rules, value)).of_round(round_number)
    roster = read_roster(value.roster, run, base_digest)
    if roster.round != round_number or value.weights not in ((), roster.weights):
        raise ProtocolError("a value whose weights are not its roster's by the charter's policy")
    closed_by = voter_set.of_term(roster.ballot.term)
    if closed_by is None or not closed_by.has_ballot(run.id, round_number, roster.ballot):
        raise ProtocolError(f"a value whose roster is of a ballot that no attempt of round {round_number} has")
    if not closed_by.may_close(roster.peers):
        raise ProtocolError(f"a value whose roster has no quorum of round {round_number}'s electorate in it")
    check_voters_signed(closed_by, roster)
    if value.bitmap_of or value.seated_service:
        raise ProtocolError("a value with short forms that do not fit its bitmaps or its roster")
    _check_ranges(run, value)
    roster.format.check_value(data, roster.weights)
    if value.service != roster.format.service(service_after(voter_set.origin.service, roster, value.contributors)):
        raise ProtocolError("a value with another service than follows from the last record")
    if not any(roster.weights):  # so there is no mean
        has_results = any((value.chunk_digests, value.contributors, value.candidate, value.quality, value.is_rejected))
        if has_results or value.state_digest != value.base_digest:
            raise ProtocolError("a value that has results or changes the base, and no update in its roster")
        return value, roster
    if not len(value.chunk_digests) == len(value.contributors) == run.grid.chunks:
        raise ProtocolError("a value with the wrong number of chunks")
    if {len(digest) for digest in (*value.chunk_digests, value.state_digest)} != {DIGEST_BYTES}:
        raise ProtocolError("a value with a digest of the wrong length")
    check_contributors(run, roster, value.contributors)
    _check_quality(run, roster, value)
    return value, roster


def _check_ranges(run: Run, value: Value) -> None:
    if run.secure is not None:
        unpack_ranges(value.ranges, run.secure_codes.blocks(run.grid.elements))
        if len(set(value.contributors)) > 1:
            raise ProtocolError("a value of secure sums whose chunks hold different peers")
    elif value.ranges:
        raise ProtocolError("a value with ranges where no sums are secure")


def _check_quality(run: Run, roster: Roster, value: Value) -> None:
    """Refuses a value that does not follow from the quality votes in it.

    Raises:
        ProtocolError: the value does not follow, or a vote is not valid.
    """
    if isinstance(run.charter.quality, NoFloor):
        if value.quality or value.candidate or value.is_rejected:
            raise ProtocolError("quality votes in a run without a quality floor")
        return
    if len(value.quality) > len(roster.participants):
        raise ProtocolError("more quality votes than there are peers in the roster")
    found = tally_of(run, roster, value.quality, base=value.base_digest, candidate=value.candidate)
    if value.is_rejected != found.is_rejected:
        raise ProtocolError("a value that does not follow from its quality votes")
    if value.state_digest != (value.base_digest if value.is_rejected else value.candidate):
        raise ProtocolError("a value that leads to another state than its quality votes say")


def check_contributors(run: Run, roster: Roster, contributors: Sequence[bytes]) -> None:
    """Refuses contributor bitmaps (one per chunk) that a committed value must not have.

    A committed state goes to every region, and the difference of two states is the mean between them. So if there is
    more than one region, each region in a mean must have at least `run.min_members` members.

    Raises:
        ProtocolError: a bitmap does not fit the roster, or a mean has too few members.
    """
    least = run.min_members
    for bitmap in set(contributors):
        if not roster.may_cross(roster.contributors(bitmap), least):
            raise ProtocolError(
                f"a chunk is a mean in which some region has fewer than the {least} members that may cross a border"
            )


def value_in(record: bytes) -> Value:
    """A record's value, with nothing verified. Raises ProtocolError."""
    return wire.decode(wire.decode(record, Record).value, Value)


def round_of(record: bytes) -> int:
    """The round that a record names, with nothing verified. Raises ProtocolError if it names none."""
    return wire.decode(wire.decode(record, _RecordHead).value, _ValueHead).round


def count_votes(
    votes: Sequence[wire.Sealed], run: Run, round_number: int, digest: bytes
) -> dict[wire.Ballot, frozenset[PeerId]]:
    """The voters for the value with this digest, by ballot. Raises ProtocolError for a vote that is not valid."""
    by_ballot: dict[wire.Ballot, frozenset[PeerId]] = {}
    for sealed in votes:
        vote = wire.unseal(sealed, wire.Vote)
        if (vote.run_id, vote.round, vote.value_digest) != (run.id, round_number, digest):
            raise ProtocolError("a vote for something else")
        by_ballot[vote.ballot] = by_ballot.get(vote.ballot, frozenset()) | {sealed.author}
    return by_ballot


def read_record(data: bytes) -> Record:
    """Decodes another peer's record. Raises ProtocolError for padding: peers keep the bytes, and pass them on."""
    record = wire.decode(data, Record)
    if len(data) > len(wire.encode(record)):
        raise ProtocolError("a record with more bytes than its fields need")
    return record


def verify_record(
    data: bytes, run: Run, voter_set: VoterSet, *, round_number: int, previous: bytes, base_digest: bytes
) -> Decided:
    """Verifies that a record follows the given head and that a quorum of `electorate` signed it.

    A pure function of its arguments, so good records are cached.

    Raises:
        ProtocolError: the record is not valid.
    """
    verify = _remembered if len(data) <= _REMEMBERED_BYTES else _verify
    return verify(data, run, voter_set, round_number, previous, base_digest)


def _verify(
    data: bytes, run: Run, voter_set: VoterSet, round_number: int, previous: bytes, base_digest: bytes
) -> Decided:
    record = read_record(data)
    digest = value_digest(record.value)
    voter_set = voters_in_force(run, voter_set, record.restarts, round_number=round_number - 1, record=previous)
    value, roster = read_value(
        record.value, run, voter_set, round_number=round_number, previous=previous, base_digest=base_digest
    )
    rules = rules_after(run.rules, value)
    check_votes(record.votes, run, voter_set, rules, roster, digest)
    return Decided(data, digest, value, roster, voter_set, rules)


def check_votes(
    votes: Sequence[wire.Sealed], run: Run, voter_set: VoterSet, rules: Rules, roster: Roster, digest: bytes
) -> None:
    """Raises ProtocolError unless a quorum voted for the value with this digest, roster and rules."""
    if len(votes) > len(voter_set.voters):
        raise ProtocolError("a record with more votes than there are electors")
    silent = voter_set.withdrawn(rules).difference(roster.peers)  # peers with a seat have another passport by now
    by_ballot = count_votes(votes, run, roster.round, digest)
    in_term = [voters - silent for ballot, voters in by_ballot.items() if ballot.term == voter_set.term]
    if not any(voter_set.decides(voters, roster.peers) for voters in in_term):
        most = float(max((voter_set.vote_weights.count(voters) for voters in in_term), default=0))
        raise ProtocolError(
            f"a record of round {roster.round} with votes of {most:.3g} of {voter_set.vote_weights.total} voices: no quorum"
            + (", those of peers whose passports are withdrawn left out" if silent else "")
        )
    # No signature covers the list of votes, and a kept record's term is read from it (`swarm.chain.position`).
    if any(ballot.term != voter_set.term or not voters <= voter_set.voters for ballot, voters in by_ballot.items()):
        raise ProtocolError(f"a record of round {roster.round} with a vote of another term, or of a stranger")


_remembered = lru_cache(_REMEMBERED)(_verify)
_remembered_value = lru_cache(_REMEMBERED)(_read_value)


class _RecordHead(msgspec.Struct):
    value: bytes


class _ValueHead(msgspec.Struct):
    round: int


class _RosterOf(msgspec.Struct):
    roster: wire.Sealed
