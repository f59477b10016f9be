"""Finds the state folders in which this user's peers have joined a run without `--state`.

Their names do not show the run, because a member's folder is named after its invitation. Their charters do.
"""

from contextlib import suppress
from pathlib import Path

from peers.running import state_folders
from peers.tools.lineage.history import read_run
from swarm.errors import TapestryError, UsageError
from swarm.sync.folder import last_record


def local_states(run_id: str) -> list[Path]:
    """Return the default state folders of a run, beginning with the one that has the most rounds."""
    last_rounds: dict[Path, int] = {}
    with suppress(UsageError, OSError):  # there is no home folder
        for state in state_folders.default_folders():
            with suppress(TapestryError):  # the folder belongs to another run
                read_run(state, run_id)
                last_rounds[state] = last_record(state)
    return sorted(last_rounds, key=lambda state: last_rounds[state], reverse=True)
