"""Derives the keys of an encrypted channel from two ephemeral X25519 keys, for relayed streams and for sessions."""

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from swarm.errors import ProtocolError

KEY_BYTES = 32


def derive_keys(private_key: X25519PrivateKey, their_key: bytes, salt: bytes, domain: bytes) -> tuple[bytes, bytes]:
    """Return the caller's and the answerer's sending keys. `domain` keeps the keys of different protocols apart.

    Raises:
        ProtocolError: The other end's public key is invalid.
    """
    try:
        secret = private_key.exchange(X25519PublicKey.from_public_bytes(their_key))
    except ValueError:
        raise ProtocolError("a handshake with an invalid key") from None
    keys = HKDF(SHA256(), 2 * KEY_BYTES, salt=salt, info=domain).derive(secret)
    return keys[:KEY_BYTES], keys[KEY_BYTES:]
