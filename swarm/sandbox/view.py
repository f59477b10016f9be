"""Builds a process's own file system, its *view*: only the folders that it was given, at their usual paths.

The view is an empty root in a fresh mount namespace, into which those folders are mounted. They are read-only unless
the process may write them. Hiding everything else also protects what no file permission covers, above all the unix
sockets of other programs, through which data could leave the machine.

A read-only mount alone does not stop a process from connecting to a socket on it. Read-only folders are therefore shown
through an overlay file system, whose files are distinct from those below it, so that connections to them fail.

In `/proc`, only the entries of processes can be written, because drivers and debuggers name threads there.
"""

import errno
import os
import re
import struct
from pathlib import Path
from typing import NamedTuple

from swarm.platform.libc import LIBC, check_result
from swarm.sandbox.kernel import system_call
from swarm.sandbox.places import SYSTEM

# The flags of `mount`, `umount2` and `mount_setattr`.
_RDONLY = 1
_NOSUID = 2
_NODEV = 4
_NOEXEC = 8
_REMOUNT = 32
_BIND = 1 << 12
_REC = 1 << 14
_PRIVATE = 1 << 18
_DETACH = 2
_AT_FDCWD = -100
_AT_RECURSIVE = 0x8000
_ATTR_RDONLY = 1

DEVICES = ("/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom")
ACCELERATORS = (
    *("nvidia*", "dri", "kfd"),
    "dxg",  # WSL2. Its libraries in /usr/lib/wsl are mounted below /usr, and are shown with it.
    *("nvhost*", "nvmap", "nvgpu", "nvsciipc", "host1x-fence"),  # Jetson
)
"""Patterns for the devices in /dev that torch computes on. All other devices, such as disks, stay hidden."""
SHARED_MEMORY = "/dev/shm"
TEMPORARY = ("/tmp", SHARED_MEMORY)
"""Folders that are private and empty in a view, so that nothing written there reaches another program."""
SHORT_TMPDIR = "/t"
"""A link to the temporary folder, whose own path may be too long for the sockets in it."""
_EMPTY = "/.empty"
"""An empty folder to serve as a second layer, because a read-only overlay needs two."""


class View(NamedTuple):
    """The contents of a process's own file system."""

    root: str
    """An empty folder, on which the file system is built."""
    read: tuple[str, ...]
    """The files and folders that can be read. Those that do not exist are left out."""
    write: tuple[str, ...]
    """The folders that can also be written."""


def devices(folder: Path = Path("/dev")) -> tuple[str, ...]:
    """Return the devices that a trainer may use and that exist, looking for accelerators in `folder`."""
    paths: list[str] = list(DEVICES)
    for pattern in ACCELERATORS:
        paths += map(str, sorted(folder.glob(pattern)))
    return tuple(path for path in paths if Path(path).exists())


def enter(view: View, *, has_processes: bool) -> tuple[str, ...]:
    """Replace this process's root with one that contains only `view`. The process must be in a fresh mount namespace.

    Args:
        has_processes: Whether this process is also in a fresh PID namespace.

    Returns:
        The folders that could not be shown through an overlay. Other programs' sockets in them still work, so the
        caller must block those in another way.

    Raises:
        OSError: The kernel refuses a step.
    """
    root = view.root
    # Keep the following mounts from propagating to the host, and the host's later mounts from appearing here.
    _mount("none", "/", None, _REC | _PRIVATE)
    # NOSUID and NODEV keep set-user-id programs and device files from having any effect on these file systems.
    _mount("tmpfs", root, "tmpfs", _NOSUID | _NODEV, "mode=0755,size=1m")
    for path in TEMPORARY:
        Path(root + path).mkdir(parents=True)
        _mount("tmpfs", root + path, "tmpfs", _NOSUID | _NODEV, "mode=1777")
    Path(root + _EMPTY).mkdir()

    _mount_proc(f"{root}/proc", has_processes=has_processes)
    for path in devices():
        _bind(root, path, writable=True)
    uncovered = _mount_folders(root, view)

    if "TMPDIR" in os.environ:
        Path(root + SHORT_TMPDIR).symlink_to(os.environ["TMPDIR"])
    for path in (*view.read, *view.write):
        if _exists(path):
            _copy_links(root, Path(path))

    # Make the root read-only, switch to it, and detach the old one, so that no path leads back to the host's files.
    _mount("none", root, None, _REMOUNT | _BIND | _RDONLY | _NOSUID | _NODEV)
    os.chdir(root)
    system_call("pivot_root", b".", b".")
    check_result(LIBC.umount2(b".", _DETACH), "umount2")
    os.chdir("/")
    return uncovered


def _mount_proc(target: str, *, has_processes: bool) -> None:
    """Mount `/proc`, with the kernel's own entries read-only so that not even root can change settings there."""
    Path(target).mkdir()
    if not has_processes:
        _mount("/proc", target, None, _BIND | _REC)
    else:
        try:
            _mount("proc", target, "proc", _NOSUID | _NODEV | _NOEXEC)
        except OSError:  # If the host's /proc is read-only, this one has to be as well.
            _mount("proc", target, "proc", _NOSUID | _NODEV | _NOEXEC | _RDONLY)
            return

    with os.scandir(target) as entries:
        kernel_entries = [entry.path for entry in entries if not entry.name.isdecimal() and not entry.is_symlink()]
    for path in kernel_entries:
        _mount(path, path, None, _BIND | _REC)
        _make_read_only(path)


def _mount_folders(root: str, view: View) -> tuple[str, ...]:
    """Mount all of a view's paths, and return the folders that need an overlay but could not get one."""
    readable = {os.path.realpath(path) for path in view.read}
    writable = {os.path.realpath(path) for path in view.write}
    system = {os.path.realpath(path) for path in SYSTEM}
    last_read_only = ""
    uncovered: list[str] = []
    for path in sorted(readable | writable):  # Sorting puts a folder before its contents.
        if path in writable:
            _bind(root, path, writable=True)
            continue
        if last_read_only and f"{path}/".startswith(last_read_only):
            continue  # It is already visible inside its parent.

        # The system's folders contain no sockets, and neither do single files.
        needs_overlay = path not in system and not path.startswith("/etc/") and _is_folder(path)
        if not needs_overlay:
            _bind(root, path, writable=False)
        elif not _try_overlay(root, path):
            _bind(root, path, writable=False)
            uncovered.append(path)
        last_read_only = f"{path}/"
    return tuple(uncovered)


def _try_overlay(root: str, path: str) -> bool:
    """Show a folder through an overlay, and return whether that worked. Submounts and some file systems prevent it."""
    target = Path(root + path)
    target.mkdir(parents=True, exist_ok=True)
    # Name the layers by descriptors, because the mount options cannot express a colon or a comma in a path.
    lower = os.open(path, os.O_PATH)
    empty = os.open(root + _EMPTY, os.O_PATH)
    try:
        layers = f"lowerdir=/proc/self/fd/{lower}:/proc/self/fd/{empty}"
        _mount("overlay", str(target), "overlay", _NOSUID | _NODEV | _RDONLY, layers)
    except OSError:
        return False
    finally:
        os.close(lower)
        os.close(empty)
    return True


def _bind(root: str, path: str, *, writable: bool) -> None:
    """Bind-mount a file or folder, with everything mounted below it, at its own path in the new root."""
    if not _exists(path):
        return

    target = Path(root + path)
    if _is_folder(path):
        target.mkdir(parents=True, exist_ok=True)
    elif not target.exists():
        target.parent.mkdir(parents=True, exist_ok=True)
        target.touch()
    _mount(path, str(target), None, _BIND | _REC)
    if not writable:
        _make_read_only(str(target))


def _exists(path: str) -> bool:
    """Return whether a path exists and this user can reach it."""
    try:
        return Path(path).exists()
    except PermissionError:
        return False


def _is_folder(path: str) -> bool:
    try:
        return Path(path).is_dir()
    except PermissionError:
        return False


def _make_read_only(target: str) -> None:
    """Make a mount read-only, including every mount below it, each of which would otherwise stay writable."""
    attributes = struct.pack("=QQQQ", _ATTR_RDONLY, 0, 0, 0)
    try:
        system_call("mount_setattr", _AT_FDCWD, os.fsencode(target), _AT_RECURSIVE, attributes, len(attributes))
    except OSError as error:
        if error.errno != errno.ENOSYS:
            raise
        # Before Linux 5.12, each mount has to be remounted, and the kernel refuses to drop its other restrictions.
        for mount_point in _mount_points_from(os.path.realpath(target)):
            locked_flags = os.statvfs(mount_point).f_flag & (_NOSUID | _NODEV | _NOEXEC)
            _mount("none", mount_point, None, _REMOUNT | _BIND | _RDONLY | locked_flags)


def _mount_points_from(top: str) -> set[str]:
    """Return a mount point, together with those below it that this user can reach."""
    mount_points = {top}
    for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
        escaped = line.split()[4]  # Spaces and the like appear as octal escapes.
        unescaped = re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), escaped)
        mount_point = os.fsdecode(unescaped)
        if mount_point.startswith(f"{top}/") and os.access(mount_point, os.F_OK):
            mount_points.add(mount_point)
    return mount_points


def _copy_links(root: str, path: Path) -> Path:
    """Recreate the symbolic links through which `path` is reached, such as /lib for /usr/lib, in the new root.

    This follows the path as the kernel does, because a link's target may lead through further links.

    Returns:
        The real path.
    """
    reached = Path("/")
    for name in path.parts[1:]:
        if name == "..":
            if not os.path.lexists(root + str(reached)):
                Path(root + str(reached)).mkdir(parents=True)  # The kernel enters a folder before it leaves it.
            reached = reached.parent
            continue

        reached /= name
        if reached.is_symlink():
            destination = reached.readlink()
            link = Path(root + str(reached))
            if not os.path.lexists(link):
                link.parent.mkdir(parents=True, exist_ok=True)
                link.symlink_to(destination)
            reached = _copy_links(root, reached.parent / destination)
    return reached


def _mount(source: str, target: str, kind: str | None, flags: int, data: str | None = None) -> None:
    """Call mount(2), where `kind` is the type of file system and `data` holds its options. Raises OSError."""
    kind_bytes = None if kind is None else os.fsencode(kind)
    data_bytes = None if data is None else os.fsencode(data)
    result = LIBC.mount(os.fsencode(source), os.fsencode(target), kind_bytes, flags, data_bytes)
    check_result(result, f"mount {kind}" if kind else f"mount {target}")
