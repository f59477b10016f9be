"""Warns of secret keys that the script of `join --trainer` can read, because its sandbox shows it whole folders."""

import os
from collections.abc import Sequence
from pathlib import Path

from peers.running.options import PeerOptions
from swarm.sandbox.places import find_overlap, program_paths
from swarm.text.names import format_names


def warn_of_exposed_keys(options: PeerOptions, command: Sequence[str]) -> list[str]:
    """Return a warning if the sandbox lets the script's command read key files.

    Subfolders may be huge, so this looks only in and beside the state folder, and at the top of the exposed folders.
    """
    exposed = program_paths(command)
    state = options.folder.resolve()
    keys = [options.key_file, options.member_key]
    for folder in (state, state.parent, *map(Path, exposed)):
        keys += folder.glob("*.key")

    readable = {os.path.realpath(key) for key in keys if key and os.path.lexists(key) and find_overlap([key], exposed)}
    if not readable:
        return []
    return [
        f"your script can read secret keys: {format_names(sorted(readable))}. Keep the script, and the paths that "
        "--trainer names, in a folder without keys or state folders"
    ]
