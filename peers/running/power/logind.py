"""Talks to systemd-logind, which announces a suspend or a shutdown and waits briefly for those who hold a delay lock.

Any user may take a delay lock, even without a session. It cannot prevent anything, and it ends with this process.
"""

import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path

from peers.running.power.bus import Bus, BusError, Interface
from peers.running.power.transition import SHUTDOWN, SUSPEND, Transition

_SERVICE = "org.freedesktop.login1"
_MANAGER = Interface(_SERVICE, "/org/freedesktop/login1", f"{_SERVICE}.Manager")
_SEAT = Interface(_SERVICE, "/org/freedesktop/login1/seat/seat0", f"{_SERVICE}.Seat")
_CGROUP_FILE = Path("/proc/self/cgroup")
_POLL_S = 0.25
_RETRY_S = 30.0

Listener = Callable[[Transition | None], None]
"""Is called with a transition when it begins, and delays it until the call returns. None follows when it is over."""


def watch(listener: Listener, done: threading.Event) -> None:
    """Report suspends and shutdowns until `done` is set. Report nothing on a machine without logind."""
    # At a shutdown, systemd gives a system unit all of its TimeoutStopSec, so that needs no shortcut.
    transitions = (SUSPEND,) if _is_system_service() else (SUSPEND, SHUTDOWN)
    while not done.is_set():
        with suppress(BusError), Bus("SYSTEM") as bus:
            for transition in transitions:
                bus.subscribe(_MANAGER, transition.signal)
            while not done.is_set():
                _follow_next(bus, transitions, listener, done)
        done.wait(_RETRY_S)


def _follow_next(bus: Bus, transitions: Sequence[Transition], listener: Listener, done: threading.Event) -> None:
    """Delay the next transition, and return when it is over.

    Only logind's properties are believed, because any local user can send a signal, and a signal can be missed.
    """
    try:
        with _delay_lock(bus, transitions):
            current = _in_progress(bus, transitions)
            while current is None:
                if done.is_set():
                    return
                if bus.wait_for_signal(_POLL_S):
                    current = _in_progress(bus, transitions)
            listener(current)
        while not done.is_set() and bus.read_property(_MANAGER, current.flag):
            bus.wait_for_signal(_POLL_S)
    finally:
        listener(None)  # also if logind is lost, or the peer would idle for ever


def _delay_lock(bus: Bus, transitions: Sequence[Transition]) -> AbstractContextManager[object]:
    """Take the lock if logind grants it. Without one, the peer can still react to the announcement."""
    what = ":".join(transition.lock for transition in transitions)
    try:
        (descriptor,) = bus.call(_MANAGER, "Inhibit", "ssss", what, "Tapestry", "Stopping the trainer", "delay")
    except BusError:
        return nullcontext()
    return descriptor


def _in_progress(bus: Bus, transitions: Sequence[Transition]) -> Transition | None:
    for transition in transitions:
        if bus.read_property(_MANAGER, transition.flag):
            return transition
    return None


def _is_system_service() -> bool:
    try:
        return b"/system.slice/" in _CGROUP_FILE.read_bytes()
    except OSError:
        return False


def acts_when_idle() -> bool:
    """Return whether logind itself is set to suspend or switch off an idle machine."""
    with suppress(BusError), Bus("SYSTEM") as bus:
        return bus.read_property(_MANAGER, "IdleAction") not in ("ignore", "lock")
    return False


def has_desktop() -> bool:
    """Return whether the machine's own screen shows a desktop or a graphical login."""
    with suppress(BusError), Bus("SYSTEM") as bus:
        session_id, path = bus.read_property(_SEAT, "ActiveSession")
        if session_id:
            session = Interface(_SERVICE, path, f"{_SERVICE}.Session")
            return bus.read_property(session, "Type") in ("x11", "wayland")
    return False
