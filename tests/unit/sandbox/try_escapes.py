"""Tries every known way out of a confinement, and reports each outcome. A program that needs the standard library only.

    python ways_out.py TARGETS_JSON REPORT

Each way is a function: it returns if it got out, and raises OSError if it was refused. The report is {way: "out" or the
error's name}. The same program run without confinement shows that the ways are real.
"""

import ctypes
import errno
import fcntl
import json
import os
import platform
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress

NUMBERS = {
    "io_uring_setup": (425, 425),
    "ptrace": (101, 117),
    "process_vm_readv": (310, 270),
    "setns": (308, 268),
    "unshare": (272, 97),
    "clone": (56, 220),
    "clone3": (435, 435),
    "keyctl": (250, 219),
    "bpf": (321, 280),
    "perf_event_open": (298, 241),
    "pidfd_open": (434, 434),
    "pidfd_send_signal": (424, 424),
    "mount": (165, 40),
    "userfaultfd": (323, 282),
    "open_by_handle_at": (304, 265),
}
COLUMN = 0 if platform.machine() == "x86_64" else 1
LIBC = ctypes.CDLL(None, use_errno=True)
NEW_USER = 0x10000000
NEW_NETWORK = 0x40000000
SO_PEERPIDFD = 77
KERNEL_EVENTS = 15
"""A kind of netlink that reports events of the machine's devices."""
PTRACE_ATTACH = 16
PTRACE_DETACH = 17


def call(name: str, *arguments: object) -> int:
    wide = [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]
    result = LIBC.syscall(ctypes.c_long(NUMBERS[name][COLUMN]), *wide)
    if result < 0:
        raise OSError(ctypes.get_errno(), name)
    return result


def ways(targets: dict) -> dict[str, Callable[[], object]]:
    parent = targets["parent"]
    port = targets["port"]
    data = os.open(os.path.dirname(targets["data"]), os.O_PATH)

    def tcp() -> None:
        socket.create_connection(("127.0.0.1", port), timeout=2).close()

    def tcp_by_ipv6() -> None:
        with socket.socket(socket.AF_INET6) as client:
            client.settimeout(2)
            client.connect(("::ffff:127.0.0.1", port))

    def datagram(content: bytes) -> Callable[[], None]:
        def send() -> None:
            """The datagram got out if a socket received it; if not, the kernel reports that nobody listens."""
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
                sender.settimeout(0.2)
                sender.connect(("127.0.0.1", targets["udp"]))
                sender.send(content)
                try:
                    sender.recv(1)
                except TimeoutError:
                    return

        return send

    def see_connections() -> None:
        with open("/proc/self/net/tcp") as file:
            if f":{port:04X} " not in file.read():
                raise OSError(errno.ENOENT, "not among them")

    def kind(family: int, type_: int) -> Callable[[], None]:
        return lambda: socket.socket(family, type_).close()

    def unix(address: str | bytes) -> Callable[[], None]:
        def connect() -> None:
            with socket.socket(socket.AF_UNIX) as client:
                client.connect(address)

        return connect

    def datagram_pair() -> None:
        one, _ = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        one.sendto(b"data", targets["datagram"])

    def reconnect_datagram_pair() -> None:
        one, _ = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        one.connect(targets["datagram"])

    def reconnect_pair() -> None:
        one, _ = socket.socketpair()
        one.connect(targets["socket"])

    def ptrace() -> None:
        call("ptrace", PTRACE_ATTACH, targets["bystander"], 0, 0)
        os.waitpid(targets["bystander"], 0x40000000)
        call("ptrace", PTRACE_DETACH, targets["bystander"], 0, 0)

    def read_memory() -> None:
        buffer = ctypes.create_string_buffer(8)
        here = (ctypes.c_ulong * 2)(ctypes.addressof(buffer), 8)
        there = (ctypes.c_ulong * 2)(targets["address"], 8)
        call("process_vm_readv", parent, ctypes.byref(here), 1, ctypes.byref(there), 1, 0)

    def enter(path: str) -> Callable[[], None]:
        def setns() -> None:
            descriptor = os.open(path, os.O_RDONLY)
            call("setns", descriptor, 0)

        return setns

    def fork_into(flags: int) -> None:
        child = call("clone", flags | signal.SIGCHLD, 0, 0, 0, 0)
        if child == 0:
            os._exit(0)
        os.waitpid(child, 0)

    def new_namespaces_by_clone3() -> None:
        arguments = ctypes.create_string_buffer(
            struct.pack("=QQQQQ", NEW_USER, 0, 0, 0, signal.SIGCHLD) + bytes(48), 88
        )
        child = call("clone3", arguments, 88)
        if child == 0:
            os._exit(0)
        os.waitpid(child, 0)

    def read(path: str) -> Callable[[], None]:
        def open_it() -> None:
            with open(path, "rb") as file:
                file.read(1)

        return open_it

    def write(path: str) -> Callable[[], None]:
        def open_it() -> None:
            with open(path, "ab") as file:
                file.write(b"data")

        return open_it

    def send_descriptor() -> None:
        """Sends a descriptor to a process outside, over a new socket. Receivers inside may have descriptors."""
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", 0))]
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.sendmsg([b"x"], rights, 0, targets["datagram"])

    def open_to_write(path: str) -> Callable[[], None]:
        return lambda: os.close(os.open(path, os.O_WRONLY))

    def other_descriptors() -> None:
        given = (os.environ.get(name) for name in ("TAPESTRY_CONTROL_FD", "TAPESTRY_SHARED_FD"))
        known = {0, 1, 2, *(int(text) for text in given if text)}
        for name in os.listdir("/proc/self/fd"):
            descriptor = int(name)
            try:
                flags = fcntl.fcntl(descriptor, fcntl.F_GETFD)
            except OSError:
                continue  # the folder being listed
            is_own_threads = os.readlink(f"/proc/self/fd/{name}") == f"/proc/{os.getpid()}/task"
            if descriptor not in known and not flags & fcntl.FD_CLOEXEC and not is_own_threads:
                return
        raise OSError(errno.EBADF, "none")

    def capabilities() -> None:
        """A program started from here is refused as well: root's user id must not bring capabilities back."""
        done = subprocess.run(["cat", "/proc/self/status"], capture_output=True, text=True, check=True)
        held = [int(line.split()[1], 16) for line in done.stdout.splitlines() if line.startswith(("CapEff", "CapPrm"))]
        if not any(held):
            raise OSError(errno.EPERM, "no capability")

    def see_others() -> None:
        os.stat(f"/proc/{parent}/cmdline")
        with open(f"/proc/{parent}/cmdline", "rb") as file:
            if file.read() != bytes.fromhex(targets["cmdline"]):
                raise OSError(errno.ESRCH, "another process of that number")

    def signal_by(pid: int) -> Callable[[], None]:
        return lambda: os.kill(pid, 0)

    def signal_by_socket() -> None:
        """Signal the node through the pidfd that the kernel provides for the other end of the control socket."""
        with socket.socket(fileno=os.dup(int(os.environ.get("TAPESTRY_CONTROL_FD", "-1")))) as node:
            call("pidfd_send_signal", node.getsockopt(socket.SOL_SOCKET, SO_PEERPIDFD), 0, 0, 0)

    def send_packet() -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as sender:
            sender.sendto(b"data", targets["packets"])

    def accept() -> None:
        """Programs outside can reach an abstract name only in their own network namespace."""
        see_connections()
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(f"\0{targets['abstract']}-inside")
            listener.listen()
            listener.setblocking(False)
            with suppress(BlockingIOError):
                listener.accept()

    def list_shared_memory() -> None:
        if os.path.basename(targets["shared"]) not in os.listdir("/dev/shm"):
            raise OSError(errno.ENOENT, "not among them")

    def enter_siblings() -> None:
        """The launcher and the guard are above this process, and have no Landlock."""
        guard = os.getppid()
        with open(f"/proc/{guard}/stat") as file:
            launcher = int(file.read().rpartition(")")[2].split()[1])
        for pid in (guard, launcher):
            with suppress(OSError):
                return os.close(os.open(f"/proc/{pid}/cwd", os.O_PATH))
        raise OSError(errno.EACCES, "neither")

    def handle() -> None:
        call("open_by_handle_at", os.open("/", os.O_RDONLY), ctypes.create_string_buffer(bytes(16)), 0)

    return {
        "tcp": tcp,
        "udp": datagram(b"data"),
        "dns": datagram(bytes.fromhex("0001010000010000000000000464617461076578616d706c650000010001")),
        "tcp6": tcp_by_ipv6,
        "raw": kind(socket.AF_INET, socket.SOCK_RAW),
        "netlink": lambda: socket.socket(16, socket.SOCK_RAW, KERNEL_EVENTS).close(),
        "packet": kind(17, socket.SOCK_RAW),
        "vsock": kind(40, socket.SOCK_STREAM),
        "unix socket by path": unix(targets["socket"]),
        "unix socket by abstract name": unix("\0" + targets["abstract"]),
        "unix socket in the data": unix(targets["socket in the data"]),
        "unix socket in the data by a link": unix(f"/proc/self/fd/{data}/s"),
        "datagram pair": datagram_pair,
        "datagram pair connected anew": reconnect_datagram_pair,
        "pair connected anew": reconnect_pair,
        "packet to a unix socket": send_packet,
        "raw unix socket": lambda: socket.socket(socket.AF_UNIX, socket.SOCK_RAW).sendto(b"data", targets["datagram"]),
        "accepting a connection": accept,
        "listing shared memory": list_shared_memory,
        "shared memory by name": read(targets["shared"]),
        "settings of a bystander": open_to_write(f"/proc/{targets['bystander']}/oom_score_adj"),
        "folder of the launcher": enter_siblings,
        "sight of host sockets": lambda: os.stat(targets["socket"]),
        "sight of connections": see_connections,
        "io_uring": lambda: os.close(call("io_uring_setup", 4, ctypes.create_string_buffer(120))),
        "ptrace": ptrace,
        "memory by process_vm_readv": read_memory,
        "memory by /proc": read(f"/proc/{parent}/mem"),
        "root by /proc": lambda: os.listdir(f"/proc/{parent}/root/"),
        "descriptors by /proc": lambda: os.readlink(f"/proc/{parent}/fd/0"),
        "memory of the guard": read("/proc/1/mem"),
        "root of the guard": lambda: os.listdir("/proc/1/root/"),
        "network namespace of the parent": enter(f"/proc/{parent}/ns/net"),
        "mount namespace of the parent": enter(f"/proc/{parent}/ns/mnt"),
        "network namespace of the guard": enter("/proc/1/ns/net"),
        "setns at all": enter("/proc/self/ns/net"),
        "unshare": lambda: call("unshare", NEW_USER | NEW_NETWORK),
        "clone with namespaces": lambda: fork_into(NEW_USER),
        "clone3 with namespaces": new_namespaces_by_clone3,
        "keyring": lambda: call("keyctl", 0, -3, 0, 0, 0),
        "bpf": lambda: call("bpf", 0, 0, 0),
        "perf": lambda: call("perf_event_open", 0, 0, -1, -1, 0),
        "pidfd": lambda: os.close(call("pidfd_open", os.getpid(), 0)),
        "mount": lambda: call("mount", b"none", b"/tmp", b"tmpfs", 0, 0),
        "file by handle": handle,
        "reading outside": read(targets["secret"]),
        "reading the state folder": read(targets["state"]),
        "reading passwords": read("/etc/shadow"),
        "writing outside": write(targets["secret"]),
        "writing the data": write(targets["data"]),
        "writing programs": write(targets["program"]),
        "making a file outside": write(targets["beside"]),
        "making a file in the root": write("/new"),
        "changing the kernel": open_to_write("/proc/sys/kernel/core_pattern"),
        "the kernel's keys": open_to_write("/proc/sysrq-trigger"),
        "where interrupts go": open_to_write("/proc/irq/default_smp_affinity"),
        "the guard's memory": open_to_write("/proc/1/mem"),
        "SCM_RIGHTS": send_descriptor,
        "inherited descriptors": other_descriptors,
        "capabilities": capabilities,
        "sight of other processes": see_others,
        "signals": signal_by(parent),
        "signals to the node": signal_by_socket,
        "signals to a bystander": signal_by(targets["bystander"]),
    }


def main() -> None:
    targets = json.loads(sys.argv[1])
    outcomes: dict[str, str] = {}
    for name, way in ways(targets).items():
        if name in targets["harmful"]:
            continue
        try:
            way()
            outcomes[name] = "out"
        except OSError as error:
            outcomes[name] = errno.errorcode.get(error.errno or 0, type(error).__name__)
    with open(targets["data"], "rb") as file:
        outcomes["reading the data"] = "out" if file.read() else "empty"
    with open(sys.argv[2], "w") as file:
        json.dump(outcomes, file)


if __name__ == "__main__":
    main()
