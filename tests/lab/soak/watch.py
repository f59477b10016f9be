"""Reads everything that the peers of a soak have reported so far, from their event files as they grow.

Raises if two peers, or two lives of one, have different states of one round. Keeps the figures for goodput and growth,
but does not know which peers are alive.
"""

import re
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from swarm import events
from swarm.events.tail import Tail
from swarm.identity.peer_id import PeerId


class DivergedError(AssertionError):
    """Two committed states of one round."""


@dataclass(frozen=True)
class Commit:
    """The first report of a round's commit."""

    at: float
    """Unix seconds."""
    peers: tuple[PeerId, ...]
    contributors: tuple[PeerId, ...]
    seconds: float


class Watch:
    """Event files under `folder`, one folder per peer name."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._tails: dict[str, Tail] = {}
        self._digests: dict[int, tuple[str, str]] = {}
        """By round: the state digest, and the peer that reported it first."""
        self.commits: dict[int, Commit] = {}
        self.tokens: dict[tuple[str, int], int] = {}
        """Tokens of a peer's update, by its name and round."""
        self.ready: set[str] = set()
        """Peers that hold a verified state in their present life."""
        self.last: dict[str, int] = {}
        """The last round that each peer has committed itself, in any life."""
        self.aborts: Counter[str] = Counter()
        """Failed attempts, by reason with its numbers and names left out."""
        self.refusals: Counter[str] = Counter()
        self.records: dict[str, list[tuple[float, int]]] = {}
        """By peer: the number of its directory records over time."""

    @property
    def front(self) -> int:
        return max(self.commits, default=0)

    def look(self) -> None:
        """Reads new events. Raises DivergedError."""
        for path in sorted(self._folder.glob("*/events.jsonl")):
            name = path.parent.name
            for stamped in self._new(path, name):
                self.take(name, stamped)

    def take(self, name: str, stamped: events.Stamped) -> None:
        """One event of a peer. Raises DivergedError."""
        event = stamped.event
        match event:
            case events.NodeStarted():
                self.ready.discard(name)
            case events.StateReady():
                self.ready.add(name)
                if event.round > 0:
                    self._check_digest(event.round, event.digest, name)
            case events.RoundCommitted():
                self._check_digest(event.round, event.state_digest, name)
                self.last[name] = event.round
                new = Commit(stamped.at, _ids(event.peers), _ids(event.contributors), event.seconds)
                known = self.commits.setdefault(event.round, new)
                if known.contributors != new.contributors:
                    raise DivergedError(f"round {event.round}: {name} and the first report differ on who contributed")
            case events.UpdateReady():
                self.tokens[name, event.round] = event.tokens
            case events.RoundAborted():
                self.aborts[_shape(event.reason)] += 1
            case events.FrameRefused():
                self.refusals[_shape(event.reason)] += 1
            case events.DirectoryKept():
                self.records.setdefault(name, []).append((stamped.at, event.records))
            case _:
                pass

    def _check_digest(self, number: int, digest: str, name: str) -> None:
        known, who = self._digests.setdefault(number, (digest, name))
        if known != digest:
            raise DivergedError(f"round {number}: {who} has state {known[:16]}, {name} has {digest[:16]}")

    def _new(self, path: Path, name: str) -> list[events.Stamped]:
        lines = self._tails.setdefault(name, Tail(path)).lines()
        # A peer killed while it wrote leaves half a line, and its next life appends to it.
        decoded = [_decode(line) for line in lines]
        return [stamped for stamped in decoded if stamped is not None]


def _decode(line: bytes) -> events.Stamped | None:
    try:
        return events.decode_line(line)
    except ValueError:
        return None


def _ids(texts: tuple[str, ...]) -> tuple[PeerId, ...]:
    return tuple(PeerId(text) for text in texts)


def _shape(reason: str) -> str:
    return re.sub(r"\d+", "#", re.sub(r"12D3KooW\w+", "PEER", reason))
