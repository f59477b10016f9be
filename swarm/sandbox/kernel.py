"""Makes the Linux system calls that Python has no function for, on x86-64 and 64-bit Arm.

The launcher imports this module without site packages, so it uses only the standard library.
"""

import ctypes
import os
import platform
import struct
import sys
import threading
from contextlib import suppress

from swarm.platform.libc import LIBC, check_result, prctl

MACHINE = platform.machine()
_COLUMN = {"x86_64": 0, "aarch64": 1}.get(MACHINE)
"""The position of this processor's numbers in `_NUMBERS`, or None if they are not known."""
_AUTOGROUP_ATTEMPTS = 40
_AUTOGROUP_PAUSE_S = 0.05

_NUMBERS: dict[str, tuple[int, int]] = {
    "accept": (43, 202),
    "accept4": (288, 242),
    "acct": (163, 89),
    "add_key": (248, 217),
    "bind": (49, 200),
    "bpf": (321, 280),
    "capset": (126, 91),
    "chroot": (161, 51),
    "clone": (56, 220),
    "clone3": (435, 435),
    "connect": (42, 203),
    "delete_module": (176, 106),
    "finit_module": (313, 273),
    "fsconfig": (431, 431),
    "fsmount": (432, 432),
    "fsopen": (430, 430),
    "fspick": (433, 433),
    "init_module": (175, 105),
    "io_uring_enter": (426, 426),
    "io_uring_register": (427, 427),
    "io_uring_setup": (425, 425),
    "ioctl": (16, 29),
    "kcmp": (312, 272),
    "kexec_file_load": (320, 294),
    "kexec_load": (246, 104),
    "keyctl": (250, 219),
    "landlock_add_rule": (445, 445),
    "landlock_create_ruleset": (444, 444),
    "landlock_restrict_self": (446, 446),
    "listen": (50, 201),
    "mount": (165, 40),
    "mount_setattr": (442, 442),
    "move_mount": (429, 429),
    "name_to_handle_at": (303, 264),
    "open_by_handle_at": (304, 265),
    "open_tree": (428, 428),
    "perf_event_open": (298, 241),
    "pidfd_getfd": (438, 438),
    "pidfd_open": (434, 434),
    "pidfd_send_signal": (424, 424),
    "pivot_root": (155, 41),
    "process_madvise": (440, 440),
    "process_vm_readv": (310, 270),
    "process_vm_writev": (311, 271),
    "ptrace": (101, 117),
    "quotactl": (179, 60),
    "quotactl_fd": (443, 443),
    "reboot": (169, 142),
    "request_key": (249, 218),
    "sendmmsg": (307, 269),
    "sendmsg": (46, 211),
    "setns": (308, 268),
    "socket": (41, 198),
    "socketpair": (53, 199),
    "swapoff": (168, 225),
    "swapon": (167, 224),
    "syslog": (103, 116),
    "umount2": (166, 39),
    "unshare": (272, 97),
    "userfaultfd": (323, 282),
}
"""The number of each system call on x86-64 and on 64-bit Arm."""

_PR_SET_DUMPABLE = 4
_PR_CAPBSET_DROP = 24
_PR_SET_SECUREBITS = 28
_PR_SET_NO_NEW_PRIVS = 38
_PR_CAP_AMBIENT = 47
_PR_CAP_AMBIENT_CLEAR_ALL = 4
_NO_ROOT_LOCKED = 0x2F
"""The SECBIT_* flags that permanently deny special rights to root's user id and to set-user-id programs."""
_CAPABILITY_VERSION_3 = 0x20080522
_MAX_CAPABILITIES = 64
_AF_INET = 2
_SOCK_DGRAM = 2
_SIOCSIFFLAGS = 0x8914
_IFF_UP = 1


def is_supported() -> bool:
    """Return whether this is Linux on a processor whose system call numbers are known here."""
    return sys.platform == "linux" and _COLUMN is not None


def syscall_number(name: str) -> int:
    """Return a system call's number on this processor."""
    assert _COLUMN is not None, "asked is_supported first"
    return _NUMBERS[name][_COLUMN]


def system_call(name: str, *arguments: int | bytes | None) -> int:
    """Make a system call and return its result. Bytes are passed as a pointer to them. Raises OSError."""
    converted = [ctypes.c_long(value) if isinstance(value, int) else ctypes.c_char_p(value) for value in arguments]
    return check_result(LIBC.syscall(ctypes.c_long(syscall_number(name)), *converted), name)


def forbid_new_privileges() -> None:
    """Keep the programs that this process starts, such as sudo, from gaining rights by set-user-id or capabilities."""
    prctl(_PR_SET_NO_NEW_PRIVS, 1)


def hide_memory() -> None:
    """Keep processes without capabilities from tracing this one or opening its memory, until it calls `exec`."""
    prctl(_PR_SET_DUMPABLE, 0)


def open_autogroup() -> int:
    """Return a descriptor for `nice_session`, and leave this process's memory hidden. Raises OSError."""
    prctl(_PR_SET_DUMPABLE, 1)  # While a process is hidden, its files in /proc belong to root.
    try:
        return os.open("/proc/self/autogroup", os.O_WRONLY)
    finally:
        hide_memory()


def nice_session(autogroup_fd: int, nice: int) -> None:
    """Lower the priority of this process's session. Raises OSError.

    Linux divides processor time among sessions first, so lowering the process's own priority is not enough.
    """
    # Linux allows this once in 0.1 s on the whole host, and trainers start together.
    for _ in range(_AUTOGROUP_ATTEMPTS):
        try:
            os.write(autogroup_fd, str(nice).encode())
        except BlockingIOError:
            threading.Event().wait(_AUTOGROUP_PAUSE_S)  # `swarm.clock` would load asyncio into the launcher
        else:
            return


def drop_capabilities() -> None:
    """Give up every capability and every way to regain one, so that even root cannot undo a sandbox. Raises OSError."""
    # This fails for an ordinary user, who has nothing to give up, and after the last capability that the kernel knows.
    with suppress(OSError):
        prctl(_PR_SET_SECUREBITS, _NO_ROOT_LOCKED)
        for capability in range(_MAX_CAPABILITIES):
            prctl(_PR_CAPBSET_DROP, capability)
    prctl(_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_CLEAR_ALL)

    header = struct.pack("=Ii", _CAPABILITY_VERSION_3, 0)
    empty_sets = bytes(24)  # The effective, permitted and inheritable sets, with 64 bits each.
    system_call("capset", header, empty_sets)


def start_loopback() -> None:
    """Bring up the only interface of a new network namespace, so that 127.0.0.1 and ::1 answer. Raises OSError."""
    descriptor = system_call("socket", _AF_INET, _SOCK_DGRAM, 0)
    try:
        system_call("ioctl", descriptor, _SIOCSIFFLAGS, struct.pack("=16sH22x", b"lo", _IFF_UP))
    finally:
        os.close(descriptor)
