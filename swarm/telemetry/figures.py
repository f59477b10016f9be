"""Computes the only figures that a metrics service outside the run gets of a committed round.

The figures come from the peer's own events. They do not say what the data is, where files lie, or which other peers
take part. The gate decides whether they hold the loss (`Gate.may_export_loss`). This file sends nothing.
"""

from dataclasses import dataclass
from math import isfinite

import msgspec

from swarm import events


class Figures(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One committed round of one peer. Unknown values are left out."""

    round: int
    at: float
    """Unix seconds of the commit on this machine."""
    seconds: float
    """From this peer's update to its new base."""
    peers: int
    counted: int
    loss: float | None = None
    held_out_loss: float | None = None
    """The newest loss on text that this peer never trains on, of the base that `held_out_round` made."""
    held_out_round: int | None = None
    tokens: int = 0
    tokens_per_s: float = 0.0
    sent_bytes: int = 0
    """Bytes since the node started; likewise the next two."""
    inside_bytes: int = 0
    across_bytes: int = 0
    epsilon: float | None = None
    """The privacy budget spent so far, if the peer trains with differential privacy."""


@dataclass
class FiguresCollector:
    """Collects the next round's figures. Give `see` every event."""

    update: events.UpdateReady | None = None
    held_out: events.HeldOutLoss | None = None
    tokens_per_s: float = 0.0
    sent: events.BytesOut | None = None
    epsilon: float | None = None

    def see(self, at: float, event: events.AnyEvent, *, with_loss: bool) -> Figures | None:
        """Takes one event. Returns a round's figures if the event is its commit. `at` is in Unix seconds."""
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
                sent = self.sent
                update = self.update if self.update is not None and self.update.round == event.round else None
                return Figures(
                    round=event.round,
                    at=at,
                    seconds=event.seconds,
                    peers=len(event.peers),
                    counted=len(event.trained),
                    loss=update.loss if with_loss and update is not None and isfinite(update.loss) else None,
                    held_out_loss=self.held_out.loss if with_loss and self.held_out is not None else None,
                    held_out_round=self.held_out.round if with_loss and self.held_out is not None else None,
                    tokens=0 if update is None else update.tokens,
                    tokens_per_s=self.tokens_per_s,
                    sent_bytes=0 if sent is None else sum(sent.by_kind.values()),
                    inside_bytes=0 if sent is None else sent.inside_bytes,
                    across_bytes=0 if sent is None else sent.across_bytes,
                    epsilon=self.epsilon,
                )
            case _:
                pass
        return None
