"""Opens, reads, writes, renames and removes files.

Portable code observes three restrictions that come from Windows:

- An open file can be renamed or removed only if it was opened here. Its name may stay taken until it is closed.
- An open file cannot be replaced, and a folder that contains one cannot be renamed.
- Reading or writing at an offset may move the descriptor's position.
"""

import os
import sys
import tempfile
from pathlib import Path
from typing import BinaryIO, Literal

if sys.platform == "win32":
    from swarm.platform.windows import files as _system
else:
    from swarm.platform.posix import files as _system

NO_FOLLOW = _system.NO_FOLLOW
NO_WAIT = _system.NO_WAIT
open_descriptor = _system.open_descriptor
read_at = _system.read_at
read_into_at = _system.read_into_at

resize_file = _system.resize_file
reserve_space = _system.reserve_space
allocated_bytes = _system.allocated_bytes
clone_content = _system.clone_content
start_writeback = _system.start_writeback
set_direct_io = _system.set_direct_io
sync_path = _system.sync_path

rename_path = _system.rename_path
remove_file = _system.remove_file
prune_file = _system.prune_file
remove_tree = _system.remove_tree

user_id = _system.user_id
is_owned_by_user = _system.is_owned_by_user
is_owner_only = _system.is_owner_only
owner_only_command = _system.owner_only_command
let_others_read = _system.let_others_read


def open_removable(path: Path, mode: Literal["rb", "w+b", "ab+"] = "rb", buffering: int = -1) -> BinaryIO:
    """Like `Path.open`, for a file that may be renamed or removed while it is open."""
    return open(path, mode, buffering, opener=open_descriptor)


def nameless_file(folder: Path | None) -> int:
    """Create an empty private file that no crash can leave behind, and return its descriptor.

    On Windows it does have a name, until its last descriptor is closed.
    """
    with tempfile.TemporaryFile(dir=folder) as file:
        return os.dup(file.fileno())


def write_all(descriptor: int, data: memoryview, offset: int) -> None:
    """Write all of `data` to a file at an offset, continuing after partial writes."""
    remaining = data.cast("B")
    while remaining:
        written_bytes = _system.write_at(descriptor, remaining, offset)
        remaining = remaining[written_bytes:]
        offset += written_bytes


def is_own_folder(path: Path) -> bool:
    """Return whether a path is a folder of this user, and not a link to one."""
    return path.is_dir() and not path.is_symlink() and is_owned_by_user(path)
