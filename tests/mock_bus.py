"""A private D-Bus for tests, which also plays logind and a desktop. It needs no dbus-daemon."""

import array
import itertools
import os
import select
import socket
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

from jeepney import DBusAddress, HeaderFields, Message, Parser, new_error, new_method_return, new_signal

from tests.no_buses import NO_BUSES

LOGIND = "org.freedesktop.login1"
GNOME = "org.gnome.SessionManager"
MUTTER = "org.gnome.Mutter.IdleMonitor"
KDE = "org.freedesktop.PowerManagement"
_DAEMON = "org.freedesktop.DBus"
_MANAGER = DBusAddress("/org/freedesktop/login1", interface=f"{LOGIND}.Manager")


class MockBus:
    """Serves as both the session bus and the system bus. A test changes its public attributes at any time."""

    def __init__(self, folder: Path) -> None:
        self.owners = {LOGIND: ":1.1"}
        """The running services, with their unique names."""
        self.properties: dict[str, tuple[str, object]] = {
            "PreparingForSleep": ("b", False),
            "PreparingForShutdown": ("b", False),
            "IdleAction": ("s", "ignore"),
            "ActiveSession": ("(so)", ("", "/")),
        }
        self.idle_ms = 0
        self.refused: set[str] = set()
        """Methods that answer with an error."""
        self.unanswered: set[str] = set()
        """Methods that never answer."""
        self.calls: list[tuple[str, tuple[Any, ...]]] = []
        self.inhibitors: dict[int, socket.socket] = {}
        """The desktop's inhibitors by cookie, with the connections that hold them."""
        self._locks: list[tuple[tuple[str, str], int]] = []
        self._clients: list[socket.socket] = []
        self._subscribers: set[socket.socket] = set()
        self._serials = itertools.count(1)
        self._sending = threading.Lock()
        self._server = socket.socket(socket.AF_UNIX)
        self._server.bind(str(folder / "bus"))
        self._server.listen()
        self.environment = dict.fromkeys(NO_BUSES, f"unix:path={folder / 'bus'}")
        self._accepting = threading.Thread(target=self._accept, daemon=True)
        self._accepting.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown(socket.SHUT_RDWR)
        self._accepting.join()
        self._server.close()
        self.disconnect_all()
        for _, reader in self._locks:
            os.close(reader)

    @property
    def locks(self) -> list[tuple[str, str]]:
        """logind's locks that are still held, each as what it inhibits and its mode."""
        held = []
        for lock, reader in self._locks:
            poll = select.poll()
            poll.register(reader)
            if not poll.poll(0):  # the pipe hangs up when the last copy of its other end is closed
                held.append(lock)
        return held

    def count(self, method: str) -> int:
        return sum(name == method for name, _ in self.calls)

    def show_desktop(self) -> None:
        """Gives the machine a screen with a graphical session or login."""
        self.properties["Type"] = ("s", "wayland")
        self.properties["ActiveSession"] = ("(so)", ("2", "/org/freedesktop/login1/session/_32"))

    def prepare_for(self, what: str, *, begins: bool) -> None:
        """Begins or ends a "Sleep" or a "Shutdown"."""
        self.properties[f"PreparingFor{what}"] = ("b", begins)
        self.emit(f"PrepareFor{what}", begins)

    def emit(self, signal: str, value: bool) -> None:
        for client in list(self._subscribers):
            with suppress(OSError):
                self._send(client, new_signal(_MANAGER, signal, "b", (value,)))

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
            for answer in (b"OK 0123456789abcdef\r\n", b"AGREE_UNIX_FD\r\n"):
                stream.readline()
                client.sendall(answer)
            stream.readline()  # BEGIN
            parser = Parser()
            while data := stream.read1():
                for call in parser.feed(data):
                    self._answer(client, call)
        for cookie, holder in list(self.inhibitors.items()):
            if holder is client:
                del self.inhibitors[cookie]

    def _answer(self, client: socket.socket, call: Message) -> None:
        service, method = (call.header.fields[field] for field in (HeaderFields.destination, HeaderFields.member))
        self.calls.append((method, call.body))
        if method in self.unanswered:
            return
        if method in self.refused or (service != _DAEMON and service not in self.owners):
            self._send(client, new_error(call, f"{_DAEMON}.Error.Failed"))
        elif (service, method) == (LOGIND, "Inhibit"):
            what, _who, _why, mode = call.body
            reader, writer = os.pipe()
            self._locks.append(((what, mode), reader))
            try:
                self._send(client, new_method_return(call, "h", (writer,)))
            finally:
                os.close(writer)
        else:
            try:
                reply = new_method_return(call, *self._result(client, method, call.body))
            except KeyError:
                reply = new_error(call, f"{_DAEMON}.Error.Failed")
            self._send(client, reply)

    def _result(self, client: socket.socket, method: str, arguments: tuple[Any, ...]) -> tuple[str | None, tuple]:
        """Returns the reply's signature and body. Raises KeyError for anything unknown."""
        match method:
            case "Hello":
                return "s", (":1.100",)
            case "AddMatch":
                self._subscribers.add(client)
                return None, ()
            case "NameHasOwner":
                return "b", (arguments[0] in self.owners,)
            case "GetNameOwner":
                return "s", (self.owners[arguments[0]],)
            case "Get":
                return "v", (self.properties[arguments[1]],)
            case "GetIdletime":
                return "t", (self.idle_ms,)
            case "Inhibit":
                cookie = next(self._serials)
                self.inhibitors[cookie] = client
                return "u", (cookie,)
            case "Uninhibit" | "UnInhibit":
                del self.inhibitors[arguments[0]]
                return None, ()
            case _:
                raise KeyError(method)

    def _send(self, client: socket.socket, message: Message) -> None:
        descriptors = array.array("i")
        data = message.serialise(serial=next(self._serials), fds=descriptors)
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptors)] if descriptors else []
        with self._sending:
            client.sendmsg([data], rights)
