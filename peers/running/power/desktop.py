"""Keeps a Linux desktop from suspending while it is idle. The screen still blanks and locks.

An *inhibitor* is a request to the desktop not to suspend. The library wakepy takes it, and the desktop drops it by
itself if this process dies. This module decides when to hold it:

- A service starts before its user logs in, and outlasts the logout, so it has to find each new desktop.
- GNOME and Cinnamon turn the inhibitor into a lock that can also refuse a suspend that the owner asks for. So it is
  held only while nobody touches the keyboard or the mouse.
"""

import threading
from collections.abc import Callable
from contextlib import suppress

from wakepy import DBusAdapter, keep
from wakepy.core import DBusMethodCall

from peers.running.power.bus import Bus, BusError, Interface

# These are the names both of the D-Bus services and of wakepy's methods for them.
_SERVICES = ("org.gnome.SessionManager", "org.freedesktop.PowerManagement")
# Xfce's inhibitor also disables the screen lock. wakepy avoids it by a variable that a service does not have.
_XFCE = "org.xfce.PowerManager"
_IDLE_MONITORS = (
    Interface("org.gnome.Mutter.IdleMonitor", "/org/gnome/Mutter/IdleMonitor/Core", "org.gnome.Mutter.IdleMonitor"),
    Interface(
        "org.cinnamon.Muffin.IdleMonitor", "/org/cinnamon/Muffin/IdleMonitor/Core", "org.cinnamon.Muffin.IdleMonitor"
    ),
)
# Both are well below the minutes after which desktops suspend.
_AWAY_AFTER_MS = 30_000
_RETRY_S = 30.0
_POLL_S = 0.5


def inhibit_idle_suspend(done: threading.Event, on_failure: Callable[[], None]) -> None:
    """Block until `done` is set. Call `on_failure` whenever it finds no desktop that grants an inhibitor."""
    while not done.is_set():
        # wakepy raises RuntimeError if the desktop has gone while it held the inhibitor.
        with suppress(BusError, RuntimeError), Bus("SESSION") as bus:
            _inhibit_this_desktop(bus, done)
        if not done.is_set():
            on_failure()
        done.wait(_RETRY_S)


def _inhibit_this_desktop(bus: Bus, done: threading.Event) -> None:
    """Return when `done` is set, or at once if there is no suitable desktop or it refuses."""
    service = _find_desktop_service(bus)
    if service is None or bus.is_running(_XFCE):
        return

    while not done.is_set():
        if _is_in_use(bus):
            done.wait(_POLL_S)
            continue
        owner = bus.owner(service)
        with keep.running(methods=[service], on_fail="pass", dbus_adapter=_adapter_for(bus)) as mode:
            if not mode.active:
                return
            # A restarted desktop has forgotten the inhibitor.
            while not done.is_set() and bus.owner(service) == owner and not _is_in_use(bus):
                done.wait(_POLL_S)


def _find_desktop_service(bus: Bus) -> str | None:
    for service in _SERVICES:
        if bus.is_running(service):
            return service
    return None


def _is_in_use(bus: Bus) -> bool:
    """Return whether the desktop reports recent input. Desktops other than GNOME and Cinnamon report none."""
    for monitor in _IDLE_MONITORS:
        if bus.is_running(monitor.service):
            (idle_ms,) = bus.call(monitor, "GetIdletime")
            return idle_ms < _AWAY_AFTER_MS
    return False


def _adapter_for(bus: Bus) -> type[DBusAdapter]:
    """Make wakepy use our connection. It would leave its own open after a failure, and with it the inhibitor."""

    class Adapter(DBusAdapter):
        def process(self, call: DBusMethodCall) -> object:
            method = call.method
            assert method.service and method.path and method.interface, "wakepy checks that a call is complete"
            interface = Interface(method.service, method.path, method.interface)
            return bus.call(interface, method.name, method.signature, *call.args)

    return Adapter
