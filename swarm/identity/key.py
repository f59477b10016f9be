"""Generates, loads and saves Ed25519 private keys, and signs with them.

A key file has the format that libp2p's daemon reads, which is its protobuf PrivateKey: the four bytes 08 01 12 40, the
32-byte seed, and the 32-byte public key. The file is readable only by its owner, and is never overwritten. Which keys
may take part in a run is decided elsewhere, in `swarm.charter.admission`.
"""

import os
import stat
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from swarm.errors import IdentityError, UsageError
from swarm.identity.peer_id import PeerId, peer_id_of, pre_authentication, signed_bytes
from swarm.platform.files import is_owner_only, open_descriptor, owner_only_command, remove_file, rename_path

_PREFIX = bytes((0x08, 0x01, 0x12, 0x40))
_SEED_BYTES = 32
_FILE_BYTES = len(_PREFIX) + 64


class Identity:
    """The private key of a peer, member or founder. Its repr shows only the peer id, so the key never reaches a log."""

    __slots__ = ("_key", "peer_id")

    peer_id: PeerId

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = key
        self.peer_id = peer_id_of(key.public_key().public_bytes_raw())

    @classmethod
    def generate(cls) -> Identity:
        """Generate a new key from the system's randomness."""
        return cls(Ed25519PrivateKey.generate())

    @classmethod
    def from_seed(cls, seed: bytes) -> Identity:
        """Derive a key from a 32-byte seed. The result is predictable, so this is only for tests and seeded demos."""
        assert len(seed) == _SEED_BYTES, len(seed)
        return cls(Ed25519PrivateKey.from_private_bytes(seed))

    @classmethod
    def load(cls, path: Path) -> Identity:
        """Read a key file.

        Raises:
            UsageError: There is no file at `path`.
            IdentityError: The file cannot be read, is not a key file, or is accessible to other users.
        """
        try:
            status = path.stat()
            if not stat.S_ISREG(status.st_mode):
                raise IdentityError(f"{path} is not a file")
            with path.open("rb") as file:
                raw = file.read(_FILE_BYTES + 1)
            is_private = is_owner_only(path)
        except FileNotFoundError:
            raise UsageError(f"identity file {path} does not exist: make one with `tapestry keys new`") from None
        except OSError as error:
            raise IdentityError(f"cannot read the identity file {path}: {error.strerror}") from None

        if len(raw) != _FILE_BYTES or not raw.startswith(_PREFIX):
            remedy = "give the key file, or a whole copy of it"
            raise IdentityError(f"{path} is not an Ed25519 key file of libp2p: {remedy}")
        pair = raw.removeprefix(_PREFIX)
        key = Ed25519PrivateKey.from_private_bytes(pair[:_SEED_BYTES])
        if key.public_key().public_bytes_raw() != pair[_SEED_BYTES:]:
            raise IdentityError(f"{path} is damaged: its public key does not belong to its private key")
        # Check this last, so that nobody is told to protect a file that is not a key.
        if not is_private:
            raise IdentityError(f"others can read the key file {path}: run `{owner_only_command(path)}`")
        return cls(key)

    @classmethod
    def load_or_make(cls, path: Path) -> Identity:
        """Read a key file, creating it first if there is none. A crash leaves either a complete file or none.

        Raises:
            UsageError: The folder does not exist.
            IdentityError: The file cannot be read or written, as for `load` and `save`.
        """
        if not path.exists():
            temporary = path.with_name(f"{path.name}.new")
            try:
                remove_file(temporary, missing_ok=True)
                cls.generate().save(temporary)
                rename_path(temporary, path)
            except OSError as error:
                raise IdentityError(f"cannot write the identity file {path}: {error.strerror}") from None
        return cls.load(path)

    def save(self, path: Path) -> None:
        """Write a new key file that only its owner can read.

        Raises:
            UsageError: The folder does not exist.
            IdentityError: Something exists at `path` already, or it cannot be written.
        """
        try:
            descriptor = open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        except FileNotFoundError:
            raise UsageError(f"folder {path.parent} does not exist") from None
        except FileExistsError:
            raise IdentityError(f"{path} exists already, and a key is never overwritten") from None
        except OSError as error:
            raise IdentityError(f"cannot write the identity file {path}: {error.strerror}") from None

        try:
            with os.fdopen(descriptor, "wb") as file:
                file.write(_PREFIX + self._key.private_bytes_raw() + self._key.public_key().public_bytes_raw())
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:
            remove_file(path, missing_ok=True)  # Half a key is useless, and would block the next attempt.
            raise IdentityError(f"cannot write the identity file {path}: {error.strerror}") from None

    def sign(self, domain: str, message: bytes) -> bytes:
        """Return a 64-byte signature of a message. `domain` names its kind, and `peer_id.verify` needs the same one."""
        return self._key.sign(signed_bytes(domain, message))

    def sign_dsse(self, payload_type: str, payload: bytes) -> bytes:
        """Return a 64-byte signature for a DSSE envelope with this payload, which `peer_id.verify_dsse` checks."""
        return self._key.sign(pre_authentication(payload_type, payload))

    def __repr__(self) -> str:
        return f"Identity({self.peer_id})"
