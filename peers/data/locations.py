"""Remembers where a new run's corpora and frozen weights are stored, so that its first node can find them.

A charter names these folders only by digest. The command that founds the run therefore writes their paths into a file
beside the charter.
"""

import json
import os
from collections.abc import Mapping
from pathlib import Path

import msgspec

from swarm.storage.disk import read_file, replace_file

_LOCATIONS_SUFFIX = ".corpora.json"


def save_locations(charter: Path, folders: Mapping[str, Path]) -> None:
    """Write the paths of some folders, by digest, into a file beside the charter.

    Each folder gets a relative and an absolute path, so the charter can be moved either with the folders or alone.

    Raises:
        StateError: the file cannot be written.
    """
    locations = {
        digest: [os.path.relpath(folder.resolve(), charter.parent.resolve()), str(folder.resolve())]
        for digest, folder in folders.items()
    }
    if locations:
        replace_file(charter.with_suffix(_LOCATIONS_SUFFIX), [json.dumps(locations, indent=2).encode()])


def find_location(charter: Path, digest: str) -> Path | None:
    """Return the folder that was saved for a digest, or None if it is unknown or no longer exists."""
    try:
        locations = json.loads(read_file(charter.with_suffix(_LOCATIONS_SUFFIX)) or b"{}")
        paths = msgspec.convert(locations, dict[str, list[str]]).get(digest, [])
    except ValueError, msgspec.ValidationError:
        return None

    for path in paths:
        folder = charter.parent / path
        if folder.is_dir():
            return folder.resolve()
    return None
