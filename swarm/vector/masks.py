"""The masks of secure aggregation, which make each peer's part look random, but cancel when all parts are added.

    y_i = w_i code_i  +  sum over k > i of PRG(K_ik)  -  sum over k < i of PRG(K_ik)  +  PRG(b_i)      modulo 2**16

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
from collections.abc import Callable, Mapping

import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from swarm.errors import ProtocolError
from swarm.vector.secure_codes import UINT16, Uint16Vector

KEY_BYTES = 32
SEED_BYTES = 32
_DOMAIN = b"tapestry/secagg/v1"
_ZEROS = memoryview(bytes(2 * 65_536))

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


def chunk_key(secret: bytes, group: bytes, purpose: str, chunk: int) -> bytes:
    """Derive the key of one chunk's stream. `purpose` separates pairwise masks, self-masks and rounding noise."""
    info = _DOMAIN + b"/" + purpose.encode() + b"/" + chunk.to_bytes(8, "little")
    return HKDF(SHA256(), KEY_BYTES, group, info).derive(secret)


def stream(key: bytes, elements: int) -> Uint16Vector:
    """Return the AES-256-CTR keystream for a key, as this many little-endian 16-bit integers."""
    encryptor = Cipher(algorithms.AES(key), modes.CTR(bytes(16))).encryptor()
    keystream = np.empty(elements, UINT16)
    out = keystream.view(np.uint8).data
    for start in range(0, len(out), len(_ZEROS)):
        target = out[start : start + len(_ZEROS)]
        encryptor.update_into(_ZEROS[: len(target)], target)
    return keystream


def mask(
    codes_N: Uint16Vector, weight: int, *, index: int, pairs: Mapping[int, bytes], own: bytes, stream: Stream = stream
) -> Uint16Vector:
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
        combine(masked_N, stream(key, masked_N.size), out=masked_N)
    return np.add(masked_N, stream(own, masked_N.size), out=masked_N)


def add(sum_N: Uint16Vector, masked_N: Uint16Vector) -> None:
    """Add a masked part or sum to a sum in place, modulo 2**16."""
    np.add(sum_N, masked_N, out=sum_N)


def unmask(sum_N: Uint16Vector, own: Mapping[int, bytes], *, stream: Stream = stream) -> Uint16Vector:
    """Subtract the self-masks with these keys from a complete sum in place, leaving the sum of the weighted codes."""
    for key in own.values():
        np.subtract(sum_N, stream(key, sum_N.size), out=sum_N)
    return sum_N
