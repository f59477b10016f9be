"""Packs and reads the verdicts of spot checks, and limits the tokens that count for a peer that has not passed one.

A spot check tests whether a peer's update comes from the text that it claims (`swarm.node.spot_checks`). The outcome so
far is the peer's *standing*: failed, unchecked or checked. A member's auxiliary peer that runs these checks states its
verdicts in each of its *joins*, the signed entries of a roster. So every peer can derive the same weights from a roster
alone.
"""

import struct
from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from functools import lru_cache
from statistics import median_high
from typing import NamedTuple

from swarm.chain.participant import Participant
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId, public_key_of
from swarm.net import wire

MIN_TRAINERS_FOR_CHECKS = 4
"""Spot checks and the limit on newcomers need this many trainers, because fewer cannot outvote one broken checker."""
_KEY_BYTES = 8
_MAX_SERIAL = 2**32 - 1
_VERDICT = struct.Struct("<8sIb")
"""A packed verdict: the peer's key, the serial number and the standing."""


class Standing(IntEnum):
    """What spot checks have found out about a peer."""

    FAILED = -1
    UNCHECKED = 0
    CHECKED = 1


class Verdict(NamedTuple):
    """A checking peer's finding about one peer. Verdicts compare by their serial number first."""

    serial: int = 0
    """Counts the changes of the peer's standing, so that the newest verdict wins if several peers state one."""
    standing: Standing = Standing.UNCHECKED


@lru_cache(2 * wire.MAX_PEERS)
def verdict_key(peer: PeerId) -> bytes:
    """Return the prefix of a peer's public key that identifies it in a verdict."""
    return public_key_of(peer)[:_KEY_BYTES]


def pack_verdicts(verdicts: Mapping[bytes, Verdict]) -> bytes:
    """Encode verdicts for a join, up to the size of a full roster. They are given by `verdict_key`."""
    stated = list(verdicts.items())[: wire.MAX_PEERS]
    return b"".join(_VERDICT.pack(key, min(serial, _MAX_SERIAL), standing) for key, (serial, standing) in stated)


def newest_verdicts(stated: Iterable[bytes | None]) -> dict[bytes, Verdict]:
    """Decode the verdicts of several joins, and return the newest one about each peer, by `verdict_key`.

    Raises:
        ProtocolError: The verdicts of a join are malformed.
    """
    newest: dict[bytes, Verdict] = {}
    for data in stated:
        if not data:
            continue
        if len(data) % _VERDICT.size or len(data) > _VERDICT.size * wire.MAX_PEERS:
            raise ProtocolError(f"verdicts of {len(data)} bytes, not {_VERDICT.size} for each of a roster's peers")
        for key, serial, standing in _VERDICT.iter_unpack(data):
            if abs(standing) > 1:
                raise ProtocolError("a verdict with an unknown standing")
            newest[key] = max(Verdict(serial, Standing(standing)), newest.get(key, Verdict()))
    return newest


def standings(peers: Iterable[PeerId], stated: Iterable[bytes | None]) -> dict[PeerId, Standing]:
    """Return the standing of each peer, according to the verdicts of several joins.

    Raises:
        ProtocolError: The verdicts of a join are malformed.
    """
    newest = newest_verdicts(stated)
    if not newest:
        return dict.fromkeys(peers, Standing.UNCHECKED)
    return {peer: newest.get(verdict_key(peer), Verdict()).standing for peer in peers}


def credited_tokens(participants: Sequence[Participant]) -> dict[PeerId, int]:
    """Return the tokens that count for each participant in a run with spot checks (`weights.audited`).

    A peer that has failed gets none, and a volunteer that has not been checked yet gets at most the median.
    """
    peers = (participant.peer for participant in participants)
    standing = standings(peers, (participant.verdicts for participant in participants))
    credited: dict[PeerId, int] = {}
    for participant in participants:
        counts = participant.contributes and standing[participant.peer] is not Standing.FAILED
        credited[participant.peer] = participant.tokens if counts else 0

    claims = [tokens for tokens in credited.values() if tokens]
    if len(claims) < MIN_TRAINERS_FOR_CHECKS:
        return credited

    median_tokens = median_high(claims)
    for participant in participants:
        if participant.member == OPEN_MEMBER and standing[participant.peer] is Standing.UNCHECKED:
            credited[participant.peer] = min(credited[participant.peer], median_tokens)
    return credited
