"""The masks of secure aggregation, which make each peer's part look random, but cancel when all parts are added.

    y_i = w_i code_i  +  sum over k > i of PRG(K_ik)  -  sum over k < i of PRG(K_ik)  +  PRG(b_i)   modulo 2**8 or 2**16

A *part* y_i is peer i's masked update for one chunk, w_i is its weight, and code_i its quantised values. An *attempt*
is one try at a round. The *pairwise masks* come from K_ik, a secret that peers i and k share, from X25519 with keys
that live for one attempt. The *self-mask* comes from b_i, a secret of peer i alone, which is drawn for one attempt.

In the sum over all peers, the pairwise masks cancel, but the self-masks remain until every b_i is known. Without
self-masks, the parts of a failed attempt would already give its sum. A next attempt without one peer would then reveal
that peer's update, as the difference of both sums. The scheme is from Bonawitz et al., "Practical Secure Aggregation",
2017, without its secret sharing. Each chunk has its own keys:

    key = HKDF-SHA256(secret, salt = group, info = "tapestry/secagg/v1" || purpose || chunk)
    PRG = AES-256-CTR from zero: a key is used for one stream

No mask may hide two different parts, or their difference would be readable. `group` is therefore a digest of the run,
the round, the roster and the quantiser's ranges. All functions are pure, and `swarm.reduce.secure` sends the parts.
"""

import hashlib
from collections.abc import Callable, Iterable, Mapping

import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext, algorithms, modes
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from swarm.errors import ProtocolError
from swarm.vector.secure_codes import UINT16, Codes, Uint16Vector

KEY_BYTES = 32
SEED_BYTES = 32
_DOMAIN = b"tapestry/secagg/v1"
_ZEROS = memoryview(bytes(2**18))
_CTR_FROM_ZERO = modes.CTR(bytes(16))

Stream = Callable[[bytes, int], Uint16Vector]
"""Expands a key into this many 16-bit integers, which look random to anyone without the key."""


def group_id(run_id: str, round_number: int, roster_digest: bytes, ranges: bytes) -> bytes:
    """Return a 32-byte digest of everything that the peers of one secure sum must agree on.

    `roster_digest` is the digest of the bytes that the leader signed.
    """
    fields = (run_id.encode(), round_number.to_bytes(8, "little"), roster_digest, ranges)
    digest = hashlib.sha256(_DOMAIN + b"/group")
    for field in fields:
        digest.update(len(field).to_bytes(8, "little") + field)  # the lengths make the concatenation unambiguous
    return digest.digest()


def pair_secret(mine: X25519PrivateKey, theirs: bytes) -> bytes:
    """Return the secret that two peers share, which is the same on both sides. An invalid key raises ProtocolError."""
    try:
        return mine.exchange(X25519PublicKey.from_public_bytes(theirs))
    except ValueError:
        raise ProtocolError("a mask key that gives no secret") from None


def pair_seed(secret: bytes, group: bytes, index: int, other: int) -> bytes:
    """Derive the seed of two peers' masks from their shared secret. It may be revealed if one of them drops out.

    The seed is bound to both indices. A peer could otherwise announce another's public key as its own and drop out, and
    the survivors would reveal the seeds that they share with that other peer.
    """
    low, high = sorted((index, other))
    info = _DOMAIN + b"/pair seed/" + low.to_bytes(8, "little") + high.to_bytes(8, "little")
    return HKDF(SHA256(), SEED_BYTES, group, info).derive(secret)


def chunk_key(secret: bytes, group: bytes, purpose: str, chunk: int) -> bytes:
    """Derive the key of one chunk's stream. `purpose` separates pairwise masks, self-masks and rounding noise."""
    info = _DOMAIN + b"/" + purpose.encode() + b"/" + chunk.to_bytes(8, "little")
    return HKDF(SHA256(), KEY_BYTES, group, info).derive(secret)


class Keystream:
    """The AES-256-CTR keystream for a key, which is read piece by piece from its start."""

    def __init__(self, key: bytes) -> None:
        self._encryptor: CipherContext = Cipher(algorithms.AES(key), _CTR_FROM_ZERO).encryptor()

    def read_into(self, out: memoryview) -> None:
        """Fill `out` with the next bytes."""
        for start in range(0, len(out), len(_ZEROS)):
            target = out[start : start + len(_ZEROS)]
            self._encryptor.update_into(_ZEROS[: len(target)], target)


def stream(key: bytes, elements: int) -> Uint16Vector:
    """Return the AES-256-CTR keystream for a key, as this many little-endian 16-bit integers."""
    keystream = np.empty(elements, UINT16)
    Keystream(key).read_into(keystream.view(np.uint8).data)
    return keystream


def mask(
    codes_N: Codes, weight: int, *, index: int, pairs: Mapping[int, bytes], own: bytes, stream: Stream = stream
) -> Codes:
    """Weight and mask one peer's part of a chunk in place, and return it.

    Args:
        codes_N: The peer's codes, which are overwritten.
        weight: The peer's weight in the sum.
        index: The peer's index in the roster.
        pairs: The key of each pairwise mask for this chunk, by the other peer's index.
        own: The key of the self-mask for this chunk.
        stream: The generator of masks, which tests may replace.
    """
    masked_N = codes_N
    if weight != 1:
        np.multiply(masked_N, np.uint16(weight), out=masked_N)
    for other, key in pairs.items():
        # Of each pair, the peer with the lower index adds the mask and the other subtracts it, so that they cancel.
        combine = np.add if other > index else np.subtract
        combine(masked_N, _mask_like(masked_N, key, stream), out=masked_N)
    return np.add(masked_N, _mask_like(masked_N, own, stream), out=masked_N)


def add(sum_N: Codes, masked_N: Codes) -> None:
    """Add a masked part or sum to a sum in place, wrapping around."""
    np.add(sum_N, masked_N, out=sum_N)


def subtract(sum_N: Codes, masked_N: Codes) -> None:
    """Take a masked part out of a sum again, in place."""
    np.subtract(sum_N, masked_N, out=sum_N)


def unmask(
    sum_N: Codes, own: Mapping[int, bytes], pairs: Iterable[tuple[int, int, bytes]] = (), *, stream: Stream = stream
) -> Codes:
    """Remove the masks that have not cancelled from a sum in place, leaving the sum of the weighted codes.

    Args:
        own: The key of the self-mask of each peer in the sum.
        pairs: For each pair of a peer in the sum and one that has dropped out, their two indices and their key.
        stream: The generator of masks, which tests may replace.
    """
    for key in own.values():
        np.subtract(sum_N, _mask_like(sum_N, key, stream), out=sum_N)
    for index, other, key in pairs:
        undo = np.subtract if other > index else np.add
        undo(sum_N, _mask_like(sum_N, key, stream), out=sum_N)
    return sum_N


def _mask_like(codes_N: Codes, key: bytes, stream: Stream) -> Codes:
    """Return the start of a key's stream, with the length and type of `codes_N`."""
    words = -(-codes_N.nbytes // UINT16.itemsize)
    return stream(key, words).view(codes_N.dtype)[: codes_N.size]
