"""Tries the system calls of libraries that use accelerators and several processes. Standard library only.

    python inside.py ELSEWHERE REPORT

ELSEWHERE is a writable folder. The report is {what: "done" or the error's name}.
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

LIBC = ctypes.CDLL(None, use_errno=True)
SET_NAME = 15
GET_NAME = 16
ANSWER = b"answer"
LIMIT_S = 10


def name_this_thread() -> None:
    """Uses prctl, as `pthread_setname_np` does for the thread that calls it."""
    found = ctypes.create_string_buffer(16)
    if LIBC.prctl(SET_NAME, b"itself", 0, 0, 0) != 0 or LIBC.prctl(GET_NAME, found, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl")
    if found.value != b"itself":
        raise OSError(errno.EIO, "another name")


def name_another_thread() -> None:
    """Writes a file, as `pthread_setname_np` does for other threads, and CUDA's driver for its own."""
    is_named = threading.Event()
    thread = threading.Thread(target=is_named.wait)
    thread.start()
    try:
        for process in ("self", str(os.getpid())):
            path = f"/proc/{process}/task/{thread.native_id}/comm"
            with open(path, "w") as file:
                file.write(f"of {process}")
            expect(path, f"of {process}"[:15])
    finally:
        is_named.set()
        thread.join()


def name_as_a_child() -> None:
    """Workers and ranks are processes of their own."""
    code = "open('/proc/self/comm', 'w').write('child'); assert open('/proc/self/comm').read() == 'child\\n'"
    subprocess.run([sys.executable, "-I", "-S", "-c", code], check=True, capture_output=True)


def expect(path: str, name: str) -> None:
    with open(path) as file:
        found = file.read().strip()
    if found != name:
        raise OSError(errno.EIO, f"{path} says {found}")


def talk(family: int, address: object) -> Callable[[], None]:
    """A child process connects to its parent, and is answered."""

    def meet() -> None:
        with socket.socket(family) as listener:
            listener.bind(address)
            listener.listen()

            def ask() -> None:
                with socket.socket(family) as client:
                    client.connect(listener.getsockname())
                    if client.recv(len(ANSWER)) != ANSWER:
                        raise OSError(errno.EIO, "something else came")

            has_ended, while_alive = os.pipe()  # a child that is refused ends, and need not be waited for
            child = start(ask)
            os.close(while_alive)
            ready, _, _ = select.select([listener, has_ended], [], [], LIMIT_S)
            os.close(has_ended)
            if has_ended not in ready:
                listener.settimeout(LIMIT_S)
                served, _ = listener.accept()
                with served:
                    served.sendmsg([ANSWER])
            end(child)

    return meet


def start(deed: Callable[[], None]) -> int:
    """Runs `deed` in a child process."""
    child = os.fork()
    if child == 0:
        code = errno.EIO
        try:
            deed()
            code = 0
        except OSError as error:
            code = error.errno or code
        finally:
            os._exit(code)
    return child


def end(child: int) -> None:
    """Raises the error that the child reported."""
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if code != 0:
        raise OSError(code, "in a child")


def send_by_udp() -> None:
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as one,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as two,
    ):
        one.bind(("127.0.0.1", 0))
        one.settimeout(LIMIT_S)
        two.sendto(ANSWER, one.getsockname())
        if one.recv(len(ANSWER)) != ANSWER:
            raise OSError(errno.EIO, "something else came")


def hand_over(theirs: socket.socket, descriptor: int) -> None:
    socket.send_fds(theirs, [b"x"], [descriptor])


def hand_over_a_descriptor() -> None:
    """Hands over a descriptor, as data loading workers hand over tensors."""
    ours, theirs = socket.socketpair()
    with ours, theirs, tempfile.TemporaryFile() as file:
        file.write(ANSWER)
        file.flush()
        end(start(lambda: hand_over(theirs, file.fileno())))
        _, (descriptor,), _, _ = socket.recv_fds(ours, 1, 1)
        if os.pread(descriptor, len(ANSWER), 0) != ANSWER:
            raise OSError(errno.EIO, "another file came")


def list_interfaces() -> None:
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        raise OSError(errno.EIO, "there are others than the loopback")


def find_localhost() -> None:
    if socket.gethostbyname("localhost") != "127.0.0.1":
        raise OSError(errno.EIO, "it is elsewhere")


def deeds(elsewhere: str) -> dict[str, Callable[[], object]]:
    return {
        "name this thread": name_this_thread,
        "name another thread": name_another_thread,
        "name as a child": name_as_a_child,
        "tcp": talk(socket.AF_INET, ("127.0.0.1", 0)),
        "tcp6": talk(socket.AF_INET6, ("::1", 0)),
        "udp": send_by_udp,
        "interfaces": list_interfaces,
        "localhost": find_localhost,
        "abstract unix socket": talk(socket.AF_UNIX, "\0tapestry-inside"),
        "unix socket in the scratch folder": talk(socket.AF_UNIX, f"{elsewhere}/s"),
        "unix socket in the temporary folder": talk(socket.AF_UNIX, f"{tempfile.gettempdir()}/s"),
        "unix socket in /tmp": talk(socket.AF_UNIX, "/tmp/tapestry-inside"),
        "descriptor": hand_over_a_descriptor,
    }


def main() -> None:
    outcomes: dict[str, str] = {}
    for name, deed in deeds(sys.argv[1]).items():
        try:
            deed()
            outcomes[name] = "done"
        except (OSError, subprocess.CalledProcessError) as error:
            code = getattr(error, "errno", None)
            outcomes[name] = errno.errorcode.get(code or 0, type(error).__name__)
    with open(sys.argv[2], "w") as file:
        json.dump(outcomes, file)


if __name__ == "__main__":
    main()
