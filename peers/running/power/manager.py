"""Connects a running peer to the machine's power management.

While the peer works, the machine does not sleep for lack of input. If it is about to sleep or shut down anyway,
the peer leaves the run and ends its trainer, because CUDA often stays broken after a suspend that finds it in use.

A suspend or a shutdown is called a *transition*. On Linux it is handled in these steps:

1. systemd-logind announces it, and then waits for a few seconds while we hold a delay lock (`logind.py`).
2. `PowerManager` sets its `reason`, and shortens the time that the peer may take to stop.
3. `Schedule`, the loop that starts and stops the peer, polls `reason` and stops the peer.
4. Once the peer has ended, or has taken too long, the lock is released and the machine goes ahead.

The waiting happens in daemon threads, so a desktop that does not answer never holds up the peer.
"""

import os
import sys
import threading
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from functools import partial
from typing import Protocol

from peers.running.pausing import Hours
from peers.running.power import advice
from peers.running.power.transition import Transition
from peers.running.service_managers import Launchd
from swarm.platform.session import hang_up_at_session_end

TRAINER_LIMIT_S = 1.5
"""The time that a trainer gets before it is killed. Freeing the GPU must fit into the rest of logind's five seconds."""
LAUNCHD_TRAINER_LIMIT_S = 10.0
_EXIT_S = 1.0
"""The time that this process needs after its node has been killed."""
_JOIN_LIMIT_S = 1.0
_POLL_INTERVAL_S = 1.0


class Stoppable(Protocol):
    """The part of `supervisor.Peer` that this module uses."""

    def set_stop_timeouts(self, trainer_limit_s: float | None, node_limit_s: float | None = None) -> None:
        """Set the timeouts after which a stopping peer's trainer and node are killed. This does not stop the peer."""
        ...


class PowerManager:
    """Keeps the machine awake for a peer, and reports when the machine suspends or shuts down.

    Use it like this:

        with power.watching():               # for the whole session
            while ...:
                ...                          # wait until `power.reason` is empty
                with power.attending(peer):  # for as long as one peer runs
                    peer.run()               # another thread stops it when `power.reason` is set
    """

    def __init__(self, warn: Callable[[Iterable[str]], None] = lambda _: None, hours: Hours | None = None) -> None:
        """`warn` shows lines of advice to the user. `hours` is the daily span of `--hours`, used only for advice."""
        self._warn = warn
        self._hours = hours
        self._warned: set[str] = set()
        self._changed = threading.Condition()
        """Guards the next two attributes, and wakes the thread that waits for the peer to end."""
        self._peer: Stoppable | None = None
        self._transition: Transition | None = None

    @property
    def reason(self) -> str:
        """Why the peer must idle, which is empty unless the machine is suspending or shutting down."""
        transition = self._transition
        return "" if transition is None else transition.reason

    @property
    def trainer_limit_on_stop_s(self) -> float | None:
        """The seconds before the trainer is killed when the peer is told to stop, or None to let it finish its step.

        macOS announces a shutdown only by the SIGTERM that also ends a service, and then does not wait for long.
        """
        is_launchd_service = os.environ.get("XPC_SERVICE_NAME") == Launchd.label
        return LAUNCHD_TRAINER_LIMIT_S if is_launchd_service else None

    @contextmanager
    def watching(self) -> Generator[None]:
        """Follow suspends, shutdowns and sign-outs during the block, also while the peer idles."""
        self._warn_once(advice.for_hours(self._hours))
        with _in_thread(self._watch), hang_up_at_session_end(self._stop_within):
            yield

    @contextmanager
    def keeping_awake_for(self, peer: Stoppable, may_sleep: Callable[[], bool] = lambda: False) -> Generator[None]:
        """Keep the machine awake while the block runs the peer, and briefly delay a suspend or shutdown for it.

        The machine may fall asleep as usual while `may_sleep` returns true.
        """
        with _in_thread(partial(self._stay_awake_unless, may_sleep)):
            self._set_peer(peer)
            try:
                yield
            finally:
                self._set_peer(None)

    def _watch(self, done: threading.Event) -> None:
        if sys.platform == "linux":
            from peers.running.power import logind  # jeepney is installed on Linux only

            logind.watch(self._set_transition, done)

    def _stay_awake_unless(self, may_sleep: Callable[[], bool], done: threading.Event) -> None:
        while True:
            with _in_thread(self._stay_awake):
                while not (done.is_set() or may_sleep()):
                    done.wait(_POLL_INTERVAL_S)
            while may_sleep() and not done.is_set():
                done.wait(_POLL_INTERVAL_S)
            if done.is_set():
                return

    def _stay_awake(self, done: threading.Event) -> None:
        if advice.is_wsl():
            self._advise_on_sleep()  # Windows decides when to sleep, and hears nothing of Linux's inhibitors
        elif sys.platform == "linux":
            from peers.running.power import desktop

            desktop.inhibit_idle_suspend(done, self._advise_on_sleep)
        else:
            from wakepy import keep

            # On macOS this runs `caffeinate`, which prevents only idle sleep and ends when this process does.
            with keep.running(on_fail="pass") as mode:
                if not mode.active:
                    self._advise_on_sleep()
                done.wait()

    def _advise_on_sleep(self) -> None:
        # A shutdown closes the desktop session, which then cannot keep the machine awake. That needs no warning.
        if self._transition is None:
            self._warn_once(advice.cannot_stay_awake())

    def _warn_once(self, lines: Iterable[str]) -> None:
        new_lines = [line for line in lines if line not in self._warned]
        self._warned.update(new_lines)
        self._warn(new_lines)

    def _set_peer(self, peer: Stoppable | None) -> None:
        with self._changed:
            self._peer = peer
            self._shorten_stop_timeouts()
            self._changed.notify_all()

    def _set_transition(self, transition: Transition | None) -> None:
        """Note that a transition begins, or with None, that it is over.

        The logind thread calls this, and delays the transition until it returns. So it blocks until the peer has ended,
        but for no longer than the transition's `delay_s`.
        """
        with self._changed:
            self._transition = transition
            self._shorten_stop_timeouts()
            if transition is not None:
                self._changed.wait_for(lambda: self._peer is None, transition.delay_s)

    def _stop_within(self, limit_s: float) -> None:
        """Shorten the peer's timeouts, because the system will kill this process after `limit_s`."""
        with self._changed:
            if self._peer is not None:
                self._peer.set_stop_timeouts(TRAINER_LIMIT_S, limit_s - _EXIT_S)

    def _shorten_stop_timeouts(self) -> None:
        """Shorten the peer's timeouts if there are both a peer and a transition, whichever came first."""
        # Stopping the peer is left to `Schedule`, which does so when it sees `reason`.
        if self._peer is not None and self._transition is not None:
            self._peer.set_stop_timeouts(TRAINER_LIMIT_S, self._transition.node_limit_s)


@contextmanager
def _in_thread(work: Callable[[threading.Event], None]) -> Generator[None]:
    """Run `work` in a thread during the block. It receives an event that tells it when to return."""
    done = threading.Event()
    thread = threading.Thread(target=work, args=(done,), daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join(_JOIN_LIMIT_S)
