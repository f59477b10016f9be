"""A roster's contents: each peer's seat and voice, and the statements of owners whose means were refused. Pure.

A volunteer signs its own passport, so its signature proves little. Its seat may therefore be a short one of 66 bytes
instead of a signed join of a kilobyte. That is the leader's word, and the volunteer checks it before it sends an
update.

An owner signs the length of each mean, its limits, and its agreement with the updates. If either figure is out of
range, the statement proves the fault without the mean's bytes. Rosters carry such proofs, and records bar the authors.

Members' auxiliary peers state the verdicts of their audits in their joins, so weights follow from a roster alone.
"""

import math
import struct
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from fractions import Fraction
from functools import lru_cache
from statistics import median_high
from typing import Any, NamedTuple

from swarm.chain.run import Run
from swarm.charter.epochs import Rules
from swarm.charter.passport import Passport, SignedPassport
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId, peer_id_of, public_key_of
from swarm.net import wire

MAX_BPS = 2**43
"""Bits per second that a join may claim. Only the division of chunks among owners depends on it."""
MAX_HELD_OUT = 1000.0
"""Nats a token. A higher held-out loss, or one that is no number, is stated as this."""
MAX_HELD_OUT_AGE = 32
"""Rounds for which a peer repeats a held-out loss."""
BARRED_ROUNDS = 256
"""Rounds for which a refused owner owns no chunks: 21 hours at 300 s a round."""
MAX_REFUSED = 8
"""Statements in one join or roster."""
MIN_AGREEMENT, MAX_AGREEMENT = 0.55, 1.6
"""A halved mean has 2, a doubled one 0.5, noise 0 and a negated one -1 (`make lab NAME=lengths`)."""
_SCALED_FROM = 0.3
"""A mean above this share of `most_rms` may have been scaled down to its limit, which raises its agreement."""
_MAX_STATEMENT_BYTES = 512
_SEAT = struct.Struct("<32sBQffffdB")
"""Public key, flags, tokens, bits a second up and down, deadline, tokens a second, held-out loss and its age."""
COMPACT_ENTRY_BYTES = _SEAT.size
_CONTRIBUTES, _DIALABLE, _AUXILIARY, _PART_TIME, _LEAVES, _HAS_HELD_OUT = (1 << bit for bit in range(6))
_peer_of = lru_cache(2 * wire.MAX_PEERS)(peer_id_of)
"""Base58 takes longer than all the rest of a seat."""
MIN_TRAINERS_FOR_CHECKS = 4
"""Trainers from which on a round has audits and limits newcomers. Fewer cannot outvote one broken auditor."""
_VERDICT = struct.Struct("<8sIb")


@dataclass(frozen=True)
class Participant:
    """One peer's place in a roster."""

    peer: PeerId
    member: str
    region: str
    contributes: bool
    dialable: bool
    tokens: int
    up_bps: int = 0
    down_bps: int = 0
    reduce_s: float = 0.0
    tokens_per_s: float = 0.0
    mask_key: bytes = b""
    adds_noise: bool = False
    """Whether the peer says that it trains with differential privacy."""
    valid_from_s: float = 0.0
    """When its passport begins, in Unix seconds."""
    expires_s: float = math.inf
    """When its passport ends, in Unix seconds."""
    passport: SignedPassport | None = field(default=None, repr=False)
    is_auxiliary: bool = False
    is_part_time: bool = False
    leaves: bool = False
    is_spent: bool = False
    held_out: float | None = None
    """The loss of a recent base on the run's held-out text, by this peer's word."""
    held_out_age: int = 0
    """The rounds from that base to the one of this round."""
    is_compact: bool = False
    """Whether the seat is its leader's word, without a signed join and so without a passport."""
    verdicts: bytes | None = field(default=None, repr=False)
    """As in `wire.Join`."""


class Standing(IntEnum):
    FAILED = -1
    UNCHECKED = 0
    CHECKED = 1


class Verdict(NamedTuple):
    serial: int = 0
    """Counts the changes of a peer's standing, so that the newest verdict of several examiners holds."""
    standing: Standing = Standing.UNCHECKED


@lru_cache(2 * wire.MAX_PEERS)
def verdict_key(peer: PeerId) -> bytes:
    return public_key_of(peer)[:8]


def pack_verdicts(verdicts: Mapping[bytes, Verdict]) -> bytes:
    kept = list(verdicts.items())[: wire.MAX_PEERS]
    return b"".join(_VERDICT.pack(key, min(serial, 2**32 - 1), standing) for key, (serial, standing) in kept)


def newest_verdicts(stated: Iterable[bytes | None]) -> dict[bytes, Verdict]:
    """By `verdict_key`. Raises ProtocolError."""
    newest: dict[bytes, Verdict] = {}
    for data in filter(None, stated):
        if len(data) % _VERDICT.size or len(data) > _VERDICT.size * wire.MAX_PEERS:
            raise ProtocolError(f"verdicts of {len(data)} bytes, not {_VERDICT.size} for each of a roster's peers")
        for key, serial, standing in _VERDICT.iter_unpack(data):
            if abs(standing) > 1:
                raise ProtocolError("a verdict with an unknown standing")
            newest[key] = max(Verdict(serial, Standing(standing)), newest.get(key, Verdict()))
    return newest


def standings(peers: Iterable[PeerId], stated: Iterable[bytes | None]) -> dict[PeerId, Standing]:
    """Raises ProtocolError."""
    if not (newest := newest_verdicts(stated)):
        return dict.fromkeys(peers, Standing.UNCHECKED)
    return {peer: newest.get(verdict_key(peer), Verdict()).standing for peer in peers}


def credited_tokens(participants: Sequence[Participant]) -> dict[PeerId, int]:
    """The tokens that count under `weights.audited`: none of a failed peer, and of a newcomer at most the median."""
    standing = standings(
        (participant.peer for participant in participants), (participant.verdicts for participant in participants)
    )
    claims = {
        one.peer: one.tokens * (one.contributes and standing[one.peer] is not Standing.FAILED) for one in participants
    }
    if len(given := [tokens for tokens in claims.values() if tokens]) < MIN_TRAINERS_FOR_CHECKS:
        return claims
    most = median_high(given)
    new = (
        participant.peer
        for participant in participants
        if participant.member == OPEN_MEMBER and standing[participant.peer] is Standing.UNCHECKED
    )
    return claims | {peer: min(claims[peer], most) for peer in new}


def read_statement(sealed: wire.Sealed, run_id: str) -> wire.MeanMade:
    """Decodes an owner's statement. Raises ProtocolError if its author has not signed it for this run."""
    if len(sealed.payload) > _MAX_STATEMENT_BYTES:
        raise ProtocolError(f"an owner's statement of more than {_MAX_STATEMENT_BYTES} bytes")
    made = wire.unseal(sealed, wire.MeanMade)
    if made.run_id != run_id:
        raise ProtocolError("an owner's statement of another run")
    if not 1 <= made.round <= wire.MAX_ROUND:
        raise ProtocolError("an owner's statement of an impossible round")
    return made


def read_statements(refused: tuple[wire.Sealed, ...], run_id: str) -> list[wire.MeanMade]:
    """Decodes the statements in a join or roster. Raises ProtocolError."""
    if len(refused) > MAX_REFUSED:
        raise ProtocolError(f"more than {MAX_REFUSED} statements of refused owners")
    return [read_statement(sealed, run_id) for sealed in refused]


def is_proof(made: wire.MeanMade) -> bool:
    """Whether a statement's length is outside its own limits, or its agreement is no honest one. NaN is wrong."""
    most = math.inf if made.rms > _SCALED_FROM * made.most_rms else MAX_AGREEMENT
    return not (made.least_rms <= made.rms <= made.most_rms and MIN_AGREEMENT <= made.agreement <= most)


def rounds_left(made: wire.MeanMade, round_number: int) -> int:
    """Rounds after this one for which a statement counts. A rollback can put it into the future."""
    return max(0, min(BARRED_ROUNDS, made.round + BARRED_ROUNDS - round_number))


def convicted_owners(refused: Iterable[wire.Sealed], round_number: int) -> dict[PeerId, int]:
    """The authors of the proofs among verified statements, with the rounds for which they are barred."""
    read = ((sealed.author, wire.decode(sealed.payload, wire.MeanMade)) for sealed in refused)
    return {peer: left for peer, made in read if is_proof(made) and (left := rounds_left(made, round_number))}


def allows_compact_entries(run: Run) -> bool:
    """Whether rosters may have short seats. Elsewhere regions, mask keys or votes come from every join."""
    charter = run.charter
    is_plain = len(charter.regions) == 1 and run.secure is None
    return is_plain and charter.admits_volunteers and charter.quorum.kind == "committee"


def may_be_compact(participant: Participant) -> bool:
    """False for members' peers, and for statements of privacy: their authors read them back from the records."""
    return participant.member == OPEN_MEMBER and not participant.adds_noise


def pack_entries(participants: Iterable[Participant]) -> bytes:
    return b"".join(map(_packed, participants))


def _packed(participant: Participant) -> bytes:
    flags = (
        _CONTRIBUTES * participant.contributes
        | _DIALABLE * participant.dialable
        | _AUXILIARY * participant.is_auxiliary
        | _PART_TIME * participant.is_part_time
        | _LEAVES * participant.leaves
        | _HAS_HELD_OUT * (participant.held_out is not None)
    )
    rates = participant.up_bps, participant.down_bps, participant.reduce_s, participant.tokens_per_s
    return _SEAT.pack(
        public_key_of(participant.peer),
        flags,
        participant.tokens,
        *rates,
        participant.held_out or 0.0,
        participant.held_out_age,
    )


def unpack_entries(data: bytes, run: Run) -> list[Participant]:
    """The short seats of a roster. They keep the limits of a join.

    Raises:
        ProtocolError: a seat is not valid, or the run has no short seats.
    """
    if not data:
        return []
    if not allows_compact_entries(run):
        raise ProtocolError("a roster with short seats in a run that takes signed joins only")
    region = run.charter.regions[0].name
    participants: list[Participant] = []
    for key, flags, tokens, up_bps, down_bps, reduce_s, pace, held_out, age in _rows(data):
        peer = _peer_of(key)
        is_in_range = (
            math.isfinite(up_bps + down_bps + reduce_s + pace + held_out)
            and min(up_bps, down_bps, reduce_s, pace, held_out) >= 0
            and max(up_bps, down_bps) <= MAX_BPS
            and max(tokens, reduce_s, pace) <= wire.MAX_ROUND
            and held_out <= MAX_HELD_OUT
            and age <= MAX_HELD_OUT_AGE
        )
        if not is_in_range or flags >= 2 * _HAS_HELD_OUT or (flags & _AUXILIARY and flags & _CONTRIBUTES):
            raise ProtocolError(f"a short seat of {peer} that no join can have")
        if run.genesis_members.get(peer, OPEN_MEMBER) != OPEN_MEMBER or is_banned(peer, run.rules):
            raise ProtocolError(f"a short seat of {peer}, which may not take part as a volunteer")
        participants.append(
            Participant(
                peer=peer,
                member=OPEN_MEMBER,
                region=region,
                contributes=bool(flags & _CONTRIBUTES),
                dialable=bool(flags & _DIALABLE),
                tokens=tokens,
                up_bps=int(up_bps),
                down_bps=int(down_bps),
                reduce_s=reduce_s,
                tokens_per_s=pace,
                is_auxiliary=bool(flags & _AUXILIARY),
                is_part_time=bool(flags & _PART_TIME),
                leaves=bool(flags & _LEAVES),
                held_out=held_out if flags & _HAS_HELD_OUT else None,
                held_out_age=age,
                is_compact=True,
            )
        )
    return participants


def peers_in(data: bytes) -> list[PeerId]:
    """The peers of short seats, with nothing checked."""
    return [_peer_of(participant[0]) for participant in _rows(data)]


def claims_in(data: bytes) -> dict[PeerId, int]:
    """The tokens of the short seats that contribute, with nothing checked."""
    return {_peer_of(key): tokens for key, flags, tokens, *_ in _rows(data) if flags & _CONTRIBUTES}


def _rows(data: bytes) -> Iterator[tuple[Any, ...]]:
    if len(data) % COMPACT_ENTRY_BYTES or len(data) > COMPACT_ENTRY_BYTES * wire.MAX_PEERS:
        raise ProtocolError(
            f"short seats of {len(data)} bytes: each has {COMPACT_ENTRY_BYTES}, for {wire.MAX_PEERS} at most"
        )
    return _SEAT.iter_unpack(data)


def matches_join(short: Participant, signed: Participant) -> bool:
    """Whether a short seat is the one that an honest leader makes of a join."""
    return may_be_compact(signed) and _packed(short) == _packed(signed)


def is_banned(volunteer: PeerId, rules: Rules) -> bool:
    """Whether the rules withdraw every passport that a volunteer can sign for itself."""
    if not rules.revoked.entries:
        return False
    own = Passport(
        run_id=rules.run_id, peer_id=volunteer, member=OPEN_MEMBER, jurisdiction="", region="", not_before=0, expires=0
    )
    return rules.revoked.withdraws(SignedPassport(payload=own, signer=volunteer, signature=""))


@dataclass(frozen=True, eq=False)
class VoteWeights:
    """The shares of one electorate. Votes count by member, since a member gives passports to as many peers as it likes.

        a member                          one voice, split evenly among its peers
        all volunteers                    one member
        a witness that a charter names    a voice of its own; so has a peer whose member is not named
        an electorate of one member       its one voice, split evenly among its peers and the witnesses

    Beside a single member, witnesses have no voices of their own. Otherwise each would be needed for every commit.

    More than half of all voices is a majority. Every voter's share is fixed for an electorate and counted once. So two
    majorities always have a voter in common, which is all that Paxos needs. Shares are whole numbers.
    """

    shares: Mapping[PeerId, int]
    """Each voter's share, in parts of a voice."""
    parts: int
    """Parts that make a voice."""

    @property
    def total(self) -> int:
        """How many voices there are."""
        return sum(self.shares.values()) // self.parts

    def count(self, peers: Iterable[PeerId]) -> Fraction:
        """The voices of these peers together; a peer that has none counts for nothing."""
        return Fraction(self._parts_of(peers), self.parts)

    def is_majority(self, peers: Iterable[PeerId], among: Iterable[PeerId] | None = None) -> bool:
        """Whether `peers` have more than half of all voices, or of the voices of `among`, to which they belong."""
        total = sum(self.shares.values()) if among is None else self._parts_of(among)
        return 2 * self._parts_of(peers) > total

    def _parts_of(self, peers: Iterable[PeerId]) -> int:
        return sum(self.shares.get(peer, 0) for peer in set(peers))


def assign_vote_weights(
    peers: Collection[PeerId], witnesses: Collection[PeerId], members: Mapping[PeerId, str]
) -> VoteWeights:
    """The shares of an electorate; `members` names each peer's member, where it is known."""
    of_members = {peer: members[peer] for peer in peers if peer in members and peer not in witnesses}
    alone = {*peers, *witnesses} - of_members.keys()
    sizes = Counter(of_members.values())
    if len(sizes) == 1 and alone <= set(witnesses):
        voters = {*peers, *witnesses}
        return VoteWeights(dict.fromkeys(voters, 1), len(voters))
    parts = math.lcm(*sizes.values())
    return VoteWeights(
        {peer: parts // sizes[member] for peer, member in of_members.items()} | dict.fromkeys(alone, parts), parts
    )
