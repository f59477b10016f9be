"""Names the folders inside a state folder to which the Shared Base is exported as a model.

The current export is `shared-base`, and older ones become `shared-base.before-1` and so on. A run does not depend on
them, because records and checkpoints prove a base, and the export can be written from those again.
"""

from itertools import count
from pathlib import Path

from swarm.platform.files import rename_path

EXPORT = "shared-base"
FINAL = "final-model"
"""The folder to which a peer exports the model when its run ends."""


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
    return _with_earlier_ones(state, EXPORT)


def final_models(state: Path) -> list[Path]:
    """Return all final models in a state folder, the current one first."""
    return _with_earlier_ones(state, FINAL)


def _with_earlier_ones(state: Path, name: str) -> list[Path]:
    candidates = [state / name, *sorted(state.glob(f"{name}.before-*"))]
    return [folder for folder in candidates if folder.exists()]
