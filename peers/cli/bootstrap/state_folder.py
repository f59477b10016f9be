"""Chooses the default folder for a bootstrap node's key: one for each run.

Version 0.1 had one folder for all runs. Runs that may have begun there stay there, and keep their addresses.
"""

from pathlib import Path

from swarm.charter.manifest import Charter
from swarm.charter.signing import run_id
from swarm.node.lifecycle.paths import default_state
from swarm.storage.disk import replace_file

_SHARED = "bootstrap"
_SHARED_UNTIL = "shared-until"
"""Unix seconds. A run whose charter is younger never had its node in the shared folder."""
_RUN_CHARACTERS = 16


def place_of(charter: Charter) -> Path:
    """The folder of this run's bootstrap node, which may not exist yet. Raises StateError when the disk refuses."""
    shared = default_state().with_name(_SHARED)
    if (shared / "identity.key").exists() and charter.run.created <= _shared_until(shared):
        return shared
    return shared.with_name(f"{_SHARED}-{run_id(charter)[:_RUN_CHARACTERS]}")


def _shared_until(shared: Path) -> int:
    """The last time that a version with the shared folder wrote there; kept, since later versions write there too."""
    kept = shared / _SHARED_UNTIL
    if kept.exists():
        return int(kept.read_text())
    last_s = int(max(path.stat().st_mtime for path in shared.iterdir()))
    replace_file(kept, [f"{last_s}\n".encode()])
    return last_s
