"""A program that tries the system calls which libraries for GPUs and multiprocessing need among their own processes.

    python try_library_calls.py SCRATCH_FOLDER REPORT_FILE

Each check returns if its calls work, and raises otherwise. The report is a JSON object that maps each check's name to
"done" or to the name of the error. test_library_calls.py runs this in the sandbox, so it needs no packages.
"""

import ctypes
import errno
import json
import os
import select
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from functools import partial

LIBC = ctypes.CDLL(None, use_errno=True)
PR_SET_NAME = 15
PR_GET_NAME = 16
MAX_THREAD_NAME_LENGTH = 15
MESSAGE = b"answer"
LIMIT_S = 10


def start_child(action: Callable[[], object]) -> int:
    """Run `action` in a child process, whose exit code is 0 or an error number. Return its process id."""
    pid = os.fork()
    if pid == 0:
        exit_code = errno.EIO
        try:
            action()
            exit_code = 0
        except OSError as error:
            exit_code = error.errno or errno.EIO
        finally:
            os._exit(exit_code)
    return pid


def wait_for_child(pid: int) -> None:
    """Wait for a child of `start_child`, and raise the error that it has met."""
    _, status = os.waitpid(pid, 0)
    exit_code = os.waitstatus_to_exitcode(status)
    if exit_code != 0:
        raise OSError(exit_code, "in a child")


def name_this_thread() -> None:
    """Use prctl, as `pthread_setname_np` does for the thread that calls it."""
    if LIBC.prctl(PR_SET_NAME, b"itself", 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl")

    name = ctypes.create_string_buffer(MAX_THREAD_NAME_LENGTH + 1)
    if LIBC.prctl(PR_GET_NAME, name, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl")
    if name.value != b"itself":
        raise OSError(errno.EIO, "the thread has another name")


def name_another_thread() -> None:
    """Write to /proc, as `pthread_setname_np` does for other threads, and CUDA's driver for its own."""
    may_end = threading.Event()
    thread = threading.Thread(target=may_end.wait)
    thread.start()
    try:
        for process in ("self", str(os.getpid())):
            write_and_check_name(f"/proc/{process}/task/{thread.native_id}/comm", f"of {process}")
    finally:
        may_end.set()
        thread.join()


def write_and_check_name(path: str, name: str) -> None:
    with open(path, "w") as file:
        file.write(name)
    with open(path) as file:
        stored_name = file.read().strip()
    if stored_name != name[:MAX_THREAD_NAME_LENGTH]:
        raise OSError(errno.EIO, f"{path} holds {stored_name}")


def name_as_a_child() -> None:
    """Let a child process name itself, as data loading workers and ranks do."""
    script = "open('/proc/self/comm', 'w').write('child'); assert open('/proc/self/comm').read() == 'child\\n'"
    subprocess.run([sys.executable, "-I", "-S", "-c", script], check=True, capture_output=True)


def serve_a_child(family: int, address: object) -> None:
    """Listen at `address`, and send a message to a child process that connects to it."""
    with socket.socket(family) as listener:
        listener.bind(address)
        listener.listen()

        # The child inherits the pipe's write end, so the read end becomes ready if it fails to connect and exits.
        read_end, write_end = os.pipe()
        child = start_child(partial(receive_message, family, listener.getsockname()))
        os.close(write_end)
        ready, _, _ = select.select([listener, read_end], [], [], LIMIT_S)
        os.close(read_end)

        has_child_exited = read_end in ready
        if not has_child_exited:
            listener.settimeout(LIMIT_S)
            connection, _ = listener.accept()
            with connection:
                connection.sendmsg([MESSAGE])
        wait_for_child(child)


def receive_message(family: int, address: object) -> None:
    with socket.socket(family) as client:
        client.connect(address)
        if client.recv(len(MESSAGE)) != MESSAGE:
            raise OSError(errno.EIO, "another message arrived")


def send_by_udp() -> None:
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as receiver,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender,
    ):
        receiver.bind(("127.0.0.1", 0))
        receiver.settimeout(LIMIT_S)
        sender.sendto(MESSAGE, receiver.getsockname())
        if receiver.recv(len(MESSAGE)) != MESSAGE:
            raise OSError(errno.EIO, "another message arrived")


def receive_descriptor_from_a_child() -> None:
    """Receive an open file from a child process, which is how data loading workers hand over tensors."""
    parent_socket, child_socket = socket.socketpair()
    with parent_socket, child_socket, tempfile.TemporaryFile() as file:
        file.write(MESSAGE)
        file.flush()

        child = start_child(lambda: socket.send_fds(child_socket, [b"x"], [file.fileno()]))
        wait_for_child(child)

        _, descriptors, _, _ = socket.recv_fds(parent_socket, bufsize=1, maxfds=1)
        (descriptor,) = descriptors
        if os.pread(descriptor, len(MESSAGE), 0) != MESSAGE:
            raise OSError(errno.EIO, "another file arrived")


def list_interfaces() -> None:
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        raise OSError(errno.EIO, "loopback is not the only interface")


def resolve_localhost() -> None:
    if socket.gethostbyname("localhost") != "127.0.0.1":
        raise OSError(errno.EIO, "localhost has another address")


def list_checks(scratch_folder: str) -> dict[str, Callable[[], object]]:
    return {
        "name this thread": name_this_thread,
        "name another thread": name_another_thread,
        "name as a child": name_as_a_child,
        "tcp": partial(serve_a_child, socket.AF_INET, ("127.0.0.1", 0)),
        "tcp6": partial(serve_a_child, socket.AF_INET6, ("::1", 0)),
        "udp": send_by_udp,
        "interfaces": list_interfaces,
        "localhost": resolve_localhost,
        "abstract unix socket": partial(serve_a_child, socket.AF_UNIX, "\0tapestry-inside"),
        "unix socket in the scratch folder": partial(serve_a_child, socket.AF_UNIX, f"{scratch_folder}/s"),
        "unix socket in the temporary folder": partial(serve_a_child, socket.AF_UNIX, f"{tempfile.gettempdir()}/s"),
        "unix socket in /tmp": partial(serve_a_child, socket.AF_UNIX, "/tmp/tapestry-inside"),
        "descriptor": receive_descriptor_from_a_child,
    }


def main() -> None:
    scratch_folder, report_path = sys.argv[1:]

    outcomes: dict[str, str] = {}
    for name, check in list_checks(scratch_folder).items():
        try:
            check()
            outcomes[name] = "done"
        except (OSError, subprocess.CalledProcessError) as error:
            error_number = getattr(error, "errno", None)
            outcomes[name] = errno.errorcode.get(error_number, type(error).__name__)

    with open(report_path, "w") as file:
        json.dump(outcomes, file)


if __name__ == "__main__":
    main()
