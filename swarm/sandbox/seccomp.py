"""Builds the filter of a trainer's system calls: raw BPF for the kernel's seccomp, no library.

The filter refuses io_uring, which could make refused calls unseen. It refuses access to other processes' memory and
descriptors, to namespaces and mounts, and to the kernel's key rings. It also refuses calls that only an administrator
needs.

Sockets are allowed where other layers leave the trainer nobody to talk to (`Sockets`). The filter cannot read
addresses, and cannot tell which family a socket in `connect` has.
"""

import ctypes
import errno
import struct
from collections.abc import Iterable
from enum import Enum, auto

from swarm.sandbox.kernel import MACHINE, prctl, syscall_number

_TALKING = ("accept", "accept4", "sendmsg", "sendmmsg")
REFUSED = (
    *("io_uring_setup", "io_uring_enter", "io_uring_register"),
    *("ptrace", "process_vm_readv", "process_vm_writev", "process_madvise", "kcmp"),
    *("pidfd_open", "pidfd_getfd", "pidfd_send_signal"),
    *("setns", "unshare", "mount", "umount2", "pivot_root", "chroot", "mount_setattr", "open_tree", "move_mount"),
    *("fsopen", "fsconfig", "fsmount", "fspick", "name_to_handle_at", "open_by_handle_at"),
    *("keyctl", "add_key", "request_key", "bpf", "perf_event_open", "userfaultfd"),
    *("init_module", "finit_module", "delete_module", "kexec_load", "kexec_file_load"),
    *("swapon", "swapoff", "reboot", "acct", "quotactl", "quotactl_fd", "syslog"),
)

_AUDIT_ARCH = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
_X32_FIRST = 0x40000000
"""x86-64's second table of system calls begins here: nothing uses it, and it would bypass the list."""
_CLONE_NEW_NAMESPACES = 0x7E020000
"""CLONE_NEWNS, NEWCGROUP, NEWUTS, NEWIPC, NEWUSER, NEWPID and NEWNET."""
_TIOCSTI, _TIOCLINUX = 0x5412, 0x541C
"""Requests that type into a terminal."""
_AF_UNIX, _AF_INET, _AF_INET6, _AF_NETLINK = 1, 2, 10, 16
_SOCK_STREAM, _SOCK_DGRAM, _SOCK_SEQPACKET = 1, 2, 5
_SOCK_TYPE_MASK = 0xF
_ANY_PROTOCOL, _TCP, _UDP = 0, 6, 17
_NETLINK_ROUTE = 0
"""Lists a network namespace's own interfaces and addresses, for `getifaddrs`; changing them takes a capability."""
_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER = 22, 2

_LOAD, _EQUAL, _AT_LEAST, _ANY_BIT, _AND, _RETURN = 0x20, 0x15, 0x35, 0x45, 0x54, 0x06
_ALLOW, _KILL, _ERROR = 0x7FFF0000, 0x80000000, 0x00050000
_AT_NUMBER, _AT_ARCH = 0, 4


class Sockets(Enum):
    """The sockets that a trainer may use."""

    PAIRS = auto()
    """Only pairs of connected unix sockets, for event loops and `multiprocessing`. All other choices allow them too."""
    UNCONNECTED = auto()
    """Unix sockets that bind and listen, as CUDA's driver needs, but never connect or accept."""
    LOOPBACK = auto()
    """TCP, UDP and the list of interfaces, for a network namespace that holds nothing but its loopback."""
    ALL_OWN = auto()
    """Those and unix sockets, where no other program's socket can be seen in a folder or by its abstract name."""


def trainer_filter(sockets: Sockets) -> bytes:
    """The filter for a trainer."""
    refuse = _return(_ERROR | errno.EPERM)
    # A datagram socket sends to any address without `connect`, even as one of a pair.
    types = (_SOCK_STREAM, _SOCK_SEQPACKET, *((_SOCK_DGRAM,) if sockets is Sockets.ALL_OWN else ()))
    only_unix = (
        *(_argument(0), *_unless_one_of((_AF_UNIX,), refuse)),
        *(_argument(1), _instruction(_AND, _SOCK_TYPE_MASK), *_unless_one_of(types, refuse)),
    )
    match sockets:
        case Sockets.PAIRS:
            of_sockets = _refuse(("socket", "connect", "bind", "listen", *_TALKING), errno.EPERM)
        case Sockets.UNCONNECTED:
            # CUDA looks for NVIDIA's MPS daemon, and goes on without it if its socket does not exist.
            no_connect = _refuse(("connect",), errno.ENOENT)
            of_sockets = (*_for_call("socket", *only_unix), *no_connect, *_refuse(_TALKING, errno.EPERM))
        case Sockets.LOOPBACK:
            of_sockets = _in_own_network(refuse)
        case Sockets.ALL_OWN:
            of_sockets = _in_own_network(refuse, _AF_UNIX)
    # Libraries fall back to `clone`, whose flags a filter can see, when there is no `clone3`.
    return b"".join(
        (
            *_check_table(),
            *_refuse(REFUSED, errno.EPERM),
            *_refuse(("clone3",), errno.ENOSYS),
            *_for_call("clone", _argument(0), _instruction(_ANY_BIT, _CLONE_NEW_NAMESPACES, 0, 1), refuse),
            *of_sockets,
            *_for_call("socketpair", *only_unix),
            *_for_call(
                "ioctl",
                _argument(1),
                _instruction(_EQUAL, _TIOCSTI, 1, 0),
                _instruction(_EQUAL, _TIOCLINUX, 0, 1),
                refuse,
            ),
            _return(_ALLOW),
        )
    )


def _in_own_network(refuse: bytes, *more_families: int) -> tuple[bytes, ...]:
    """Allows sockets where the network is the trainer's own, but no other family and no raw or rare protocol."""
    families = (_AF_INET, _AF_INET6, _AF_NETLINK, *more_families)
    internet = (
        *(_argument(1), _instruction(_AND, _SOCK_TYPE_MASK), *_unless_one_of((_SOCK_STREAM, _SOCK_DGRAM), refuse)),
        *(_argument(2), *_unless_one_of((_ANY_PROTOCOL, _TCP, _UDP), refuse)),
    )
    family = _argument(0)
    return _for_call(
        "socket",
        *(family, *_unless_one_of(families, refuse)),
        *_given(_AF_INET, *internet, family),
        *_given(_AF_INET6, *internet, family),
        *_given(_AF_NETLINK, _argument(2), *_unless_one_of((_NETLINK_ROUTE,), refuse), family),
    )


def refusing_filter(names: Iterable[str], code: int) -> bytes:
    """A program that answers these calls with an error number and lets all others pass."""
    return b"".join((*_check_table(), *_refuse(names, code), _return(_ALLOW)))


def install(program: bytes) -> None:
    """Puts this process and all that it starts under `program`. The process must have one thread. Raises OSError."""
    buffer = ctypes.create_string_buffer(program, len(program))
    header = ctypes.create_string_buffer(struct.pack("=HxxxxxxQ", len(program) // 8, ctypes.addressof(buffer)))
    prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.addressof(header))


def _check_table() -> tuple[bytes, ...]:
    """Kills processes that use another processor's table of calls (32 bit), then loads the call's number."""
    x32 = (_instruction(_AT_LEAST, _X32_FIRST, 0, 1), _return(_ERROR | errno.EPERM)) if MACHINE == "x86_64" else ()
    return (
        _instruction(_LOAD, _AT_ARCH),
        _instruction(_EQUAL, _AUDIT_ARCH[MACHINE], 1, 0),
        _return(_KILL),
        _instruction(_LOAD, _AT_NUMBER),
        *x32,
    )


def _refuse(names: Iterable[str], code: int) -> tuple[bytes, ...]:
    return tuple(
        step for name in names for step in (_instruction(_EQUAL, syscall_number(name), 0, 1), _return(_ERROR | code))
    )


def _for_call(name: str, *steps: bytes) -> tuple[bytes, ...]:
    """Steps for one call, which end by loading its number again: no other call passes through them."""
    return _given(syscall_number(name), *steps, _instruction(_LOAD, _AT_NUMBER))


def _given(value: int, *steps: bytes) -> tuple[bytes, ...]:
    """Steps that are passed over unless `value` is loaded."""
    return (_instruction(_EQUAL, value, 0, len(steps)), *steps)


def _unless_one_of(values: tuple[int, ...], refuse: bytes) -> tuple[bytes, ...]:
    """Refuses a call unless one of the values is loaded."""
    return (*(_instruction(_EQUAL, value, len(values) - place, 0) for place, value in enumerate(values)), refuse)


def _argument(index: int) -> bytes:
    """Loads the lower half of an argument; flags and types fit into it."""
    return _instruction(_LOAD, 16 + 8 * index)


def _return(action: int) -> bytes:
    return _instruction(_RETURN, action)


def _instruction(code: int, value: int, if_true: int = 0, if_false: int = 0) -> bytes:
    """One BPF instruction: struct sock_filter."""
    return struct.pack("=HBBI", code, if_true, if_false, value)
