"""Takes a shared PC offline during a long rest of its run, and finds out when that rest is over.

A run *rests* once it has trained on its planned tokens (`swarm.node.resting`). A peer that stays online holds the GPU
and keeps polling the others, so `Schedule` stops it. From then on, a short-lived process asks the run's servers every
few minutes whether the run still rests. That process has the node's sandbox, since the supervisor talks to no peer.
"""

import math
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from swarm import events
from swarm.clock import process_s
from swarm.errors import TapestryError
from swarm.node.lifecycle.config import ASK_ABOUT_REST_EVERY_S, ONLINE_REST_S, NodeConfig
from swarm.node.lifecycle.preflight_process import AskAboutRest, PreflightProcess
from swarm.telemetry.warnings import RUN_RESTS


def ask_whether_rest_is_over(node: NodeConfig, hidden: Sequence[Path]) -> bool:
    """Return whether a server says so. If none answers, the peer could not take part anyway."""
    with suppress(TapestryError, OSError), PreflightProcess(node, hidden, AskAboutRest()) as process:
        return process.found().is_rest_over
    return False


class OfflineRest:
    """A reason to idle that begins some time after the run has begun to rest, and lasts until `is_over` says so."""

    def __init__(self, is_over: Callable[[], bool] = lambda: False) -> None:
        self._is_over = is_over
        self._offline_from_s = math.inf
        self._next_question_s = math.inf
        """When the servers are asked next. It is infinite while a question is open."""

    @property
    def reason(self) -> str:
        """Why the peer should be offline, or "" if it should not."""
        if process_s() < self._offline_from_s:
            return ""
        return f"resting offline until the run continues or finishes: {RUN_RESTS}"

    def see(self, event: events.AnyEvent) -> None:
        """Follow the events of a running peer."""
        if isinstance(event, events.RestBegan) and event.has_server:
            self._offline_from_s = process_s() + ONLINE_REST_S
            self._next_question_s = self._offline_from_s + ASK_ABOUT_REST_EVERY_S
        elif isinstance(event, events.RestEnded | events.NodeStarted):
            self._offline_from_s = math.inf

    def ask_if_due(self) -> None:
        """Ask the servers in the background. No peer may run meanwhile, since only one process can have the ledger."""
        if self.reason and process_s() >= self._next_question_s:
            self._next_question_s = math.inf
            threading.Thread(target=self._ask, daemon=True).start()

    def _ask(self) -> None:
        if self._is_over():
            self._offline_from_s = math.inf
        else:
            self._next_question_s = process_s() + ASK_ABOUT_REST_EVERY_S
