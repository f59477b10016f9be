"""Builds the filter that restricts a trainer's system calls, as a raw BPF program for the kernel's seccomp.

The filter allows every call except those with which a trainer could send its data somewhere, or escape from the other
layers of the sandbox. It sees only a call's number and its integer arguments, so it can read neither addresses nor the
family of the socket in `connect`. Sockets are therefore allowed only as far as the other layers leave the trainer
nobody to talk to (`Sockets`).

BPF has one register. An instruction either loads a field of the call into it, compares it and skips a number of
instructions depending on the result, or returns a verdict. The helpers here return such instructions as bytes.
"""

import ctypes
import errno
import struct
from collections.abc import Iterable
from enum import Enum, auto

from swarm.platform.libc import prctl
from swarm.sandbox.kernel import MACHINE, syscall_number

REFUSED = (
    # io_uring performs operations, including connecting and sending, that never pass through this filter.
    "io_uring_setup",
    "io_uring_enter",
    "io_uring_register",
    # These reach into other processes, such as the node, whose memory holds the peer's key and which has a network.
    "ptrace",
    "process_vm_readv",
    "process_vm_writev",
    "process_madvise",
    "kcmp",
    "pidfd_open",
    "pidfd_getfd",
    "pidfd_send_signal",
    # These could leave the trainer's namespaces, gain capabilities in new ones, or rearrange its file system.
    "setns",
    "unshare",
    "mount",
    "umount2",
    "pivot_root",
    "chroot",
    "mount_setattr",
    "open_tree",
    "move_mount",
    "fsopen",
    "fsconfig",
    "fsmount",
    "fspick",
    # A file handle opens a file without a path, and so could reach files outside the trainer's own file system.
    "name_to_handle_at",
    "open_by_handle_at",
    # The kernel's key rings hold the user's secrets, and are shared with processes outside.
    "keyctl",
    "add_key",
    "request_key",
    # These can observe the rest of the system, or are common tools for attacking the kernel.
    "bpf",
    "perf_event_open",
    "userfaultfd",
    # Only an administrator needs these.
    "init_module",
    "finit_module",
    "delete_module",
    "kexec_load",
    "kexec_file_load",
    "swapon",
    "swapoff",
    "reboot",
    "acct",
    "quotactl",
    "quotactl_fd",
    "syslog",
)
"""The calls that every trainer is refused."""
_EXCHANGE_CALLS = ("accept", "accept4", "sendmsg", "sendmmsg")
"""The calls that take a connection from another process, or can send to an address and pass descriptors."""

_AUDIT_ARCH = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
_X32_FIRST = 0x40000000
"""The first number of x86-64's second table of system calls. Nothing uses it, and its numbers would bypass the list."""
_CLONE_NEW_NAMESPACES = 0x7E020000
"""CLONE_NEWNS, NEWCGROUP, NEWUTS, NEWIPC, NEWUSER, NEWPID and NEWNET."""
_TIOCSTI = 0x5412
_TIOCLINUX = 0x541C
"""The two ioctl requests that can type into a terminal."""
_PR_SET_SECCOMP = 22
_SECCOMP_MODE_FILTER = 2

# The arguments of `socket`: families, types and protocols.
_AF_UNIX = 1
_AF_INET = 2
_AF_INET6 = 10
_AF_NETLINK = 16
_SOCK_STREAM = 1
_SOCK_DGRAM = 2
_SOCK_SEQPACKET = 5
_SOCK_TYPE_MASK = 0xF
_ANY_PROTOCOL = 0
_TCP = 6
_UDP = 17
_NETLINK_ROUTE = 0
"""Lists a network namespace's own interfaces and addresses, for `getifaddrs`. Changing them takes a capability."""

# BPF's operation codes.
_LOAD = 0x20
_EQUAL = 0x15
_AT_LEAST = 0x35
_ANY_BIT = 0x45
_AND = 0x54
_RETURN = 0x06
_INSTRUCTION_BYTES = 8

# seccomp's verdicts. `_ERROR` is combined with an error number.
_ALLOW = 0x7FFF0000
_KILL = 0x80000000
_ERROR = 0x00050000

# The offsets of the fields in struct seccomp_data, which describes the call.
_AT_NUMBER = 0
_AT_ARCH = 4
_AT_ARGUMENTS = 16


class Sockets(Enum):
    """The sockets that a trainer may use, which depend on how well the other layers isolate it."""

    PAIRS = auto()
    """Only pairs of connected unix sockets, for event loops and `multiprocessing`. All other choices allow them too."""
    UNCONNECTED = auto()
    """Unix sockets that bind and listen, as CUDA's driver needs, but never connect or accept."""
    LOOPBACK = auto()
    """TCP, UDP and the list of interfaces, for a network namespace that contains nothing but its loopback."""
    ALL_OWN = auto()
    """Those and unix sockets, if no other program's socket is visible in a folder or under an abstract name."""


def trainer_filter(sockets: Sockets) -> bytes:
    """Return the BPF program for a trainer."""
    program = [
        *_check_table(),
        *_refuse(REFUSED, errno.EPERM),
        # `clone3` keeps its flags in memory, where a filter cannot read them. If it seems not to exist, libraries fall
        # back to `clone`, which may create threads and processes but no namespaces.
        *_refuse(("clone3",), errno.ENOSYS),
        *_for_call("clone", _argument(0), _instruction(_ANY_BIT, _CLONE_NEW_NAMESPACES, skip_if_false=1), _deny()),
        *_socket_rules(sockets),
        *_for_call("socketpair", *_only_unix(sockets)),
        # Typing into the user's terminal would run commands outside the sandbox.
        *_for_call(
            "ioctl",
            _argument(1),
            _instruction(_EQUAL, _TIOCSTI, skip_if_true=1),
            _instruction(_EQUAL, _TIOCLINUX, skip_if_false=1),
            _deny(),
        ),
        _return(_ALLOW),
    ]
    return b"".join(program)


def refusing_filter(names: Iterable[str], code: int) -> bytes:
    """Return a BPF program that fails these calls with an error number, and allows all others."""
    return b"".join((*_check_table(), *_refuse(names, code), _return(_ALLOW)))


def install(program: bytes) -> None:
    """Apply a filter to this process, which must have only one thread, and to all that it starts. Raises OSError."""
    buffer = ctypes.create_string_buffer(program, len(program))
    instructions = len(program) // _INSTRUCTION_BYTES
    # The kernel's struct sock_fprog holds the number of instructions, padding, and a pointer to them.
    sock_fprog = ctypes.create_string_buffer(struct.pack("=HxxxxxxQ", instructions, ctypes.addressof(buffer)))
    prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.addressof(sock_fprog))


# --- rules ------------------------------------------------------------------------------------------------------------


def _check_table() -> tuple[bytes, ...]:
    """Refuse calls through any other table of system calls, and load the call's number for the rules that follow.

    The same call has another number in the 32-bit tables, so it would slip past every rule.
    """
    instructions = (
        _instruction(_LOAD, _AT_ARCH),
        _instruction(_EQUAL, _AUDIT_ARCH[MACHINE], skip_if_true=1),
        _return(_KILL),
        _instruction(_LOAD, _AT_NUMBER),
    )
    if MACHINE == "x86_64":
        return (*instructions, _instruction(_AT_LEAST, _X32_FIRST, skip_if_false=1), _deny())
    return instructions


def _socket_rules(sockets: Sockets) -> tuple[bytes, ...]:
    match sockets:
        case Sockets.PAIRS:
            return _refuse(("socket", "connect", "bind", "listen", *_EXCHANGE_CALLS), errno.EPERM)
        case Sockets.UNCONNECTED:
            return (
                *_for_call("socket", *_only_unix(sockets)),
                # CUDA looks for NVIDIA's MPS daemon, and continues without it if its socket seems not to exist.
                *_refuse(("connect",), errno.ENOENT),
                *_refuse(_EXCHANGE_CALLS, errno.EPERM),
            )
        case Sockets.LOOPBACK:
            return _own_network_rules()
        case Sockets.ALL_OWN:
            return _own_network_rules(_AF_UNIX)


def _only_unix(sockets: Sockets) -> tuple[bytes, ...]:
    """Refuse a call to `socket` or `socketpair` unless it creates a unix socket of a safe type."""
    types = (_SOCK_STREAM, _SOCK_SEQPACKET)
    # A datagram socket can send to any address without `connect`, even if it is one of a pair. It is therefore safe
    # only if no other program's socket is visible.
    if sockets is Sockets.ALL_OWN:
        types = (*types, _SOCK_DGRAM)
    return (_argument(0), *_require_one_of(_AF_UNIX), *_load_socket_type(), *_require_one_of(*types))


def _own_network_rules(*more_families: int) -> tuple[bytes, ...]:
    """Allow ordinary sockets in the trainer's own network namespace.

    Other families are refused, because some of them, such as vsock, can reach beyond a network namespace. So are raw
    sockets and rare protocols, which training does not need.
    """
    load_family = _argument(0)
    load_protocol = _argument(2)
    only_tcp_and_udp = (
        *_load_socket_type(),
        *_require_one_of(_SOCK_STREAM, _SOCK_DGRAM),
        load_protocol,
        *_require_one_of(_ANY_PROTOCOL, _TCP, _UDP),
    )
    # Each branch ends by loading the family again, for the comparison that begins the next.
    return _for_call(
        "socket",
        load_family,
        *_require_one_of(_AF_INET, _AF_INET6, _AF_NETLINK, *more_families),
        *_if_equal(_AF_INET, *only_tcp_and_udp, load_family),
        *_if_equal(_AF_INET6, *only_tcp_and_udp, load_family),
        *_if_equal(_AF_NETLINK, load_protocol, *_require_one_of(_NETLINK_ROUTE), load_family),
    )


# --- instructions -----------------------------------------------------------------------------------------------------


def _refuse(names: Iterable[str], code: int) -> tuple[bytes, ...]:
    """Fail each of these calls with an error number."""
    instructions: list[bytes] = []
    for name in names:
        instructions += _if_equal(syscall_number(name), _return(_ERROR | code))
    return tuple(instructions)


def _for_call(name: str, *body: bytes) -> tuple[bytes, ...]:
    """Run `body` only for one call, and then load the call's number again for the rules that follow."""
    return _if_equal(syscall_number(name), *body, _instruction(_LOAD, _AT_NUMBER))


def _if_equal(value: int, *body: bytes) -> tuple[bytes, ...]:
    """Run `body` only if the register holds `value`."""
    return (_instruction(_EQUAL, value, skip_if_false=len(body)), *body)


def _require_one_of(*values: int) -> tuple[bytes, ...]:
    """Deny the call unless the register holds one of the values. A match skips the other comparisons and the denial."""
    comparisons = [_instruction(_EQUAL, value, skip_if_true=len(values) - index) for index, value in enumerate(values)]
    return (*comparisons, _deny())


def _load_socket_type() -> tuple[bytes, ...]:
    """Load a socket's type, without the flags that share its argument."""
    return (_argument(1), _instruction(_AND, _SOCK_TYPE_MASK))


def _argument(index: int) -> bytes:
    """Load the lower 32 bits of an argument, which are enough for flags and types."""
    return _instruction(_LOAD, _AT_ARGUMENTS + 8 * index)


def _deny() -> bytes:
    return _return(_ERROR | errno.EPERM)


def _return(action: int) -> bytes:
    return _instruction(_RETURN, action)


def _instruction(code: int, value: int, skip_if_true: int = 0, skip_if_false: int = 0) -> bytes:
    """Encode one BPF instruction as a struct sock_filter."""
    return struct.pack("=HBBI", code, skip_if_true, skip_if_false, value)
