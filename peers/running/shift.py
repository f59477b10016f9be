"""Runs a joined peer whenever this machine is free. The peer stops during a pause and outside its hours."""

import threading
from dataclasses import replace
from datetime import datetime
from pathlib import Path

import msgspec

from peers.running import control
from peers.running.control import Hours
from peers.running.screen import Screen
from peers.running.supervisor import Peer
from peers.running.taking_part import Prepared
from swarm.clock import process_s, unix_s
from swarm.node.scouting import Scout

FREE_WITHIN_S = 3.0
"""A paused trainer has so long to end its step. Then it is killed, which frees the accelerator's memory."""
_LOOK_EVERY_S = 0.25


class Shift:
    """`run` blocks until the last round or until `stop`. A signal handler may call `stop`."""

    def __init__(
        self,
        prepared: Prepared,
        state: Path,
        hours: Hours | None,
        screen: Screen,
        scout: Scout | None = None,
        first: Peer | None = None,
    ) -> None:
        """`scout` becomes the first peer's node, unless the start must wait. `first` is that peer, if it has begun."""
        self._scout, self._first = scout, first
        self._prepared = prepared
        self._state = state
        self._hours = hours
        self._screen = screen
        self._peer: Peer | None = None
        self._is_stopped = threading.Event()

    def stop(self) -> None:
        self._is_stopped.set()
        if self._peer is not None:
            self._peer.stop()

    def run(self) -> Path | None:
        """Runs peers until the run or the user ends it. Returns the folder of the exported Shared Base, if any.

        Raises as `Peer.run` does.
        """
        while not self._is_stopped.is_set():
            rest = self._rest()
            if rest:
                self._dismiss_scout()
                self._screen.do(rest)
                self._is_stopped.wait(_LOOK_EVERY_S)
                continue
            control.say_rests(self._state, rests=False)
            exported, is_over = self._work()
            control.say_rests(self._state, rests=True)
            if is_over:
                return exported
        return None

    def _work(self) -> tuple[Path | None, bool]:
        """Runs one peer to its end. Returns the exported folder, and False if the peer has stopped only for a rest."""
        scout, self._scout = self._scout, None
        first, self._first = self._first, None
        peer = self._peer = first or self._prepared.peer(self._screen.see, scout)
        if self._is_stopped.is_set():  # `stop` was called before there was a peer
            return None, True
        has_ended, is_resting = threading.Event(), threading.Event()

        def watch() -> None:
            while not has_ended.wait(_LOOK_EVERY_S):
                if self._rest():
                    is_resting.set()
                    peer.stop(FREE_WITHIN_S if control.is_paused(self._state) else None)
                    return

        watching = threading.Thread(target=watch, daemon=True)
        watching.start()
        try:
            peer.run()
        finally:
            has_ended.set()
            watching.join()
            self._peer = None
        later = msgspec.structs.replace(self._prepared.settings, began_s=process_s())
        self._prepared = replace(self._prepared, settings=later)
        return peer.exported, self._is_stopped.is_set() or not is_resting.is_set()

    def _dismiss_scout(self) -> None:
        """Closes the scout and a trainer that has begun: both hold memory that a resting machine should free."""
        if self._first is not None:
            self._first.abandon()
            self._first = None
        if self._scout is not None:
            self._scout.close()
            self._scout = None

    def _rest(self) -> str:
        """The reason why this machine must rest now; empty if it may work."""
        if control.is_paused(self._state):
            return "paused: this machine is free; `tapestry resume` goes on"
        if self._hours is not None and not self._hours.allow(datetime.fromtimestamp(unix_s())):
            return f"resting until {self._hours.begin:%H:%M}"
        return ""
