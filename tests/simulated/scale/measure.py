"""Measures, for each round of a large swarm, how many peers could have been counted and how many were.

A round's *closing* is the instant when its leader closes the roster that is later committed. Its *commit* is when the
first peer holds its record. Only peers that stay alive from the closing to the commit are considered, since a
death between the two is nobody's failure. Such a peer is:

present      if it had committed the previous round at the closing
catching up  if it had not, like a new machine or one that has just come back
counted      if it is present, and its update is in every chunk of the round
"""

import asyncio
from collections import Counter
from dataclasses import dataclass, field

from swarm import events
from swarm.identity.peer_id import PeerId
from tests.simulated.scale.swarm import LargeSimulation, WatchedPeer
from tests.simulated.swarm_helpers import contributors_by_chunk


@dataclass(frozen=True)
class Closing:
    """The live peers at a closing. Both dicts map a peer's number to how often it had been killed by then."""

    form_s: float
    up_to_date: dict[int, int]
    catching_up: dict[int, int]


@dataclass(frozen=True)
class RoundFigures:
    """The figures of one committed round. Times are in virtual seconds, and totals run from the previous commit."""

    number: int
    attempt: int
    present: int
    in_roster: int
    """The present peers that are in the committed roster."""
    counted: int
    catching_up: int
    form_s: float
    """The time that the leader took to form the roster."""
    round_s: float
    messages: int
    sent_bytes: int
    max_sent_bytes: int
    """The bytes of the peer that sent the most, which is the leader."""

    @property
    def share(self) -> float:
        """The counted share of the present peers, by which a round is judged."""
        return self.counted / self.present

    @property
    def share_of_live(self) -> float:
        return self.counted / (self.present + self.catching_up)


@dataclass
class RoundMeter:
    """Watches every event and frame of a swarm, and adds to `rounds` at each commit."""

    rounds: list[RoundFigures] = field(default_factory=list[RoundFigures])
    event_counts: Counter[str] = field(default_factory=Counter[str])
    digests: dict[int, set[str]] = field(default_factory=dict[int, set[str]])
    """The state digests that peers have committed, by round. A round with several is a fork."""
    swarm: LargeSimulation | None = None
    _closings: dict[tuple[int, int], Closing] = field(default_factory=dict[tuple[int, int], Closing])
    """By round and attempt."""
    _sent_bytes: Counter[PeerId] = field(default_factory=Counter[PeerId])
    _messages: int = 0
    _last_commit_s: float = 0.0

    @property
    def forks(self) -> int:
        """The number of rounds with more than one state."""
        return sum(len(digests) > 1 for digests in self.digests.values())

    def attach(self, swarm: LargeSimulation) -> None:
        self.swarm = swarm
        swarm.network.on_frame = self._on_frame

    def _on_frame(self, source: PeerId, target: PeerId, frame: bytes) -> None:
        self._messages += 1
        self._sent_bytes[source] += len(frame)

    def on_event(self, peer: WatchedPeer, event: events.AnyEvent) -> None:
        self.event_counts[type(event).__name__] += 1
        if isinstance(event, events.RosterReady) and event.leader == peer.id:
            self._closings[event.round, event.attempt] = self._describe_closing(event)
        elif isinstance(event, events.RoundCommitted):
            self.digests.setdefault(event.round, set()).add(event.state_digest)
            if len(self.rounds) < event.round:
                self._add_round(peer, event.round)

    def _describe_closing(self, event: events.RosterReady) -> Closing:
        assert self.swarm is not None
        closing = Closing(event.form_s, up_to_date={}, catching_up={})
        for number, peer in self.swarm.peers.items():
            if not self.swarm.is_alive(number):
                continue
            kills = self.swarm.network.kill_count(peer.id)
            ctx = None if peer.engine is None else peer.engine.ctx
            if ctx is not None and ctx.round == event.round:
                closing.up_to_date[number] = kills
            else:
                closing.catching_up[number] = kills
        return closing

    def _add_round(self, peer: WatchedPeer, round_number: int) -> None:
        """Record a round that `peer` is the first to commit, and begin the totals of the next."""
        assert self.swarm is not None
        decided = self.swarm.decided(peer.number, round_number)
        closing = self._closings[round_number, decided.roster.ballot.attempt]
        present = self._survivors(closing.up_to_date)
        in_roster = present & set(decided.roster.peers)
        now_s = asyncio.get_running_loop().time()
        self.rounds.append(
            RoundFigures(
                number=round_number,
                attempt=decided.roster.ballot.attempt,
                present=len(present),
                in_roster=len(in_roster),
                counted=len(in_roster.intersection(*contributors_by_chunk(decided))),
                catching_up=len(self._survivors(closing.catching_up)),
                form_s=closing.form_s,
                round_s=now_s - self._last_commit_s,
                messages=self._messages,
                sent_bytes=self._sent_bytes.total(),
                max_sent_bytes=max(self._sent_bytes.values(), default=0),
            )
        )

        self._last_commit_s = now_s
        self._messages = 0
        self._sent_bytes.clear()
        self._closings.clear()

    def _survivors(self, earlier_kills: dict[int, int]) -> set[PeerId]:
        """Return those of the given peers that have not been killed since."""
        assert self.swarm is not None
        survivors = set[PeerId]()
        for number, kills in earlier_kills.items():
            peer = self.swarm.peers.get(number)
            if peer is not None and self.swarm.is_alive(number) and self.swarm.network.kill_count(peer.id) == kills:
                survivors.add(peer.id)
        return survivors


def total_share(rounds: list[RoundFigures]) -> float:
    """Return the counted share of the present peers, over all rounds together."""
    return sum(figures.counted for figures in rounds) / sum(figures.present for figures in rounds)
