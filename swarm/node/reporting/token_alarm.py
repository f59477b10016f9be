"""Tells a run's members when its rounds keep claiming more tokens than the learning rate's schedule counts.

Either the swarm is far faster than planned, so that the decay would come late, or somebody makes false claims. Only the
members can tell which, and only they can raise the plan (`swarm.chain.token_limit`).
"""

from collections import deque

from swarm import events
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.chain.token_limit import max_round_tokens
from swarm.charter.rules import OPEN_MEMBER
from swarm.identity.peer_id import PeerId
from swarm.storage.tokens import limit_claims

# One large round is no reason for an alarm, because the first round after a pause holds all the steps made during it.
_RECENT_ROUNDS = 16
_MIN_LIMITED_ROUNDS = 4
_REPEAT_AFTER_ROUNDS = 256


class TokenAlarm:
    """Watches the committed rounds on behalf of the peer `me`."""

    def __init__(self, me: PeerId, sink: events.Sink) -> None:
        self._me = me
        self._sink = sink
        self._last_round = 0
        self._limit: int | None = None
        self._were_limited = deque[bool](maxlen=_RECENT_ROUNDS)
        """For each recent round with updates under `_limit`, whether its claims exceeded that."""
        self._quiet_until_round = 0

    def observe(self, run: Run, last: Decided) -> None:
        """Take note of the newest record, which was made under the rules of `run`."""
        roster = last.roster
        is_new = roster.round != self._last_round
        self._last_round = roster.round
        if not is_new or last.value.keeps_base:
            return

        limit = max_round_tokens(run.charter)
        if limit != self._limit:  # the members have changed the plan
            self._limit = limit
            self._were_limited.clear()
            self._quiet_until_round = 0
        is_admitted = self._me in roster.index and roster.participants[roster.index[self._me]].member != OPEN_MEMBER
        if limit is None or not run.charter.lr_decay.tokens or not is_admitted:
            return

        claimed = sum(limit_claims(run.genesis.charter, roster.claimed_tokens(), roster.parties_of(roster.trainers)))
        self._were_limited.append(claimed > limit)
        is_persistent = claimed > limit and sum(self._were_limited) >= _MIN_LIMITED_ROUNDS
        if is_persistent and roster.round >= self._quiet_until_round:
            self._quiet_until_round = roster.round + _REPEAT_AFTER_ROUNDS
            self._sink(events.TokensLimited(round=roster.round, claimed_tokens=claimed, counted_tokens=limit))
