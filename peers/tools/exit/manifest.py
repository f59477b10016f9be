"""Defines the manifest of an exit bundle, a signed in-toto statement whose subjects are the bundle's files.

The manifest is the bundle's first file, and names every other file with its size and digests. Its signature shows only
who made the bundle and proves nothing about the run, which `check.py` verifies from the run id.
"""

from collections.abc import Iterable
from pathlib import PurePosixPath
from typing import Literal

import msgspec

from peers.provenance.statement import Base, Code, InToto
from swarm.errors import LineageError
from swarm.identity.peer_id import PeerId
from swarm.storage.shared_base import EXPORT
from swarm.text.escaping import is_printable

MANIFEST_NAME = "manifest.dsse.json"
GUIDE_NAME = "HOW_TO_RESTORE.md"
KEYS_NAME = "keys.json"
STATE_FOLDER = "state"
BUILDS_FOLDER = "builds"
PASSPORT_NAME = "passport.json"
IDENTITY_NAME = f"{STATE_FOLDER}/identity.key"
PREDICATE_TYPE = "urn:tapestry-swarm:exit:v1"
_TOP_LEVEL_NAMES = (STATE_FOLDER, BUILDS_FOLDER, PASSPORT_NAME, GUIDE_NAME, KEYS_NAME)


class Leaving(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What a manifest says about the bundle besides its digests. In-toto calls this part the predicate."""

    version: Literal[1] = 1
    made_at: float
    """Unix seconds, on the peer's clock."""
    peer: PeerId
    base: Base
    """The head of the chain in the bundle."""
    sizes_bytes: tuple[int, ...]
    """Sizes of the files, in the order of the subjects."""
    has_private_key: bool
    code: Code


class Manifest(InToto, frozen=True, kw_only=True):
    """The list of a bundle's files."""

    predicate_type: Literal["urn:tapestry-swarm:exit:v1"] = PREDICATE_TYPE
    predicate: Leaving


class Key(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A public key of the run. A peer id contains its key."""

    id: PeerId
    roles: tuple[str, ...]


def decode(payload: bytes, bundle_name: str) -> Manifest:
    """Decode a manifest from a verified payload. Raises LineageError if it is invalid or names an unsafe path."""
    try:
        manifest = msgspec.json.decode(payload, type=Manifest)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise LineageError(f"{bundle_name} has no manifest of a bundle: {error}") from None

    names = [subject.name for subject in manifest.subject]
    if len(names) != len(manifest.predicate.sizes_bytes) or len(set(names)) != len(names):
        raise LineageError(f"{bundle_name}: the manifest names a file twice, or without its size")
    for name in names:
        if not is_inside(name):
            raise LineageError(f"{bundle_name}: the manifest names {name!r}, which has no place in a bundle")
    if any(size < 0 for size in manifest.predicate.sizes_bytes):
        raise LineageError(f"{bundle_name}: the manifest names a file of less than no bytes")
    return manifest


def has_shared_base(names: Iterable[str]) -> bool:
    """Return whether the files of a bundle include a checkpoint, or the Shared Base as a model folder."""
    folders = (f"{STATE_FOLDER}/snapshots/", f"{STATE_FOLDER}/{EXPORT}/")
    return any(name.startswith(folders) for name in names)


def is_inside(name: str) -> bool:
    """Return whether a name is a normalised relative path that stays inside a bundle's known files and folders."""
    parts = PurePosixPath(name).parts
    if not parts or parts[0] not in _TOP_LEVEL_NAMES:
        return False
    is_normalised = "/".join(parts) == name
    return is_normalised and all(part not in ("..", ".") and is_printable(part) and "\\" not in part for part in parts)
