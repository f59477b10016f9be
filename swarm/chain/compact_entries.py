"""Packs volunteers into compact roster entries of 66 bytes, in place of signed joins of about a kilobyte.

A *join* is a peer's request to take part in a round. A volunteer signs its own passport, so its signature proves
little, and a large open run can do without it. A compact entry is merely the leader's claim, which the volunteer checks
against its own join before it sends an update. Voters always keep their signed joins (`voter_set.build_roster`). On the
wire, the entries are `wire.Roster.short_seats`.
"""

import math
import struct
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import NamedTuple

from swarm.chain.participant import MAX_BPS, MAX_HELD_OUT, MAX_HELD_OUT_AGE, Participant
from swarm.chain.run import Run
from swarm.charter.epochs import Rules
from swarm.charter.passport import Passport, SignedPassport
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId, peer_id_of, public_key_of
from swarm.net import wire

_ENTRY = struct.Struct("<32sBQffffdB")
"""The layout of the fields of `_Entry`."""
COMPACT_ENTRY_BYTES = _ENTRY.size

_CONTRIBUTES = 1 << 0
_DIALABLE = 1 << 1
_AUXILIARY = 1 << 2
_PART_TIME = 1 << 3
_LEAVES = 1 << 4
_HAS_HELD_OUT = 1 << 5
_WANTS_MOMENTUM = 1 << 6

_cached_peer_id_of = lru_cache(2 * wire.MAX_PEERS)(peer_id_of)
"""Encoding a peer id in base58 takes longer than reading all the rest of an entry."""


class _Entry(NamedTuple):
    """The raw fields of a compact entry."""

    public_key: bytes
    flags: int
    tokens: int
    up_bps: float
    down_bps: float
    reduce_s: float
    tokens_per_s: float
    held_out: float
    held_out_age: int


def allows_compact_entries(run: Run) -> bool:
    """Return whether a run's rosters may have compact entries.

    They may not if the run needs a region, a mask key, an optimizer's settings or a vote from every join.
    """
    charter = run.charter
    is_plain = len(charter.regions) == 1 and run.secure is None and not charter.has_declared_optimizer
    return is_plain and charter.admits_volunteers and charter.quorum.kind == "committee"


def may_be_compact(participant: Participant) -> bool:
    """Return whether a participant's join may be replaced by a compact entry.

    Only a volunteer's may. It must also state no spent privacy budget, because its author needs to read that back from
    the records (`swarm.node.training.spending`). Nor has a compact entry room for a checksum of batches, or for a
    request to extend the rounds.
    """
    states_more = participant.adds_noise or participant.first_batches or participant.wanted_round_s
    return participant.member == OPEN_MEMBER and not states_more


def pack_entries(participants: Iterable[Participant]) -> bytes:
    """Encode participants as compact entries."""
    return b"".join(_pack_entry(participant) for participant in participants)


def _pack_entry(participant: Participant) -> bytes:
    is_set = {
        _CONTRIBUTES: participant.contributes,
        _DIALABLE: participant.dialable,
        _AUXILIARY: participant.is_auxiliary,
        _PART_TIME: participant.is_part_time,
        _LEAVES: participant.leaves,
        _HAS_HELD_OUT: participant.held_out is not None,
        _WANTS_MOMENTUM: participant.wants_momentum,
    }
    return _ENTRY.pack(
        public_key_of(participant.peer),
        sum(flag for flag in is_set if is_set[flag]),
        participant.tokens,
        participant.up_bps,
        participant.down_bps,
        participant.reduce_s,
        participant.tokens_per_s,
        participant.held_out or 0.0,
        participant.held_out_age,
    )


def unpack_entries(data: bytes, run: Run) -> list[Participant]:
    """Decode the compact entries of a roster, and hold them to the same limits as joins.

    Raises:
        ProtocolError: An entry is invalid, or the run allows no compact entries.
    """
    if not data:
        return []
    if not allows_compact_entries(run):
        raise ProtocolError("a roster with compact entries in a run that takes signed joins only")

    region = run.charter.regions[0].name
    participants: list[Participant] = []
    for entry in _raw_entries(data):
        peer = _cached_peer_id_of(entry.public_key)
        if not _is_possible(entry, run):
            raise ProtocolError(f"a compact entry of {peer} that no join can have")
        if run.genesis_members.get(peer, OPEN_MEMBER) != OPEN_MEMBER or is_banned(peer, run.rules):
            raise ProtocolError(f"a compact entry of {peer}, which may not take part as a volunteer")
        participants.append(
            Participant(
                peer=peer,
                member=OPEN_MEMBER,
                region=region,
                contributes=bool(entry.flags & _CONTRIBUTES),
                dialable=bool(entry.flags & _DIALABLE),
                tokens=entry.tokens,
                up_bps=int(entry.up_bps),
                down_bps=int(entry.down_bps),
                reduce_s=entry.reduce_s,
                tokens_per_s=entry.tokens_per_s,
                is_auxiliary=bool(entry.flags & _AUXILIARY),
                is_part_time=bool(entry.flags & _PART_TIME),
                leaves=bool(entry.flags & _LEAVES),
                held_out=entry.held_out if entry.flags & _HAS_HELD_OUT else None,
                held_out_age=entry.held_out_age,
                wants_momentum=bool(entry.flags & _WANTS_MOMENTUM),
                is_compact=True,
            )
        )
    return participants


def _is_possible(entry: _Entry, run: Run) -> bool:
    """Return whether a valid join could have produced this entry."""
    highest_flag = _WANTS_MOMENTUM if run.charter.has_momentum_on_request else _HAS_HELD_OUT
    has_unknown_flags = entry.flags >= 2 * highest_flag
    if has_unknown_flags or (entry.flags & _AUXILIARY and entry.flags & _CONTRIBUTES):
        return False
    floats = (entry.up_bps, entry.down_bps, entry.reduce_s, entry.tokens_per_s, entry.held_out)
    # `MAX_ROUND` serves here as a general bound on large numbers, as it does for a join.
    return (
        math.isfinite(sum(floats))
        and min(floats) >= 0
        and max(entry.up_bps, entry.down_bps) <= MAX_BPS
        and max(entry.tokens, entry.reduce_s, entry.tokens_per_s) <= wire.MAX_ROUND
        and entry.held_out <= MAX_HELD_OUT
        and entry.held_out_age <= MAX_HELD_OUT_AGE
    )


def peers_in(data: bytes) -> list[PeerId]:
    """Return the peers of compact entries, without validating them."""
    return [_cached_peer_id_of(entry.public_key) for entry in _raw_entries(data)]


def claims_in(data: bytes) -> dict[PeerId, int]:
    """Return the tokens that each contributing compact entry claims, without validating the entries."""
    contributing = (entry for entry in _raw_entries(data) if entry.flags & _CONTRIBUTES)
    return {_cached_peer_id_of(entry.public_key): entry.tokens for entry in contributing}


def _raw_entries(data: bytes) -> Iterator[_Entry]:
    if len(data) % COMPACT_ENTRY_BYTES or len(data) > COMPACT_ENTRY_BYTES * wire.MAX_PEERS:
        raise ProtocolError(
            f"compact entries of {len(data)} bytes: each has {COMPACT_ENTRY_BYTES}, for {wire.MAX_PEERS} at most"
        )
    return map(_Entry._make, _ENTRY.iter_unpack(data))


def matches_join(compact: Participant, signed: Participant) -> bool:
    """Return whether a compact entry is the one that an honest leader makes from a signed join."""
    return may_be_compact(signed) and _pack_entry(compact) == _pack_entry(signed)


def is_banned(volunteer: PeerId, rules: Rules) -> bool:
    """Return whether the rules withdraw every passport that a volunteer could sign for itself."""
    if not rules.revoked.entries:
        return False
    passport = Passport(
        run_id=rules.run_id, peer_id=volunteer, member=OPEN_MEMBER, jurisdiction="", region="", not_before=0, expires=0
    )
    return rules.revoked.withdraws(SignedPassport(payload=passport, signer=volunteer, signature=""))
