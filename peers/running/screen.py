"""The calm screen of a joined machine: its current work, and its totals so far.

A terminal shows three lines that stay in place. Other outputs get a line for each step on the way in, each round, each
round's first failure and each change in the number of peers. Once a minute they also get the work and the totals.
Warnings that a volunteer can act on appear everywhere.
"""

from math import isfinite

from rich.console import Console, Group
from rich.text import Text

from peers.running.given import Tally
from peers.running.live import sentences
from peers.running.taking_part import Summary
from peers.terminal.in_place import InPlace
from swarm import events

_HOW = "Ctrl+C stops, and the same line goes on; `tapestry pause` frees this machine for a while"
_STATUS_EVERY_S = 60.0
_SERIOUS = ("yellow", "red")
_USUAL = (events.NodeStarted, events.Reachable, events.PeerLost, events.FrameRefused, events.UpdateLate)
"""Events whose warnings are for the operators of the swarm, not for volunteers."""


class Screen(InPlace):
    """Use as a context manager around the whole work of a joined machine."""

    def __init__(self, console: Console, tally: Tally, summary: Summary) -> None:
        self._tally = tally
        self._summary = summary
        self._doing = "starting"
        self._loss = events.UNKNOWN_LOSS
        self._peers = 0
        self._failed_round = -1
        self._status_at = 0.0
        super().__init__(console, self._lines())

    def do(self, text: str, *, says_so: bool = True) -> None:
        """Shows the machine's current work. `says_so`: also print a line if the output is no terminal."""
        if text != self._doing and says_so and not self._console.is_terminal:
            self._say(text)
        self._doing = text
        self._draw(self._lines())

    def see(self, stamped: events.Stamped) -> None:
        """Takes an event of the peer."""
        event = stamped.event
        self._summary.see(event)
        self._tally.see(event)
        if not isinstance(event, _USUAL):
            for text, style in sentences(event):
                if any(word in style for word in _SERIOUS):
                    self._say(text, style)
        doing = _doing(event)
        if doing is not None:
            self.do(doing, says_so=isinstance(event, _MILESTONES))
        if not self._console.is_terminal:
            for text in self._news(event):
                self._say(text)
            self._say_status(stamped.at)

    def _news(self, event: events.AnyEvent) -> list[str]:
        """Lines about an event that a terminal shows in place."""
        match event:
            case events.UpdateReady():
                self._loss = event.loss
            case events.RoundCommitted():
                loss = f", loss {self._loss:.3f}" if isfinite(self._loss) else ""
                return [text + loss for text, _ in sentences(event)]
            case events.RoundAborted() if event.round != self._failed_round:
                self._failed_round = event.round
                return [f"{text}; trying again" for text, _ in sentences(event)]
            case events.BytesOut() if event.peers != self._peers:
                before, self._peers = self._peers, event.peers
                return [f"peers in the run: {event.peers}, before {before}"] if before else []
            case _:
                pass
        return []

    def _say_status(self, at: float) -> None:
        """Prints the work and the totals if a minute has passed. A clock that was set back counts as a minute."""
        if not self._status_at:
            self._status_at = at
        if not 0 <= at - self._status_at < _STATUS_EVERY_S:
            self._status_at = at
            self._say(f"{self._doing}; given so far: {self._tally.given.sentence}")

    def _lines(self) -> Group:
        return Group(
            Text(self._doing, style="bold", overflow="ellipsis", no_wrap=True),
            Text(f"given so far: {self._tally.given.sentence}"),
            Text(_HOW, style="dim"),
        )


_MILESTONES = (events.CharterReady, events.StateReady, events.TrainerReady, events.IslandBegan, events.QuorumMissing)


def _doing(event: events.AnyEvent) -> str | None:
    """The peer's work after an event; None if the event does not change it."""
    match event:
        case events.CharterReady():
            return "looking for the Shared Base"
        case events.StateProgress():
            done = event.pieces / max(1, event.pieces_total)
            return f"fetching the Shared Base: {done:.0%} of {event.bytes_total / 1e6:,.0f} MB"
        case events.StateReady():
            return f"has the Shared Base of round {event.round}; the trainer starts"
        case events.TrainerReady():
            return "training"
        case events.TrainingProgress():
            return f"round {event.round}: training, {event.tokens:,} tokens so far"
        case events.UpdateReady():
            return f"round {event.round}: trained, waiting for the others"
        case events.RosterReady():
            return f"round {event.round}: averaging with {len(event.peers) - 1} others"
        case events.RoundCommitted():
            return f"round {event.round + 1}: training"
        case events.QuorumMissing() | events.IslandBegan():
            return f"round {event.round}: waiting until enough of the others are back"
        case _:
            return None
