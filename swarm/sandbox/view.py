"""Builds a file system of a process's own: the folders it was given, at their usual paths, and nothing else.

It is an empty root in a new mount namespace, with the folders mounted in it. They are read-only, except those that may
be written. The new root also hides things that no permission covers, such as unix sockets of other programs. It needs a
fresh mount namespace.

Read-only folders are shown through an overlay. Without an overlay, a process could connect to every socket whose file
it may write, even on a read-only mount. The files in an overlay are not those below it, so connections to a socket seen
there fail.

In `/proc` only the entries of processes can be written: drivers and debuggers name threads there.
"""

import errno
import os
import re
import struct
from pathlib import Path
from typing import NamedTuple

from swarm.sandbox.kernel import LIBC, check_result, system_call
from swarm.sandbox.places import SYSTEM

_RDONLY, _NOSUID, _NODEV, _NOEXEC, _REMOUNT = 1, 2, 4, 8, 32
_BIND, _REC, _PRIVATE = 1 << 12, 1 << 14, 1 << 18
_DETACH = 2
_AT_FDCWD, _AT_RECURSIVE = -100, 0x8000
_ATTR_RDONLY = 1

DEVICES = ("/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom")
ACCELERATORS = (
    *("nvidia*", "dri", "kfd"),
    "dxg",  # WSL2; its libraries in /usr/lib/wsl are mounted below /usr, and shown with it
    *("nvhost*", "nvmap", "nvgpu", "nvsciipc", "host1x-fence"),  # Jetson
)
"""Devices in /dev that torch computes on."""
SHARED_MEMORY = "/dev/shm"
TEMPORARY = ("/tmp", SHARED_MEMORY)
"""Private and empty folders, which are gone with the process."""
SHORT_TMPDIR = "/t"
"""A link to the folder for temporary files, whose own path may be too long for sockets in it."""
_EMPTY = "/.empty"
"""An empty folder: an overlay that is never written needs two folders."""


class View(NamedTuple):
    root: str
    """An empty folder, on which the file system is built."""
    read: tuple[str, ...]
    """Files and folders that can be seen; those that do not exist are left out."""
    write: tuple[str, ...]


def devices(folder: Path = Path("/dev")) -> tuple[str, ...]:
    """The devices that exist in `folder`, of those a trainer may use."""
    found = (path for pattern in ACCELERATORS for path in sorted(folder.glob(pattern)))
    return tuple(path for path in (*DEVICES, *map(str, found)) if Path(path).exists())


def enter(view: View, *, has_processes: bool) -> tuple[str, ...]:
    """Gives this process a root with only `view` in it.

    Args:
        has_processes: whether this process is in a fresh PID namespace.

    Returns:
        Folders that no overlay could be put over: the process can connect to other programs' sockets in them.

    Raises:
        OSError: the kernel refuses a step.
    """
    root = view.root
    _mount("none", "/", None, _REC | _PRIVATE)
    _mount("tmpfs", root, "tmpfs", _NOSUID | _NODEV, "mode=0755,size=1m")
    for path in TEMPORARY:
        Path(root + path).mkdir(parents=True)
        _mount("tmpfs", root + path, "tmpfs", _NOSUID | _NODEV, "mode=1777")
    Path(root + _EMPTY).mkdir()
    _show_processes(f"{root}/proc", has_processes=has_processes)
    for path in devices():
        _show(root, path, writable=True)
    uncovered = _show_all(root, view)
    if "TMPDIR" in os.environ:
        Path(root + SHORT_TMPDIR).symlink_to(os.environ["TMPDIR"])
    for path in (*view.read, *view.write):
        if _is_folder(path) is not None:
            _link(root, Path(path))
    _mount("none", root, None, _REMOUNT | _BIND | _RDONLY | _NOSUID | _NODEV)
    os.chdir(root)
    system_call("pivot_root", b".", b".")
    check_result(LIBC.umount2(b".", _DETACH), "umount2")
    os.chdir("/")
    return uncovered


def _show_processes(place: str, *, has_processes: bool) -> None:
    """Mounts a `/proc` of this PID namespace, in which the kernel's own entries can only be read."""
    Path(place).mkdir()
    if not has_processes:
        _mount("/proc", place, None, _BIND | _REC)
    else:
        try:
            _mount("proc", place, "proc", _NOSUID | _NODEV | _NOEXEC)
        except OSError:  # where this machine's own is read-only, so must this one be
            _mount("proc", place, "proc", _NOSUID | _NODEV | _NOEXEC | _RDONLY)
            return
    with os.scandir(place) as entries:
        kernels = [entry.path for entry in entries if not entry.name.isdecimal() and not entry.is_symlink()]
    for path in kernels:
        _mount(path, path, None, _BIND | _REC)
        _make_read_only(path)


def _show_all(root: str, view: View) -> tuple[str, ...]:
    """Shows all folders of a view. Returns those that no overlay could be put over, except folders of the system, which
    hold no sockets."""
    writable = {os.path.realpath(path) for path in view.write}
    system = {os.path.realpath(path) for path in SYSTEM}
    shown = ""
    uncovered: list[str] = []
    for path in sorted({os.path.realpath(path) for path in view.read} | writable):  # parents before what lies in them
        if path in writable:
            _show(root, path, writable=True)
        elif not shown or not f"{path}/".startswith(shown):
            if path in system or path.startswith("/etc/") or not _is_folder(path):
                _show(root, path, writable=False)
            elif not _cover(root, path):
                _show(root, path, writable=False)
                uncovered.append(path)
            shown = f"{path}/"
    return tuple(uncovered)


def _cover(root: str, path: str) -> bool:
    """Shows a folder through an overlay. Returns False where that fails: over mounts, and on some file systems."""
    place = Path(root + path)
    place.mkdir(parents=True, exist_ok=True)
    # Named by descriptors: the kernel's list of folders has no room for a colon or a comma in a name.
    lower, empty = (os.open(folder, os.O_PATH) for folder in (path, root + _EMPTY))
    try:
        layers = f"lowerdir=/proc/self/fd/{lower}:/proc/self/fd/{empty}"
        _mount("overlay", str(place), "overlay", _NOSUID | _NODEV | _RDONLY, layers)
    except OSError:
        return False
    finally:
        os.close(lower)
        os.close(empty)
    return True


def _show(root: str, path: str, *, writable: bool) -> None:
    """Binds a file or folder, with what is mounted below it, at its own path in the new root."""
    place = Path(root + path)
    is_folder = _is_folder(path)
    if is_folder is None:
        return
    if is_folder:
        place.mkdir(parents=True, exist_ok=True)
    elif not place.exists():
        place.parent.mkdir(parents=True, exist_ok=True)
        place.touch()
    _mount(path, str(place), None, _BIND | _REC)
    if not writable:
        _make_read_only(str(place))


def _is_folder(path: str) -> bool | None:
    """Whether a path is a folder; None if it does not exist or cannot be looked at."""
    try:
        return Path(path).is_dir() or (False if Path(path).exists() else None)
    except PermissionError:
        return None


def _make_read_only(place: str) -> None:
    """Makes a mount read-only, with all that is mounted below it."""
    attributes = struct.pack("=QQQQ", _ATTR_RDONLY, 0, 0, 0)
    try:
        system_call("mount_setattr", _AT_FDCWD, os.fsencode(place), _AT_RECURSIVE, attributes, len(attributes))
    except OSError as error:
        if error.errno != errno.ENOSYS:
            raise
        for mount in _mounts_from(os.path.realpath(place)):  # before Linux 5.12: one by one
            locked = os.statvfs(mount).f_flag & (_NOSUID | _NODEV | _NOEXEC)
            _mount("none", mount, None, _REMOUNT | _BIND | _RDONLY | locked)


def _mounts_from(place: str) -> set[str]:
    """A mount point, and those below it that this user can reach."""
    escaped = (line.split()[4] for line in Path("/proc/self/mountinfo").read_bytes().splitlines())
    points = (os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), each)) for each in escaped)
    return {place, *(point for point in points if point.startswith(f"{place}/") and os.access(point, os.F_OK))}


def _link(root: str, path: Path) -> None:
    """Makes the symbolic links over which `path` is reached, such as /lib for /usr/lib."""
    if path == path.parent:
        return
    _link(root, path.parent)
    place = Path(root + str(path))
    if path.is_symlink() and not os.path.lexists(place):
        target = path.readlink()
        place.parent.mkdir(parents=True, exist_ok=True)
        place.symlink_to(target)
        _link(root, Path(os.path.normpath(path.parent / target)))


def _mount(source: str, target: str, kind: str | None, flags: int, data: str | None = None) -> None:
    encoded = [None if text is None else os.fsencode(text) for text in (kind, data)]
    result = LIBC.mount(os.fsencode(source), os.fsencode(target), encoded[0], flags, encoded[1])
    check_result(result, f"mount {kind}" if kind else f"mount {target}")
