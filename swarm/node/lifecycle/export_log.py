"""Remembers where this user has written exports and builds, so that a peer can list them when their run retrains.

    $XDG_STATE_HOME/tapestry/exports/RUN_ID.jsonl    one line for each export or build

The log is outside the state folders, because an export only reads those, and one by invite has none. It serves only
for that list: nothing that it names is ever deleted.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from swarm.errors import StateError
from swarm.node.lifecycle.paths import state_home
from swarm.storage.disk import read_file
from swarm.versioning import serialization

FOLDER_VARIABLE = "TAPESTRY_EXPORT_LOG"
_OWNER_ONLY = 0o700


class Exported(msgspec.Struct, frozen=True, kw_only=True):
    """An export or a build."""

    path: str
    bases: tuple[tuple[int, str], ...]
    """The round and the hex state digest of each Shared Base that it derives from. A rebased build has several."""


def log_folder() -> Path | None:
    """Return the log's folder, which is created if necessary, or None if this user cannot have one."""
    chosen = os.environ.get(FOLDER_VARIABLE)
    home = state_home()
    if chosen:
        folder = Path(chosen)
    elif home is not None:
        folder = home / "exports"
    else:
        return None

    try:
        folder.mkdir(mode=_OWNER_ONLY, parents=True, exist_ok=True)
    except OSError:
        return None
    return folder


def log_export(run_id: str, path: Path, bases: Iterable[tuple[int, str]]) -> None:
    """Add an export or a build to the log. A failure is ignored, because the model itself has been written."""
    folder = log_folder()
    if folder is None or not run_id.isalnum():  # the id may come from the card of a stranger's model
        return
    entry = Exported(path=str(path.resolve()), bases=tuple(bases))
    with suppress(OSError, UnicodeEncodeError), (folder / f"{run_id}.jsonl").open("ab") as file:
        # The first line break ends a line that a crash has cut off.
        file.write(b"\n" + serialization.to_json(entry))


def read_exports(run_id: str) -> list[Exported]:
    """Return what was last written to each path, without the paths that no longer exist."""
    folder = log_folder()
    data = None
    if folder is not None:
        with suppress(StateError):
            data = read_file(folder / f"{run_id}.jsonl")

    by_path: dict[str, Exported] = {}
    for line in (data or b"").splitlines():
        with suppress(msgspec.DecodeError, UnicodeDecodeError):
            entry = msgspec.json.decode(line, type=Exported)
            by_path[entry.path] = entry
    return [entry for entry in by_path.values() if os.path.lexists(entry.path)]
