"""Names the folders inside a state folder to which the Shared Base is exported as a model.

The current export is `shared-base`, and older ones become `shared-base.before-1` and so on. A run does not depend on
them, because records and checkpoints prove a base, and the export can be written from those again.
"""

from itertools import count
from pathlib import Path

from swarm.platform.files import rename_path

EXPORT = "shared-base"


def set_aside(folder: Path) -> None:
    """Rename an older export, with everything in it, to the first free numbered name. May raise OSError."""
    if not folder.exists():
        return
    for number in count(1):
        new_path = folder.with_name(f"{folder.name}.before-{number}")
        if not new_path.exists():
            rename_path(folder, new_path)
            return


def exports(state: Path) -> list[Path]:
    """Return all exports in a state folder, the current one first."""
    candidates = [state / EXPORT, *sorted(state.glob(f"{EXPORT}.before-*"))]
    return [folder for folder in candidates if folder.exists()]
