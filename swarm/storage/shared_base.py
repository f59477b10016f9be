"""Names the folders in a state folder that hold the Shared Base as a model, and older ones.

A run does not depend on these folders: records and checkpoints prove a base, and the folder is written from them again.
"""

from pathlib import Path

EXPORT = "shared-base"


def set_aside(folder: Path) -> None:
    """Renames an older model folder, with its files and its statement if it has one. Raises OSError."""
    if folder.exists():
        number = 1
        while (aside := folder.with_name(f"{folder.name}.before-{number}")).exists():
            number += 1
        folder.rename(aside)


def exports(state: Path) -> list[Path]:
    """All these folders in a state folder, the one in use first."""
    found = [state / EXPORT, *sorted(state.glob(f"{EXPORT}.before-*"))]
    return [folder for folder in found if folder.exists()]
