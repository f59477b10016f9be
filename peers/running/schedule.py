"""Runs a peer whenever this machine is free. The peer leaves the run during a pause and outside its `--hours`."""

import threading
from collections.abc import Callable
from datetime import datetime
from pathlib import Path

from peers.running import pausing
from peers.running.pausing import Hours
from peers.running.supervisor import Peer
from swarm.clock import pause_s, unix_s

FREE_WITHIN_S = 3.0
"""A paused trainer has so long to end its step. Then it is killed, which frees the accelerator's memory."""
_LOOK_EVERY_S = 0.25


class Schedule:
    """`run` blocks until the last round or until `stop`. A signal handler may call `stop`."""

    def __init__(self, state: Path, hours: Hours | None, show: Callable[[str], None], resume: str) -> None:
        """`resume` is the command line that ends a pause of this peer."""
        self._state, self._hours, self._show, self._resume = state, hours, show, resume
        self._peer: Peer | None = None
        self._is_stopped = False
        self._leaves_to_rest = False

    def stop(self) -> None:
        # The peer would take a first Ctrl+C for a second one, and cut its hand-over off.
        is_leaving = self._leaves_to_rest and not self._is_stopped
        self._is_stopped = True
        if self._peer is not None and not is_leaving:
            self._peer.stop()

    def reason_to_rest(self) -> str:
        """Empty if this machine may work now."""
        if pausing.is_paused(self._state):
            return f"paused: this machine is free; `{self._resume}` goes on"
        if self._hours is not None and not self._hours.allow(datetime.fromtimestamp(unix_s())):
            return f"resting until {self._hours.begin:%H:%M}: its hours are {self._hours}"
        return ""

    def run(self, first: Peer | None, another: Callable[[], Peer]) -> Path | None:
        """Runs `first`, and `another` after each rest. Returns the exported Shared Base. Raises as `Peer.run`."""
        self._peer, exported = first, None
        while not self._is_stopped:
            if self._peer is not None:
                pausing.say_rests(self._state, rests=False)
                if not self._ends_for_a_rest(self._peer) or self._is_stopped:
                    return self._peer.exported
                pausing.say_rests(self._state, rests=True)
                self._peer, exported = None, self._peer.exported
            elif reason := self.reason_to_rest():
                self._show(reason)
                pause_s(_LOOK_EVERY_S)
            else:
                self._show("starting")
                self._peer = another()
        return exported

    def _ends_for_a_rest(self, peer: Peer) -> bool:
        """Runs one peer to its end."""
        has_ended = threading.Event()

        def watch() -> None:
            while not self.reason_to_rest() or self._is_stopped:
                if has_ended.wait(_LOOK_EVERY_S):
                    return
            self._leaves_to_rest, is_paused = True, pausing.is_paused(self._state)
            peer.stop(FREE_WITHIN_S if is_paused else None)
            # The trainer is gone by then, while a voter's node may still hand over.
            if is_paused and not has_ended.wait(2 * FREE_WITHIN_S):
                pausing.say_rests(self._state, rests=True)

        threading.Thread(target=watch, daemon=True).start()
        try:
            peer.run()
        finally:
            has_ended.set()
        rests, self._leaves_to_rest = self._leaves_to_rest, False
        return rests
