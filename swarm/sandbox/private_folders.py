"""Moves folders that may hold text out of a trainer's scratch folder, and leaves links at their earlier paths.

Landlock cannot hide a part of the state folder from the node. It does check where a link leads, so the node cannot
follow these links, whereas the trainer and the user can.
"""

import shutil
from contextlib import suppress
from pathlib import Path

from swarm.platform.files import remove_file, rename_path


def remove_link(path: Path) -> None:
    """Remove a link that `move_and_link` has made, since its target may have moved. A script's own link stays."""
    if path.is_symlink() and path.readlink().parts[-2:] == path.parts[-2:]:
        remove_file(path)


def move_and_link(source: Path, target: Path) -> None:
    """Move the folder `source`, if there is one, and link to `target`, if that then exists. Raises OSError.

    A later call completes an interrupted move. Once `target` exists, nothing is added to it, because the node can write
    to `source`, and could plant links there that lead the trainer's files back into the state folder.
    """
    unfinished = target.with_name(f".{target.name}.new")
    if not target.exists():
        if source.is_dir(follow_symlinks=False):
            _move_files(source, unfinished)
        if unfinished.exists():
            rename_path(unfinished, target)

    if target.exists():
        with suppress(OSError):  # The name is taken, or the file system has no links.
            source.symlink_to(target.absolute())


def _move_files(source: Path, target: Path) -> None:
    """Move a folder file by file, so that every file is whole in one of the two, even between disks."""
    target.mkdir(mode=0o700, exist_ok=True)
    for path in list(source.iterdir()):
        destination = target / path.name
        if path.is_dir(follow_symlinks=False):
            _move_files(path, destination)
        else:
            remove_file(destination, missing_ok=True)  # An interrupted move may have left a part of it.
            shutil.move(path, destination)
    source.rmdir()
