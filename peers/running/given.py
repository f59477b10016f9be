"""Counts what this machine has given to a run, over all its starts."""

from pathlib import Path

import msgspec

from swarm import events
from swarm.state.disk import replace_file

_NAME = "given.json"


class Given(msgspec.Struct, frozen=True, kw_only=True):
    """Totals of this machine for one run."""

    rounds: int = 0
    """Rounds that counted an update of this machine."""
    tokens: int = 0
    """Tokens trained on for these rounds."""
    bytes: int = 0
    """Bytes sent to all receivers."""

    @property
    def sentence(self) -> str:
        rounds = "1 round" if self.rounds == 1 else f"{self.rounds:,} rounds"
        return f"{rounds} counted, {self.tokens:,} tokens, {self.bytes / 1e6:,.1f} MB sent"


class Tally:
    """Adds a peer's events to the totals in its state folder."""

    def __init__(self, state: Path) -> None:
        self._path = state / _NAME
        self.given = _read(self._path)
        self._me = ""
        self._made = 0
        """Tokens of updates that no round has counted yet."""
        self._sent_bytes = 0
        """Bytes sent since this start, by the node's last report."""

    def see(self, event: events.AnyEvent) -> None:
        """Takes an event."""
        match event:
            case events.NodeStarted():
                self._me, self._sent_bytes = event.peer, 0
            case events.UpdateReady():
                self._made += event.tokens
            case events.UpdateLate(kept=False):
                self._made = 0
            case events.BytesOut():
                total = sum(event.by_kind.values())
                self._add(bytes=total - self._sent_bytes)
                self._sent_bytes = total
            case events.RoundCommitted() if self._me in event.contributors:
                self._add(rounds=1, tokens=self._made)
                self._made = 0
            case _:
                pass

    def _add(self, *, rounds: int = 0, tokens: int = 0, bytes: int = 0) -> None:
        now = self.given
        self.given = Given(rounds=now.rounds + rounds, tokens=now.tokens + tokens, bytes=now.bytes + bytes)
        replace_file(self._path, [msgspec.json.encode(self.given)])


def _read(path: Path) -> Given:
    """The totals in a file; zeros if it is missing or damaged. The ledger has the exact number of bytes."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Given)
    except (OSError, msgspec.DecodeError):
        return Given()
