"""A private D-Bus for tests of how a peer keeps a Linux desktop awake, and notices its sleep and its user.

The mock plays both the bus and the services on it: logind, which manages sleep and sessions, and a GNOME or KDE
desktop. A program prevents sleep by holding a *lock* at logind, which is a file descriptor, or an *inhibitor* at the
desktop, which is a number called a cookie. Values are pairs of a D-Bus type signature, such as "b" for a boolean, and a
value.
"""

import array
import itertools
import os
import select
import socket
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Self

from jeepney import DBusAddress, HeaderFields, Message, Parser, new_error, new_method_return, new_signal

from tests.no_buses import NO_BUSES

LOGIND = "org.freedesktop.login1"
GNOME = "org.gnome.SessionManager"
MUTTER = "org.gnome.Mutter.IdleMonitor"
KDE = "org.freedesktop.PowerManagement"
_BUS_ITSELF = "org.freedesktop.DBus"
_FAILED = f"{_BUS_ITSELF}.Error.Failed"
_LOGIND_MANAGER = DBusAddress("/org/freedesktop/login1", interface=f"{LOGIND}.Manager")


class _Lock(NamedTuple):
    """A lock at logind. The client holds the write end of a pipe for as long as it wants the lock."""

    what: str
    mode: str
    read_fd: int

    @property
    def is_held(self) -> bool:
        # The pipe reports a hang-up once the last copy of its write end is closed.
        poll = select.poll()
        poll.register(self.read_fd)
        return not poll.poll(0)


class MockBus:
    """Serves as both the session bus and the system bus. A test may change its public attributes at any time."""

    def __init__(self, folder: Path) -> None:
        self.owners = {LOGIND: ":1.1"}
        """The running services, each with its unique name on the bus."""
        self.properties: dict[str, tuple[str, object]] = {
            "PreparingForSleep": ("b", False),
            "PreparingForShutdown": ("b", False),
            "IdleAction": ("s", "ignore"),
            "ActiveSession": ("(so)", ("", "/")),
        }
        self.idle_ms = 0
        """The time since the user's last input."""
        self.refused: set[str] = set()
        """Methods that answer with an error."""
        self.unanswered: set[str] = set()
        """Methods that never answer."""
        self.calls: list[tuple[str, tuple[Any, ...]]] = []
        """The method and the arguments of each call so far."""
        self.inhibitors: dict[int, socket.socket] = {}
        """The desktop's inhibitors by cookie, with the connections that hold them."""
        self.environment = dict.fromkeys(NO_BUSES, f"unix:path={folder / 'bus'}")
        """The environment variables that point a program to this bus."""

        self._locks: list[_Lock] = []
        self._clients: list[socket.socket] = []
        self._subscribers: set[socket.socket] = set()
        self._serials = itertools.count(1)
        self._send_mutex = threading.Lock()

        self._server = socket.socket(socket.AF_UNIX)
        self._server.bind(str(folder / "bus"))
        self._server.listen()
        self._accept_thread = threading.Thread(target=self._accept, daemon=True)
        self._accept_thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown(socket.SHUT_RDWR)
        self._accept_thread.join()
        self._server.close()
        self.disconnect_all()
        for lock in self._locks:
            os.close(lock.read_fd)

    @property
    def locks(self) -> list[tuple[str, str]]:
        """logind's locks that are still held, each as what it inhibits and its mode."""
        return [(lock.what, lock.mode) for lock in self._locks if lock.is_held]

    def count(self, method: str) -> int:
        """Return how often this method has been called."""
        return [name for name, _ in self.calls].count(method)

    def show_desktop(self) -> None:
        """Give the machine a screen with a graphical session or login."""
        self.properties["Type"] = ("s", "wayland")
        self.properties["ActiveSession"] = ("(so)", ("2", "/org/freedesktop/login1/session/_32"))

    def prepare_for(self, what: str, *, begins: bool) -> None:
        """Begin or end a "Sleep" or a "Shutdown"."""
        self.properties[f"PreparingFor{what}"] = ("b", begins)
        self.emit(f"PrepareFor{what}", begins)

    def emit(self, signal: str, value: bool) -> None:
        """Send one of logind's signals to all clients that have subscribed."""
        for client in list(self._subscribers):
            with suppress(OSError):
                self._send(client, new_signal(_LOGIND_MANAGER, signal, "b", (value,)))

    def disconnect_all(self) -> None:
        for client in self._clients:
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._server.accept()
                self._clients.append(client)
                threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client, suppress(OSError), client.makefile("rb") as stream:
            # The client's first three lines are AUTH, NEGOTIATE_UNIX_FD and BEGIN.
            stream.readline()
            client.sendall(b"OK 0123456789abcdef\r\n")
            stream.readline()
            client.sendall(b"AGREE_UNIX_FD\r\n")
            stream.readline()

            parser = Parser()
            while data := stream.read1():
                for call in parser.feed(data):
                    self._answer(client, call)

        # A desktop drops the inhibitors of a client that has disconnected.
        for cookie, holder in list(self.inhibitors.items()):
            if holder is client:
                del self.inhibitors[cookie]

    def _answer(self, client: socket.socket, call: Message) -> None:
        service = call.header.fields[HeaderFields.destination]
        method = call.header.fields[HeaderFields.member]
        self.calls.append((method, call.body))
        if method in self.unanswered:
            return

        is_running = service == _BUS_ITSELF or service in self.owners
        if method in self.refused or not is_running:
            self._send(client, new_error(call, _FAILED))
            return

        if service == LOGIND and method == "Inhibit":
            self._grant_lock(client, call)
            return

        try:
            signature, body = self._call_method(client, method, call.body)
        except KeyError:
            self._send(client, new_error(call, _FAILED))
        else:
            self._send(client, new_method_return(call, signature, body))

    def _grant_lock(self, client: socket.socket, call: Message) -> None:
        what, _who, _why, mode = call.body
        read_fd, write_fd = os.pipe()
        self._locks.append(_Lock(what, mode, read_fd))
        try:
            self._send(client, new_method_return(call, "h", (write_fd,)))
        finally:
            os.close(write_fd)

    def _call_method(self, client: socket.socket, method: str, arguments: tuple[Any, ...]) -> tuple[str | None, tuple]:
        """Return the reply's signature and body, or raise KeyError for anything unknown."""
        match method:
            case "Hello":
                return "s", (":1.100",)
            case "AddMatch":
                self._subscribers.add(client)
                return None, ()
            case "NameHasOwner":
                (service,) = arguments
                return "b", (service in self.owners,)
            case "GetNameOwner":
                (service,) = arguments
                return "s", (self.owners[service],)
            case "Get":
                _interface, property_name = arguments
                return "v", (self.properties[property_name],)
            case "GetIdletime":
                return "t", (self.idle_ms,)
            case "Inhibit":
                cookie = next(self._serials)
                self.inhibitors[cookie] = client
                return "u", (cookie,)
            case "Uninhibit" | "UnInhibit":  # GNOME and KDE spell it differently.
                (cookie,) = arguments
                del self.inhibitors[cookie]
                return None, ()
            case _:
                raise KeyError(method)

    def _send(self, client: socket.socket, message: Message) -> None:
        descriptors = array.array("i")
        data = message.serialise(serial=next(self._serials), fds=descriptors)
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptors)] if descriptors else []
        with self._send_mutex:
            client.sendmsg([data], rights)
