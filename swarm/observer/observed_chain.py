"""Keeps the end of a run's chain in memory for a `Watcher`, and reports each record that is added or taken back.

The *chain* is the sequence of the rounds' commit records, and a *position* sums it up as of one round. A `Watcher`
feeds a status display, and may run for months, so only the last rounds are kept. If a peer shows another chain that
forks off before those, the two cannot be compared.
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
from swarm.storage.tokens import count_tokens, credited_claims
from swarm.sync.records import RecordSource
from swarm.telemetry import seen

KEPT_ROUNDS = 256
"""The number of rounds whose records are kept, for comparison with another chain."""


class ObservedChain(StoredChain):
    """The chain that one observer follows. A `ChainClient` fills it."""

    def __init__(self, run: Run, on_observation: Callable[[seen.Seen], None]) -> None:
        """Begin at the charter. `on_observation` receives each new record, and each switch to another chain."""
        super().__init__(run, MemoryStore(), ChainPosition.genesis(run))
        self._on_observation = on_observation
        self._points = {0: (self.position, Curve())}
        """For each recent round, the position after it and the held-out losses up to it."""
        self._chain_number = 0
        """The number of times that the observer has switched to another chain."""

    @property
    def curve(self) -> Curve:
        """The held-out losses up to the end of the chain."""
        _, curve = self._points[self.position.round]
        return curve

    def saved_at(self, round_number: int) -> ChainPosition | None:
        """Return the position after a round, if it is recent enough to be kept."""
        if round_number > self.position.round or round_number not in self._points:
            return None
        position, _ = self._points[round_number]
        return position

    def source(self, fetch: Callable[[int], Awaitable[list[bytes]]]) -> RecordSource:
        """Return a source of records that calls `fetch` for a few at a time.

        The source stops once it has passed the end of this chain. So it normally makes a single request, and only the
        search for a fork makes more.
        """

        async def records(first: int) -> AsyncGenerator[bytes]:
            own_end = self.position.round
            next_round = first
            while batch := await fetch(next_round):
                for record in batch:
                    yield record
                next_round += len(batch)
                if next_round > own_end:
                    return

        return records

    async def add(self, decided: Decided) -> None:
        """Append a verified record, report it, and forget the oldest one."""
        curve = self.curve.after(decided.roster)
        await super().add(decided)
        self._points[self.position.round] = (self.position, curve)
        self._points.pop(self.position.round - KEPT_ROUNDS - 1, None)
        self.store.set_aside_record(self.position.round - KEPT_ROUNDS)
        self._on_observation(record_to_seen(self.run, decided, self._chain_number))

    def cut(self, position: ChainPosition) -> None:
        """Take back the records after a position, and report that as a switch to another chain."""
        if position.round < self.position.round:
            self._chain_number += 1
            self._on_observation(seen.ChainSwitch(chain=self._chain_number, round=position.round))
        super().cut(position)


def record_to_seen(run: Run, decided: Decided, chain: int = 0) -> seen.RecordSeen:
    """Turn a verified record into an observation. `chain` is the number of the observer's current chain."""
    value = decided.value
    roster = decided.roster
    record = wire.decode(decided.record, Record)
    rules = decided.rules or run.genesis.rules
    quality = None
    if value.is_rejected:
        run_then = run.under(rules)
        quality = tally_of(run_then, roster, value.quality, base=value.base_digest, candidate=value.candidate)

    participants = tuple(
        seen.Participant(
            peer=participant.peer,
            region=participant.region,
            member=participant.member,
            tokens=participant.tokens,
            weight=weight,
            counted=index in decided.trained,
            tokens_per_s=participant.tokens_per_s,
        )
        for index, (participant, weight) in enumerate(zip(roster.participants, roster.weights, strict=True))
    )
    claims = credited_claims(decided)
    tokens = count_tokens(run.genesis.charter, list(claims.values()), rules.charter, roster.parties_of(claims))
    return seen.RecordSeen(
        round=value.round,
        chain=chain,
        attempt=roster.ballot.attempt,
        leader=roster.ballot.leader,
        participants=participants,
        votes=tuple(sorted({sealed.author for sealed in record.votes})),
        voters=0 if decided.voters is None else len(decided.voters.voters),
        is_empty=value.is_empty,
        counted_tokens=tokens,
        state_digest=value.state_digest.hex(),
        accepting=None if quality is None else float(quality.accepting),
        rejecting=None if quality is None else float(quality.rejecting),
    )
