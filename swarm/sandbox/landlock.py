"""Restricts a process to a list of files and folders with Landlock, the Linux security module for unprivileged use.

Landlock denies every file access that no rule allows. It protects the host from a trainer even where namespaces are not
available, and it keeps a node, which has the network, away from the data.

One process builds a ruleset. A process forked from it can apply the rules just before it executes a program, so that
the program never runs without them. They cannot be lifted, and all later children inherit them.
"""

import errno
import os
import stat
import struct
import sys
from collections.abc import Iterable
from typing import NamedTuple

from swarm.sandbox.kernel import forbid_new_privileges, is_supported, system_call

MIN_ABI = 2
"""The version in Linux 5.19. Earlier ones forbid moving a file to another folder, which a state folder needs."""

# The kernel's access rights, LANDLOCK_ACCESS_FS_*.
_EXECUTE = 1 << 0
_WRITE_FILE = 1 << 1
_READ_FILE = 1 << 2
_READ_DIR = 1 << 3
_REMOVE_FILE = 1 << 5
_MAKE_FILE = 1 << 8
_MAKE_SOCK = 1 << 9
_TRUNCATE = 1 << 14
_IOCTL_DEVICE = 1 << 15
_FILE_RIGHTS = _EXECUTE | _WRITE_FILE | _READ_FILE | _TRUNCATE | _IOCTL_DEVICE
"""The rights that apply to a file. The kernel accepts the others only for folders."""
_ALL_BY_ABI = {2: (1 << 14) - 1, 3: (1 << 15) - 1, 4: (1 << 15) - 1}
_ALL = (1 << 16) - 1
"""Every right that a version of Landlock knows. Later versions than those in the table know `_ALL`."""

_NETWORK_SINCE = 4
_SCOPES_SINCE = 6
"""The first versions that can restrict TCP, and contact with other processes."""
_ALL_TCP = 3
"""Binding and connecting."""
_ALL_SCOPES = 3
"""Connecting to the abstract unix sockets of processes outside, and sending signals to them."""
_VERSION_FLAG = 1
_PATH_BENEATH = 1


class AccessRules(NamedTuple):
    """The paths that a process may use, each including everything below it. Paths that do not exist are ignored."""

    run: tuple[str, ...] = ()
    """Programs and libraries, which may be read and executed."""
    read: tuple[str, ...] = ()
    """Paths that may only be read."""
    write: tuple[str, ...] = ()
    """Folders in which files may be read, written, created and removed, but not executed."""
    use: tuple[str, ...] = ()
    """Devices and folders of devices, which may be read, written and controlled by ioctl."""
    sockets: tuple[str, ...] = ()
    """Folders in which unix sockets may be created and files removed, but nothing may be read."""
    write_into: tuple[str, ...] = ()
    """Folders whose existing files may be read and written, but where none may be created or removed."""
    share: tuple[str, ...] = ()
    """Folders shared with other programs. Plain files there may be used by name, but the folder may not be listed."""
    without_tcp: bool = False
    """Whether to deny TCP, if the kernel can."""
    without_others: bool = False
    """Whether to deny other processes' abstract unix sockets and signals to those processes, if the kernel can."""


def abi() -> int:
    """Return the kernel's version of Landlock, or 0 if it is not available."""
    if not is_supported():
        return 0
    try:
        return system_call("landlock_create_ruleset", None, 0, _VERSION_FLAG)
    except OSError as error:
        if error.errno in (errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM):
            return 0
        raise


def make_ruleset(rules: AccessRules) -> int:
    """Return a descriptor of the rules for `restrict_self`. It closes when a program is executed. Raises OSError."""
    version = abi()
    if version < MIN_ABI:
        raise OSError(errno.EOPNOTSUPP, "no Landlock")

    # Landlock restricts only the rights that a ruleset declares, so declare all that this kernel knows.
    all_rights = _ALL_BY_ABI.get(version, _ALL)
    attributes = struct.pack("=Q", all_rights)
    if version >= _NETWORK_SINCE:
        attributes += struct.pack("=Q", _ALL_TCP if rules.without_tcp else 0)
    if version >= _SCOPES_SINCE:
        attributes += struct.pack("=Q", _ALL_SCOPES if rules.without_others else 0)
    ruleset = system_call("landlock_create_ruleset", attributes, len(attributes), 0)

    try:
        _allow(ruleset, rules.run, (_READ_FILE | _READ_DIR | _EXECUTE) & all_rights)
        _allow(ruleset, rules.read, (_READ_FILE | _READ_DIR) & all_rights)
        _allow(ruleset, rules.write, all_rights & ~_EXECUTE)
        _allow(ruleset, rules.write_into, (_READ_FILE | _READ_DIR | _WRITE_FILE | _TRUNCATE) & all_rights)
        _allow(ruleset, rules.share, (_MAKE_FILE | _READ_FILE | _WRITE_FILE | _TRUNCATE | _REMOVE_FILE) & all_rights)
        _allow(ruleset, rules.use, (_READ_FILE | _READ_DIR | _WRITE_FILE | _IOCTL_DEVICE) & all_rights)
        _allow(ruleset, rules.sockets, (_MAKE_SOCK | _REMOVE_FILE) & all_rights)
    except BaseException:
        os.close(ruleset)
        raise
    return ruleset


def restrict_self(ruleset: int) -> None:
    """Permanently apply a ruleset to this thread and to everything that it starts. Raises OSError."""
    forbid_new_privileges()  # The kernel requires this of an unprivileged process.
    system_call("landlock_restrict_self", ruleset, 0)


def _allow(ruleset: int, paths: Iterable[str], rights: int) -> None:
    """Add a rule that grants `rights` for each path and everything below it."""
    assert sys.platform == "linux"
    for path in paths:
        try:
            descriptor = os.open(path, os.O_PATH | os.O_CLOEXEC)
        except FileNotFoundError, NotADirectoryError, PermissionError:
            continue  # A path that does not exist, or cannot be reached anyway, needs no rule.

        try:
            is_folder = stat.S_ISDIR(os.fstat(descriptor).st_mode)
            granted = rights if is_folder else rights & _FILE_RIGHTS
            if granted:
                rule = struct.pack("=Qi", granted, descriptor)
                system_call("landlock_add_rule", ruleset, _PATH_BENEATH, rule, 0)
        finally:
            os.close(descriptor)
