"""Sends the gateway's messages to its node, within the node's limits.

The gateway takes the place of a peer's trainer (`rounds.py`). The node ends a trainer that sends too much
(`swarm.node.training.control`), and a cluster's job can cause any number of warnings. So texts for the user are
shortened, and texts and progress reports are rate-limited.
"""

import math
from contextlib import suppress

import numpy as np

from swarm.clock import process_s
from swarm.errors import NetworkError
from swarm.node.training import messages
from swarm.node.training.link import TrainerEnd
from swarm.text.escaping import printable

_REPORT_EVERY_S = 1.0
_MAX_PIECES = 16
"""A held-out loss is also reported for up to this many pieces of the text."""
_MAX_TEXT_BYTES = 600
_MAX_TEXT_BURST = 16
_TEXT_EVERY_S = 4.0


class Reporter:
    """The sending side of the gateway's link to its node."""

    def __init__(self, end: TrainerEnd) -> None:
        self._end = end
        self._last_report_s = 0.0
        self._texts_paid_until_s = 0.0
        """A leaky bucket: each text moves this time on by `_TEXT_EVERY_S`, up to a burst ahead of now."""

    def send(self, message: messages.FromTrainer) -> None:
        """Send a message without any limit."""
        with suppress(NetworkError):  # the node may have sent `Stop` before its end; otherwise the next read raises
            self._end.send(message)

    def show_activity(self, text: str) -> None:
        """Show the user what the gateway is doing."""
        self._send_text(messages.Busy(_shorten(text)))

    def warn(self, text: str) -> None:
        """Show the user a warning."""
        self._send_text(messages.Warned(_shorten(text)))

    def warn_of_standstill(self, text: str) -> None:
        """Show the user a warning about something that keeps the peer from training."""
        self._send_text(messages.Warned(_shorten(text), holds_up=True))

    def begin_load(self, job_name: str) -> None:
        """Show that a job begins to load the Shared Base."""
        self.show_activity(f"job {job_name} loads the Shared Base")
        self._last_report_s = process_s()

    def report_load(self, loaded_share: float) -> None:
        """Show how far the load is. This takes only half of the allowance for texts."""
        if self.claim_report(2 * _TEXT_EVERY_S):
            self._send_text(messages.Busy(f"the job loads the Shared Base: {loaded_share:.0%}"))

    def claim_report(self, every_s: float = _REPORT_EVERY_S) -> bool:
        """Return whether a report of progress is due, and if so, note that one is sent now."""
        is_due = process_s() - self._last_report_s >= every_s
        if is_due:
            self._last_report_s = process_s()
        return is_due

    def _send_text(self, message: messages.Busy | messages.Warned) -> None:
        """Send a text for the user, or drop it if a burst of texts has used up the allowance."""
        if self._texts_paid_until_s < process_s() + _MAX_TEXT_BURST * _TEXT_EVERY_S:
            self._texts_paid_until_s = max(self._texts_paid_until_s, process_s()) + _TEXT_EVERY_S
            self.send(message)


def _shorten(text: str) -> str:
    """Return a text, which may quote a job, with printable characters only and within `_MAX_TEXT_BYTES`."""
    encoded = printable(text[:_MAX_TEXT_BYTES]).encode(errors="replace")
    return encoded[:_MAX_TEXT_BYTES].decode(errors="ignore")


def summarise_losses(number: int, losses: list[float]) -> messages.Scored:
    """Return the answer to the node's `Score` of this number: the mean loss, and the means of a few pieces."""
    if not losses:
        return messages.Scored(number, None, has_diverged=False)
    mean = sum(losses) / len(losses)
    if not math.isfinite(mean):
        return messages.Scored(number, None, has_diverged=True)

    pieces = np.array_split(losses, min(len(losses), _MAX_PIECES))
    return messages.Scored(number, mean, pieces=tuple(float(piece.mean()) for piece in pieces))
