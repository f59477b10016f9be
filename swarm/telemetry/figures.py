"""Computes the figures of a committed round for a metrics service outside the run, which gets nothing else.

The figures come from the peer's own events. They do not reveal what the data is, where files are stored, or which other
peers take part. The gate decides whether they include the loss (`Gate.may_export_loss`). This module sends nothing.
"""

from dataclasses import dataclass
from math import isfinite

import msgspec

from swarm import events


class Figures(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One peer's figures for one committed round. Unknown values are left out."""

    round: int
    at: float
    """The time of the commit on this machine, in Unix seconds."""
    seconds: float
    """The time from this peer's update to its new Shared Base."""
    peers: int
    counted: int
    """The number of peers whose updates counted."""
    loss: float | None = None
    held_out_loss: float | None = None
    """The newest loss on text that this peer never trains on, for the Shared Base of `held_out_round`."""
    held_out_round: int | None = None
    tokens: int = 0
    tokens_per_s: float = 0.0
    sent_bytes: int = 0
    """The bytes sent since the node started. The next two fields count those within and beyond its region."""
    inside_bytes: int = 0
    across_bytes: int = 0
    epsilon: float | None = None
    """The privacy budget spent so far, if the peer trains with differential privacy."""


@dataclass
class FiguresCollector:
    """The latest values for the next round's figures. Pass every event to `see`."""

    update: events.UpdateReady | None = None
    held_out: events.HeldOutLoss | None = None
    tokens_per_s: float = 0.0
    sent: events.BytesOut | None = None
    epsilon: float | None = None

    def see(self, at: float, event: events.AnyEvent, *, with_loss: bool) -> Figures | None:
        """Take note of an event at `at`, in Unix seconds. If it is a round's commit, return that round's figures."""
        match event:
            case events.TrainingProgress():
                self.tokens_per_s = event.tokens_per_s
            case events.UpdateReady():
                self.update = event
            case events.HeldOutLoss():
                self.held_out = event
            case events.PrivacySpent():
                self.epsilon = event.epsilon
            case events.BytesOut():
                self.sent = event
            case events.RoundCommitted():
                return self._figures_of(event, at, with_loss=with_loss)
            case _:
                pass
        return None

    def _figures_of(self, commit: events.RoundCommitted, at: float, *, with_loss: bool) -> Figures:
        tokens = 0
        loss = None
        if self.update is not None and self.update.round == commit.round:
            tokens = self.update.tokens
            if with_loss and isfinite(self.update.loss):
                loss = self.update.loss

        held_out = self.held_out if with_loss else None
        sent = self.sent
        return Figures(
            round=commit.round,
            at=at,
            seconds=commit.seconds,
            peers=len(commit.peers),
            counted=len(commit.trained),
            loss=loss,
            held_out_loss=None if held_out is None else held_out.loss,
            held_out_round=None if held_out is None else held_out.round,
            tokens=tokens,
            tokens_per_s=self.tokens_per_s,
            sent_bytes=0 if sent is None else sum(sent.by_kind.values()),
            inside_bytes=0 if sent is None else sent.inside_bytes,
            across_bytes=0 if sent is None else sent.across_bytes,
            epsilon=self.epsilon,
        )
