"""A blocking D-Bus connection with a time limit on every call, and one exception for every failure. Linux only."""

from collections import deque
from collections.abc import Generator
from contextlib import contextmanager, suppress
from typing import Any, Literal, NamedTuple, Self

from jeepney import DBusAddress, DBusErrorResponse, MatchRule, Message, new_method_call
from jeepney.bus import get_bus
from jeepney.io.blocking import DBusConnection, prep_socket
from jeepney.wrappers import unwrap_msg

CALL_LIMIT_S = 2.0


class BusError(Exception):
    """The bus is missing or has closed, or a service has refused a call or not answered it in time."""


class Interface(NamedTuple):
    """One interface of one object on a bus."""

    service: str
    path: str
    name: str


_DAEMON = Interface("org.freedesktop.DBus", "/org/freedesktop/DBus", "org.freedesktop.DBus")


class _Connection(DBusConnection):
    """Add a time limit to jeepney's greeting, which would otherwise wait for ever."""

    def send_and_get_reply(self, message: Message, *, timeout: float | None = None) -> Message:
        try:
            return super().send_and_get_reply(message, timeout=timeout or CALL_LIMIT_S)
        except OSError:
            self.close()
            raise


class Bus:
    """A connection for one thread, to be used as a context manager. Every method may raise BusError."""

    def __init__(self, kind: Literal["SESSION", "SYSTEM"]) -> None:
        with _as_bus_errors():
            connected = prep_socket(get_bus(kind), enable_fds=True, timeout=CALL_LIMIT_S)
            self._connection = _Connection(connected, enable_fds=True)
        # Signals may arrive while a call waits for its reply.
        self._signals: deque[Message] = deque(maxlen=1)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._connection.close()

    def call(self, interface: Interface, method: str, signature: str | None = None, *arguments: object) -> Any:
        """Call a method, and return the tuple of its results."""
        address = DBusAddress(interface.path, interface.service, interface.name)
        with _as_bus_errors():
            reply = self._connection.send_and_get_reply(new_method_call(address, method, signature, arguments))
            return unwrap_msg(reply)

    def read_property(self, interface: Interface, name: str) -> Any:
        properties = interface._replace(name="org.freedesktop.DBus.Properties")
        ((_signature, value),) = self.call(properties, "Get", "ss", interface.name, name)
        return value

    def is_running(self, service: str) -> bool:
        """Return whether a service is on the bus. Unlike a call to the service, this never starts it."""
        (has_owner,) = self.call(_DAEMON, "NameHasOwner", "s", service)
        return has_owner

    def owner(self, service: str) -> str:
        """Return the unique name of a running service, which changes whenever the service restarts."""
        (unique_name,) = self.call(_DAEMON, "GetNameOwner", "s", service)
        return unique_name

    def subscribe(self, interface: Interface, signal: str) -> None:
        """Make a signal end `wait_for_signal`."""
        rule = MatchRule(type="signal", path=interface.path, interface=interface.name, member=signal)
        self._connection.filter(rule, queue=self._signals)
        self.call(_DAEMON, "AddMatch", "s", rule.serialise())

    def wait_for_signal(self, limit_s: float) -> bool:
        """Return whether a subscribed signal has arrived since the last call, or arrives within the limit."""
        with _as_bus_errors(), suppress(TimeoutError):
            self._connection.recv_until_filtered(self._signals, timeout=limit_s)
            return True
        return False


@contextmanager
def _as_bus_errors() -> Generator[None]:
    # jeepney raises KeyError without an address, and ValueError or RuntimeError for one that it cannot use.
    try:
        yield
    except (OSError, KeyError, ValueError, RuntimeError, DBusErrorResponse) as error:
        raise BusError(str(error)) from error
