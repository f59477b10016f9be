"""Notes beside a charter where its corpora and frozen weights are, for the run's first node."""

import json
import os
from collections.abc import Mapping
from pathlib import Path

import msgspec

from swarm.storage.disk import read_file, replace_file

_PLACES_SUFFIX = ".corpora.json"


def save_locations(charter: Path, folders: Mapping[str, Path]) -> None:
    """Notes folders by digest beside the charter. One of two paths stays right if the run moves with them or without.

    Raises:
        StateError: the disk refuses.
    """
    places = {
        digest: [os.path.relpath(folder.resolve(), charter.parent.resolve()), str(folder.resolve())]
        for digest, folder in folders.items()
    }
    if places:
        replace_file(charter.with_suffix(_PLACES_SUFFIX), [json.dumps(places, indent=2).encode()])


def find_location(charter: Path, digest: str) -> Path | None:
    """The folder of a corpus or of frozen weights when the run was founded; None if it is unknown or gone."""
    try:
        noted = json.loads(read_file(charter.with_suffix(_PLACES_SUFFIX)) or b"{}")
        places = msgspec.convert(noted, dict[str, list[str]]).get(digest, [])
    except (ValueError, msgspec.ValidationError):
        return None
    return next((folder.resolve() for place in places if (folder := charter.parent / place).is_dir()), None)
