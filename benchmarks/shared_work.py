"""Computes once, for all simulated machines of a process, what they all compute from the same bytes.

This covers pure functions only, so every machine gets what it would have computed itself: the signatures in a roster or
a record, the reading of a long frame, the plan of a reduction. Real peers do all of it themselves, so the processor
time of a simulation says nothing about theirs.
"""

# pyright: reportPrivateUsage=false
from collections.abc import Generator
from contextlib import contextmanager
from functools import lru_cache
from typing import Any
from unittest.mock import patch

from swarm.chain import committee, records, roster
from swarm.chain.committee import useful_contributors
from swarm.chain.lengths import MeanLimits
from swarm.chain.records import Record, Value
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter import admission, passport
from swarm.charter.manifest import Charter
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.wire import codec
from swarm.reduce.plan import ReducePlan
from swarm.round import deadlines
from swarm.vector.few_bit_codecs import FewBitCodec
from swarm.vector.grid import Buffer
from swarm.versioning import serialization

_SMALL_BYTES = 4096
_LONG_BYTES = 16 * 1024
_LONG_FRAMES = (wire.RosterClosed, wire.Propose, wire.Committed, wire.PushRecord, wire.RecordIs)


@contextmanager
def memoised() -> Generator[None]:
    """Caches the checks of signatures, records and small chunks. Otherwise they take two thirds of the time."""
    check, sign, verify = FewBitCodec.check, Identity.sign, codec.verify
    made: set[tuple[PeerId, bytes, str, bytes]] = set()

    def sign_and_note(self: Identity, domain: str, message: bytes) -> bytes:
        if len(made) >= 2**12:
            made.clear()
        made.add((self.peer_id, signature := sign(self, domain, message), domain, message))
        return signature

    def holds(author: PeerId, signature: bytes, domain: str, message: bytes) -> bool:
        return (author, signature, domain, message) in made or verify(author, signature, domain, message)

    @lru_cache(2**12)
    def check_small(kind: type[FewBitCodec], block_elements: int, data: bytes, elements: int) -> None:
        check(kind(block_elements), data, elements)

    def check_chunk(self: FewBitCodec, data: Buffer, elements: int) -> None:
        if len(data) <= _SMALL_BYTES:
            check_small(type(self), self._block, bytes(data), elements)
        else:
            check(self, data, elements)

    with (
        patch("swarm.net.wire.codec.verify", lru_cache(2**16)(holds)),
        patch.object(Identity, "sign", sign_and_note),
        patch("swarm.charter.admission.has_valid_signature", lru_cache(2**10)(admission.has_valid_signature)),
        patch("swarm.charter.passport.decode", lru_cache(2**10)(passport.decode)),
        patch("swarm.chain.roster._remembered_roster", lru_cache(256)(roster._read_roster)),
        patch("swarm.chain.records._remembered", lru_cache(256)(records._verify)),
        patch("swarm.chain.records._remembered_value", lru_cache(256)(records._read_value)),
        patch.object(FewBitCodec, "check", check_chunk),
    ):
        yield


@contextmanager
def shared_work(run: Run) -> Generator[None]:
    """While this lasts, machines share the results of pure functions."""
    encode, decode = wire.encode, wire.decode
    encode_value, decode_long = lru_cache(8)(encode), lru_cache(64)(decode)
    kept: dict[tuple[int, str], tuple[wire.Frame, bytes]] = {}

    def encode_once(frame: wire.Frame, reader: str = serialization.CURRENT_RELEASE) -> bytes:
        """A leader tells every guest the same frame."""
        if type(frame) is Value or type(frame) is Record:
            return encode_value(frame, reader)
        if not isinstance(frame, _LONG_FRAMES):
            return encode(frame, reader)
        if (key := (id(frame), reader)) not in kept:
            if len(kept) >= 32:
                del kept[next(iter(kept))]
            kept[key] = frame, encode(frame, reader)
        return kept[key][1]

    def decode_once(data: Any, expected: Any) -> Any:
        """Frames are frozen, so machines can share them."""
        is_long = type(data) is bytes and len(data) >= _LONG_BYTES
        return decode_long(data, expected) if is_long else decode(data, expected)

    def run_id(charter: Charter) -> str:
        return run.id

    with (
        patch("swarm.net.wire.encode", encode_once),
        patch("swarm.net.wire.decode", decode_once),
        patch("swarm.round.aggregation.ReducePlan", lru_cache(8)(ReducePlan)),
        patch("swarm.round.shared_steps.reduce_limit_s", lru_cache(8)(deadlines.reduce_limit_s)),
        patch("swarm.round.aggregation.unproven_volunteers", lru_cache(8)(committee.unproven_volunteers)),
        patch("swarm.round.aggregation.refused_owners", lru_cache(8)(committee.refused_owners)),
        patch("swarm.round.checks.MeanLimits", lru_cache(8)(MeanLimits)),
        patch("swarm.round.checks.useful_contributors", lru_cache(8)(useful_contributors)),
        patch("swarm.chain.voter_set.VoterSet.after", lru_cache(256)(VoterSet.after)),
        patch("swarm.charter.passport.run_id", run_id),
    ):
        yield
