"""Restricts a process to a list of folders and files; everything else is denied (Landlock).

One process builds a ruleset. A process forked from it can put the rules on just before it starts a program, so that the
program never runs without them. They stay in force for everything started later.
"""

import errno
import os
import stat
import struct
from collections.abc import Iterable
from typing import NamedTuple

from swarm.sandbox.kernel import forbid_new_privileges, is_supported, system_call

MIN_ABI = 2
"""Linux 5.19; before it, files cannot be renamed from folder to folder at all, which a state folder needs."""

_EXECUTE, _WRITE_FILE, _READ_FILE, _READ_DIR = 1, 2, 4, 8
_REMOVE_FILE, _MAKE_FILE, _MAKE_SOCK = 1 << 5, 1 << 8, 1 << 9
_TRUNCATE, _IOCTL_DEVICE = 1 << 14, 1 << 15
_OF_A_FILE = _EXECUTE | _WRITE_FILE | _READ_FILE | _TRUNCATE | _IOCTL_DEVICE
"""Rights that a file can have; the others are a folder's."""
_ALL_BY_ABI = {2: (1 << 14) - 1, 3: (1 << 15) - 1, 4: (1 << 15) - 1}
_ALL = (1 << 16) - 1
_NETWORK_SINCE, _SCOPES_SINCE = 4, 6
_ALL_TCP = 3
_ALL_SCOPES = 3
"""Abstract unix sockets and signals of processes outside."""
_VERSION_FLAG = 1
_PATH_BENEATH = 1


class Rules(NamedTuple):
    """Paths with everything below them; those that do not exist are left out."""

    run: tuple[str, ...] = ()
    """May be read and executed."""
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    """May be read, written, made and removed."""
    use: tuple[str, ...] = ()
    """Devices, and folders of them: may be read and written."""
    sockets: tuple[str, ...] = ()
    """Unix sockets may be made here, and files removed; nothing may be read."""
    write_into: tuple[str, ...] = ()
    """Files here may be read and written; none may be made or removed."""
    share: tuple[str, ...] = ()
    """Plain files here may be made, read, written and removed, by name: the folder may not be listed."""
    without_tcp: bool = False
    """Denies TCP, where the kernel can do that."""
    without_others: bool = False
    """Denies abstract unix sockets of other processes and signals to them, where the kernel can do that."""


def abi() -> int:
    """The kernel's version of Landlock; 0 without it."""
    if not is_supported():
        return 0
    try:
        return system_call("landlock_create_ruleset", None, 0, _VERSION_FLAG)
    except OSError as error:
        if error.errno in (errno.ENOSYS, errno.EOPNOTSUPP, errno.EPERM):
            return 0
        raise


def make_ruleset(rules: Rules) -> int:
    """A descriptor of the rules, for `restrict_self`; it closes when this process starts a program. Raises OSError."""
    version = abi()
    if version < MIN_ABI:
        raise OSError(errno.EOPNOTSUPP, "no Landlock")
    every = _ALL_BY_ABI.get(version, _ALL)
    network = _ALL_TCP if rules.without_tcp and version >= _NETWORK_SINCE else 0
    scopes = _ALL_SCOPES if rules.without_others and version >= _SCOPES_SINCE else 0
    size = 24 if version >= _SCOPES_SINCE else 16 if version >= _NETWORK_SINCE else 8
    ruleset = system_call("landlock_create_ruleset", struct.pack("=QQQ", every, network, scopes)[:size], size, 0)
    try:
        _allow(ruleset, rules.run, (_READ_FILE | _READ_DIR | _EXECUTE) & every)
        _allow(ruleset, rules.read, (_READ_FILE | _READ_DIR) & every)
        _allow(ruleset, rules.write, every & ~_EXECUTE)
        _allow(ruleset, rules.write_into, (_READ_FILE | _READ_DIR | _WRITE_FILE | _TRUNCATE) & every)
        _allow(ruleset, rules.share, (_MAKE_FILE | _READ_FILE | _WRITE_FILE | _TRUNCATE | _REMOVE_FILE) & every)
        _allow(ruleset, rules.use, (_READ_FILE | _READ_DIR | _WRITE_FILE | _IOCTL_DEVICE) & every)
        _allow(ruleset, rules.sockets, (_MAKE_SOCK | _REMOVE_FILE) & every)
    except BaseException:
        os.close(ruleset)
        raise
    return ruleset


def restrict_self(ruleset: int) -> None:
    """Puts the rules on this thread and on all it starts, for good. Raises OSError."""
    forbid_new_privileges()
    system_call("landlock_restrict_self", ruleset, 0)


def _allow(ruleset: int, paths: Iterable[str], rights: int) -> None:
    for path in paths:
        try:
            descriptor = os.open(path, os.O_PATH | os.O_CLOEXEC)
        except (FileNotFoundError, NotADirectoryError, PermissionError):
            continue  # a path that does not exist, or cannot be reached anyway, needs no permission
        try:
            folder = stat.S_ISDIR(os.fstat(descriptor).st_mode)
            granted = rights if folder else rights & _OF_A_FILE
            if granted:
                rule = struct.pack("=Qi", granted, descriptor)
                system_call("landlock_add_rule", ruleset, _PATH_BENEATH, rule, 0)
        finally:
            os.close(descriptor)
