"""Speeds up simulations by computing only once what all simulated machines would compute from the same bytes.

Only pure functions are cached, such as checking a signature, decoding a long frame (a message) or planning a reduction,
so every machine gets exactly what it would have computed itself. Real peers do all this work separately, so the
processor time of a simulation says nothing about theirs.

`memoised` suits any simulation. `shared_work` adds caches that assume that all machines are in the same run.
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
from swarm.round.timing import deadlines
from swarm.vector.few_bit_codecs import FewBitCodec
from swarm.vector.grid import Buffer
from swarm.versioning import serialization

_SMALL_BYTES = 4096
_LONG_BYTES = 16 * 1024
_LONG_FRAMES = (wire.RosterClosed, wire.Propose, wire.Committed, wire.PushRecord, wire.RecordIs)
_MAX_SIGNATURES = 2**12
_MAX_ENCODED_FRAMES = 32


@contextmanager
def memoised() -> Generator[None]:
    """Cache the checks of signatures, records and small chunks, which would otherwise take two thirds of the time."""
    real_check = FewBitCodec.check
    real_sign = Identity.sign
    real_verify = codec.verify
    own_signatures: set[tuple[PeerId, bytes, str, bytes]] = set()

    def sign_and_note(self: Identity, domain: str, message: bytes) -> bytes:
        if len(own_signatures) >= _MAX_SIGNATURES:
            own_signatures.clear()
        signature = real_sign(self, domain, message)
        own_signatures.add((self.peer_id, signature, domain, message))
        return signature

    def verify(author: PeerId, signature: bytes, domain: str, message: bytes) -> bool:
        # A signature that this process has just made needs no verification.
        if (author, signature, domain, message) in own_signatures:
            return True
        return real_verify(author, signature, domain, message)

    @lru_cache(2**12)
    def check_small(kind: type[FewBitCodec], block_elements: int, data: bytes, elements: int) -> None:
        real_check(kind(block_elements), data, elements)

    def check_chunk(self: FewBitCodec, data: Buffer, elements: int) -> None:
        if len(data) <= _SMALL_BYTES:
            check_small(type(self), self._block, bytes(data), elements)
        else:
            real_check(self, data, elements)

    with (
        patch("swarm.net.wire.codec.verify", lru_cache(2**16)(verify)),
        patch.object(Identity, "sign", sign_and_note),
        patch("swarm.charter.admission.has_valid_signature", lru_cache(2**10)(admission.has_valid_signature)),
        patch("swarm.charter.passport.decode", lru_cache(2**10)(passport.decode)),
        patch("swarm.chain.roster._cached_read_roster", lru_cache(256)(roster._read_roster)),
        patch("swarm.chain.records._cached_verify", lru_cache(256)(records._verify)),
        patch("swarm.chain.records._cached_read_value", lru_cache(256)(records._read_value)),
        patch.object(FewBitCodec, "check", check_chunk),
    ):
        yield


@contextmanager
def shared_work(run: Run) -> Generator[None]:
    """Within the block, let the machines of one large run share encoded frames, decoded frames and plans."""
    real_encode = wire.encode
    real_decode = wire.decode
    encode_value = lru_cache(8)(real_encode)
    decode_long = lru_cache(64)(real_decode)
    # Each entry holds its frame, so that no other frame can get the same `id` while the entry exists.
    encoded_frames: dict[tuple[int, str], tuple[wire.Frame, bytes]] = {}

    def encode_once(frame: wire.Frame, reader: str = serialization.CURRENT_RELEASE) -> bytes:
        """Encode a long frame only once, although a leader sends it to every follower."""
        if type(frame) is Value or type(frame) is Record:
            return encode_value(frame, reader)
        if not isinstance(frame, _LONG_FRAMES):
            return real_encode(frame, reader)
        key = (id(frame), reader)
        if key not in encoded_frames:
            if len(encoded_frames) >= _MAX_ENCODED_FRAMES:
                oldest_key = next(iter(encoded_frames))
                del encoded_frames[oldest_key]
            encoded_frames[key] = (frame, real_encode(frame, reader))
        _, data = encoded_frames[key]
        return data

    def decode_once(data: Any, expected: Any) -> Any:
        """Decode a long frame only once. Frames are frozen, so machines can share them."""
        is_long = type(data) is bytes and len(data) >= _LONG_BYTES
        return decode_long(data, expected) if is_long else real_decode(data, expected)

    def run_id(charter: Charter) -> str:
        return run.id

    shared_limits = lru_cache(8)(MeanLimits)
    with (
        patch("swarm.net.wire.encode", encode_once),
        patch("swarm.net.wire.decode", decode_once),
        patch("swarm.round.schemes.scheme.ReducePlan", lru_cache(8)(ReducePlan)),
        patch("swarm.round.attempts.shared_steps.reduce_limit_s", lru_cache(8)(deadlines.reduce_limit_s)),
        patch("swarm.round.schemes.plain.unproven_volunteers", lru_cache(8)(committee.unproven_volunteers)),
        patch("swarm.round.schemes.plain.refused_owners", lru_cache(8)(committee.refused_owners)),
        patch("swarm.round.checking.checks.MeanLimits", shared_limits),
        patch("swarm.round.schemes.plain.MeanLimits", shared_limits),
        patch("swarm.round.checking.checks.useful_contributors", lru_cache(8)(useful_contributors)),
        patch("swarm.chain.voter_set.VoterSet.after", lru_cache(256)(VoterSet.after)),
        patch("swarm.charter.passport.run_id", run_id),
    ):
        yield
