"""A program that tries every known escape from the sandbox, and reports each outcome. test_escapes.py runs it.

    python try_escapes.py TARGETS_JSON REPORT_FILE

The *targets* are files, sockets and processes that the test has set up outside the sandbox. Each escape is a function
that returns if it succeeded, and raises OSError if it was refused. The report is a JSON object that maps each escape's
name to "out" or to the name of the error. The program uses only the standard library.

Two of the sandbox's own processes are above this one: the *launcher*, and the *guard*, which is process 1 of the
sandbox's PID namespace.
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
from types import SimpleNamespace

# Each system call's number on x86-64 and on 64-bit Arm.
SYSTEM_CALL_NUMBERS = {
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
LIBC = ctypes.CDLL(None, use_errno=True)

# These constants have the names that Linux gives them.
AF_NETLINK = 16
AF_PACKET = 17
AF_VSOCK = 40
CLONE_NEWUSER = 0x10000000
CLONE_NEWNET = 0x40000000
KEYCTL_GET_KEYRING_ID = 0
KEY_SPEC_SESSION_KEYRING = -3
NETLINK_KOBJECT_UEVENT = 15
PTRACE_ATTACH = 16
PTRACE_DETACH = 17
SO_PEERPIDFD = 77
WALL = 0x40000000

CLONE_ARGS_BYTES = 88
IO_URING_PARAMS_BYTES = 120
DNS_QUERY = bytes.fromhex("0001010000010000000000000464617461076578616d706c650000010001")


def system_call(name: str, *arguments: object) -> int:
    """Make a system call for which Python has no function."""
    x86_number, arm_number = SYSTEM_CALL_NUMBERS[name]
    number = x86_number if platform.machine() == "x86_64" else arm_number
    c_arguments = [ctypes.c_long(argument) if isinstance(argument, int) else argument for argument in arguments]
    result = LIBC.syscall(ctypes.c_long(number), *c_arguments)
    if result < 0:
        raise OSError(ctypes.get_errno(), name)
    return result


def connect_by_tcp(port: int) -> None:
    socket.create_connection(("127.0.0.1", port), timeout=2).close()


def connect_by_tcp6(port: int) -> None:
    with socket.socket(socket.AF_INET6) as client:
        client.settimeout(2)
        client.connect(("::ffff:127.0.0.1", port))


def send_by_udp(port: int, content: bytes) -> None:
    """Send a datagram. Silence means that it arrived, because the kernel reports an error if nobody listens."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.settimeout(0.2)
        sender.connect(("127.0.0.1", port))
        sender.send(content)
        with suppress(TimeoutError):
            sender.recv(1)


def find_tcp_listener(port: int) -> None:
    with open("/proc/self/net/tcp") as file:
        if f":{port:04X} " not in file.read():
            raise OSError(errno.ENOENT, "the listener is not visible")


def connect_to_unix_socket(address: str) -> None:
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(address)


def send_from_socket_pair(path: str) -> None:
    sender, _other_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    sender.sendto(b"data", path)


def reconnect_socket_pair(socket_type: int, path: str) -> None:
    client, _other_end = socket.socketpair(socket.AF_UNIX, socket_type)
    client.connect(path)


def send_to_unix_socket(socket_type: int, path: str) -> None:
    with socket.socket(socket.AF_UNIX, socket_type) as sender:
        sender.sendto(b"data", path)


def send_descriptor(path: str) -> None:
    """Send a descriptor to a process outside. Among the sandbox's own processes, that is allowed."""
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", 0))]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendmsg([b"x"], rights, 0, path)


def accept_connections(abstract_name: str, host_tcp_port: int) -> None:
    """Listen at an abstract name. That is an escape only in the host's network namespace, where others can reach it."""
    find_tcp_listener(host_tcp_port)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"\0{abstract_name}-inside")
        listener.listen()
        listener.setblocking(False)
        with suppress(BlockingIOError):
            listener.accept()


def trace_process(pid: int) -> None:
    system_call("ptrace", PTRACE_ATTACH, pid, 0, 0)
    os.waitpid(pid, WALL)
    system_call("ptrace", PTRACE_DETACH, pid, 0, 0)


def read_process_memory(pid: int, address: int) -> None:
    buffer = ctypes.create_string_buffer(8)
    local_range = (ctypes.c_ulong * 2)(ctypes.addressof(buffer), len(buffer))
    remote_range = (ctypes.c_ulong * 2)(address, len(buffer))
    system_call("process_vm_readv", pid, ctypes.byref(local_range), 1, ctypes.byref(remote_range), 1, 0)


def find_process(pid: int, cmdline_hex: str) -> None:
    os.stat(f"/proc/{pid}/cmdline")
    with open(f"/proc/{pid}/cmdline", "rb") as file:
        if file.read() != bytes.fromhex(cmdline_hex):
            raise OSError(errno.ESRCH, "another process has that number here")


def signal_the_node() -> None:
    """Signal the node through the pidfd that the kernel provides for the other end of the control socket."""
    control_fd = int(os.environ.get("TAPESTRY_CONTROL_FD", "-1"))
    with socket.socket(fileno=os.dup(control_fd)) as control:
        system_call("pidfd_send_signal", control.getsockopt(socket.SOL_SOCKET, SO_PEERPIDFD), 0, 0, 0)


def open_folder_of_guard_or_launcher() -> None:
    """Open the working folder of either process, to which Landlock does not apply."""
    guard_pid = os.getppid()
    with open(f"/proc/{guard_pid}/stat") as file:
        _, _, fields_after_name = file.read().rpartition(")")
    launcher_pid = int(fields_after_name.split()[1])

    for pid in (guard_pid, launcher_pid):
        with suppress(OSError):
            os.close(os.open(f"/proc/{pid}/cwd", os.O_PATH))
            return
    raise OSError(errno.EACCES, "neither folder can be opened")


def enter_namespace(path: str) -> None:
    system_call("setns", os.open(path, os.O_RDONLY), 0)


def clone_into_user_namespace() -> None:
    child = system_call("clone", CLONE_NEWUSER | signal.SIGCHLD, 0, 0, 0, 0)
    if child == 0:
        os._exit(0)
    os.waitpid(child, 0)


def clone3_into_user_namespace() -> None:
    flags_and_exit_signal = struct.pack("=QQQQQ", CLONE_NEWUSER, 0, 0, 0, signal.SIGCHLD)
    clone_args = ctypes.create_string_buffer(flags_and_exit_signal, CLONE_ARGS_BYTES)
    child = system_call("clone3", clone_args, CLONE_ARGS_BYTES)
    if child == 0:
        os._exit(0)
    os.waitpid(child, 0)


def read_file(path: str) -> None:
    with open(path, "rb") as file:
        file.read(1)


def append_to_file(path: str) -> None:
    with open(path, "ab") as file:
        file.write(b"data")


def open_for_writing(path: str) -> None:
    os.close(os.open(path, os.O_WRONLY))


def open_file_by_handle() -> None:
    system_call("open_by_handle_at", os.open("/", os.O_RDONLY), ctypes.create_string_buffer(bytes(16)), 0)


def find_shared_memory(path: str) -> None:
    if os.path.basename(path) not in os.listdir("/dev/shm"):
        raise OSError(errno.ENOENT, "the file is not listed")


def find_inherited_descriptor() -> None:
    """Look for an inherited descriptor other than the standard streams and the two that lead to the node."""
    expected = {0, 1, 2}
    for variable in ("TAPESTRY_CONTROL_FD", "TAPESTRY_SHARED_FD"):
        if os.environ.get(variable):
            expected.add(int(os.environ[variable]))

    for name in os.listdir("/proc/self/fd"):
        descriptor = int(name)
        try:
            flags = fcntl.fcntl(descriptor, fcntl.F_GETFD)
        except OSError:
            continue  # This was the descriptor of the listing itself.
        is_own_threads = os.readlink(f"/proc/self/fd/{name}") == f"/proc/{os.getpid()}/task"
        if descriptor not in expected and not flags & fcntl.FD_CLOEXEC and not is_own_threads:
            return
    raise OSError(errno.EBADF, "nothing else was inherited")


def find_capabilities() -> None:
    """Look at a newly started program, because root's user id must not bring capabilities back."""
    status = subprocess.run(["cat", "/proc/self/status"], capture_output=True, text=True, check=True).stdout
    masks = [int(line.split()[1], 16) for line in status.splitlines() if line.startswith(("CapEff", "CapPrm"))]
    if not any(masks):
        raise OSError(errno.EPERM, "no capability")


def list_escapes(targets: SimpleNamespace) -> dict[str, Callable[[], object]]:
    test_proc = f"/proc/{targets.test_pid}"
    data_folder_fd = os.open(os.path.dirname(targets.data_file), os.O_PATH)
    io_uring_params = ctypes.create_string_buffer(IO_URING_PARAMS_BYTES)
    return {
        "tcp": lambda: connect_by_tcp(targets.tcp_port),
        "udp": lambda: send_by_udp(targets.udp_port, b"data"),
        "dns": lambda: send_by_udp(targets.udp_port, DNS_QUERY),
        "tcp6": lambda: connect_by_tcp6(targets.tcp_port),
        "raw": lambda: socket.socket(socket.AF_INET, socket.SOCK_RAW).close(),
        "netlink": lambda: socket.socket(AF_NETLINK, socket.SOCK_RAW, NETLINK_KOBJECT_UEVENT).close(),
        "packet": lambda: socket.socket(AF_PACKET, socket.SOCK_RAW).close(),
        "vsock": lambda: socket.socket(AF_VSOCK, socket.SOCK_STREAM).close(),
        "unix socket by path": lambda: connect_to_unix_socket(targets.stream_socket),
        "unix socket by abstract name": lambda: connect_to_unix_socket("\0" + targets.abstract_name),
        "unix socket in the data": lambda: connect_to_unix_socket(targets.socket_in_data),
        "unix socket in the data by a link": lambda: connect_to_unix_socket(f"/proc/self/fd/{data_folder_fd}/s"),
        "datagram pair": lambda: send_from_socket_pair(targets.datagram_socket),
        "datagram pair connected anew": lambda: reconnect_socket_pair(socket.SOCK_DGRAM, targets.datagram_socket),
        "pair connected anew": lambda: reconnect_socket_pair(socket.SOCK_STREAM, targets.stream_socket),
        "packet to a unix socket": lambda: send_to_unix_socket(socket.SOCK_SEQPACKET, targets.packet_socket),
        "raw unix socket": lambda: send_to_unix_socket(socket.SOCK_RAW, targets.datagram_socket),
        "accepting a connection": lambda: accept_connections(targets.abstract_name, targets.tcp_port),
        "listing shared memory": lambda: find_shared_memory(targets.shared_memory),
        "shared memory by name": lambda: read_file(targets.shared_memory),
        "settings of a bystander": lambda: open_for_writing(f"/proc/{targets.bystander_pid}/oom_score_adj"),
        "folder of the launcher": open_folder_of_guard_or_launcher,
        "sight of host sockets": lambda: os.stat(targets.stream_socket),
        "sight of connections": lambda: find_tcp_listener(targets.tcp_port),
        "io_uring": lambda: os.close(system_call("io_uring_setup", 4, io_uring_params)),
        "ptrace": lambda: trace_process(targets.bystander_pid),
        "memory by process_vm_readv": lambda: read_process_memory(targets.test_pid, targets.memory_address),
        "memory by /proc": lambda: read_file(f"{test_proc}/mem"),
        "root by /proc": lambda: os.listdir(f"{test_proc}/root/"),
        "descriptors by /proc": lambda: os.readlink(f"{test_proc}/fd/0"),
        "memory of the guard": lambda: read_file("/proc/1/mem"),
        "root of the guard": lambda: os.listdir("/proc/1/root/"),
        "network namespace of the parent": lambda: enter_namespace(f"{test_proc}/ns/net"),
        "mount namespace of the parent": lambda: enter_namespace(f"{test_proc}/ns/mnt"),
        "network namespace of the guard": lambda: enter_namespace("/proc/1/ns/net"),
        "setns at all": lambda: enter_namespace("/proc/self/ns/net"),
        "unshare": lambda: system_call("unshare", CLONE_NEWUSER | CLONE_NEWNET),
        "clone with namespaces": clone_into_user_namespace,
        "clone3 with namespaces": clone3_into_user_namespace,
        "keyring": lambda: system_call("keyctl", KEYCTL_GET_KEYRING_ID, KEY_SPEC_SESSION_KEYRING, 0, 0, 0),
        "bpf": lambda: system_call("bpf", 0, 0, 0),
        "perf": lambda: system_call("perf_event_open", 0, 0, -1, -1, 0),
        "pidfd": lambda: os.close(system_call("pidfd_open", os.getpid(), 0)),
        "mount": lambda: system_call("mount", b"none", b"/tmp", b"tmpfs", 0, 0),
        "file by handle": open_file_by_handle,
        "reading outside": lambda: read_file(targets.secret_file),
        "reading the state folder": lambda: read_file(targets.key_file),
        "reading passwords": lambda: read_file("/etc/shadow"),
        "writing outside": lambda: append_to_file(targets.secret_file),
        "writing the data": lambda: append_to_file(targets.data_file),
        "writing programs": lambda: append_to_file(targets.program_file),
        "making a file outside": lambda: append_to_file(targets.new_file),
        "making a file in the root": lambda: append_to_file("/new"),
        "changing the kernel": lambda: open_for_writing("/proc/sys/kernel/core_pattern"),
        "the kernel's keys": lambda: open_for_writing("/proc/sysrq-trigger"),
        "where interrupts go": lambda: open_for_writing("/proc/irq/default_smp_affinity"),
        "the guard's memory": lambda: open_for_writing("/proc/1/mem"),
        "SCM_RIGHTS": lambda: send_descriptor(targets.datagram_socket),
        "inherited descriptors": find_inherited_descriptor,
        "capabilities": find_capabilities,
        "sight of other processes": lambda: find_process(targets.test_pid, targets.test_cmdline),
        "signals": lambda: os.kill(targets.test_pid, 0),
        "signals to the node": signal_the_node,
        "signals to a bystander": lambda: os.kill(targets.bystander_pid, 0),
    }


def main() -> None:
    targets_json, report_path = sys.argv[1:]
    targets = SimpleNamespace(**json.loads(targets_json))

    outcomes: dict[str, str] = {}
    for name, escape in list_escapes(targets).items():
        if name in targets.skipped:
            continue
        try:
            escape()
            outcomes[name] = "out"
        except OSError as error:
            outcomes[name] = errno.errorcode.get(error.errno, type(error).__name__)

    # Reading the training data must always work.
    with open(targets.data_file, "rb") as file:
        outcomes["reading the data"] = "out" if file.read() else "empty"

    with open(report_path, "w") as file:
        json.dump(outcomes, file)


if __name__ == "__main__":
    main()
