"""Keeps the end of a chain in memory for `watch`, and reports each record that the chain client adds or takes back.

A watch may last for months, so only the last rounds stay. A fork further back cannot be compared.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable

from swarm.chain.held_out import Curve
from swarm.chain.position import ChainPosition
from swarm.chain.quality import tally_of
from swarm.chain.records import Decided, Record
from swarm.chain.run import Run
from swarm.net import wire
from swarm.storage.memory_store import MemoryStore
from swarm.storage.stored_chain import StoredChain
from swarm.sync.records import RecordSource
from swarm.telemetry import seen

KEPT_ROUNDS = 256
"""Rounds whose records are kept, to compare another chain with."""


class ObservedChain(StoredChain):
    """The chain that one observer follows, with a `ChainClient`."""

    def __init__(self, run: Run, take: Callable[[seen.Seen], None]) -> None:
        """`take` gets the values for the projection."""
        super().__init__(run, MemoryStore(), ChainPosition.genesis(run))
        self._take = take
        self._points = {0: (self.position, Curve())}
        self._number = 0
        """The chain's number; it grows with every switch to another chain."""

    @property
    def curve(self) -> Curve:
        """The held-out losses up to `mark`."""
        return self._points[self.position.round][1]

    def saved_at(self, round_number: int) -> ChainPosition | None:
        is_kept = round_number <= self.position.round and round_number in self._points
        return self._points[round_number][0] if is_kept else None

    def source(self, ask: Callable[[int], Awaitable[list[bytes]]]) -> RecordSource:
        """The records of a peer that gives a few at a time. A search for a fork reads on to this chain's end."""

        async def records(first: int) -> AsyncGenerator[bytes]:
            end = self.position.round
            while found := await ask(first):
                for record in found:
                    yield record
                if (first := first + len(found)) > end:
                    return

        return records

    async def add(self, decided: Decided) -> None:
        curve = self.curve.after(decided.roster)
        await super().add(decided)
        self._points[self.position.round] = self.position, curve
        self._points.pop(self.position.round - KEPT_ROUNDS - 1, None)
        self.store.set_aside_record(self.position.round - KEPT_ROUNDS)
        self._take(record_to_seen(self.run, decided, self._number))

    def cut(self, mark: ChainPosition) -> None:
        if mark.round < self.position.round:
            self._number += 1
            self._take(seen.Parted(chain=self._number, round=mark.round))
        super().cut(mark)


def record_to_seen(run: Run, decided: Decided, chain: int = 0) -> seen.Decided:
    """A verified record as a value for the projection."""
    value, roster = decided.value, decided.roster
    record = wire.decode(decided.record, Record)
    quality = None
    if value.is_rejected:
        then = run.under(decided.rules or run.genesis.rules)
        quality = tally_of(then, roster, value.quality, base=value.base_digest, candidate=value.candidate)
    return seen.Decided(
        round=value.round,
        chain=chain,
        attempt=roster.ballot.attempt,
        leader=roster.ballot.leader,
        participants=tuple(
            seen.Participant(
                peer=participant.peer,
                region=participant.region,
                member=participant.member,
                tokens=participant.tokens,
                weight=weight,
                counted=number in decided.trained,
            )
            for number, (participant, weight) in enumerate(zip(roster.participants, roster.weights, strict=True))
        ),
        votes=tuple(sorted({sealed.author for sealed in record.votes})),
        voters=0 if decided.voters is None else len(decided.voters.voters),
        is_empty=value.is_empty,
        state_digest=value.state_digest.hex(),
        accepting=None if quality is None else float(quality.accepting),
        rejecting=None if quality is None else float(quality.rejecting),
    )
