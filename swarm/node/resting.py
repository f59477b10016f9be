"""Decides whether a run *rests*: it has trained on its planned tokens, so built-in trainers make no more steps.

Every peer counts the same records, so all of them begin to rest after the same round, without any message. They stay
online and still vote, as in a run without trainers. An amendment or a rollback can therefore wake the run.

A user's own loop, a cluster's job and a trainer with `--max-rounds` continue, because a program waits for their end.
Resting peers take part in those rounds like auxiliary ones.
"""

import asyncio

from swarm import events
from swarm.round.context import Context
from swarm.storage.store import DiskStore
from swarm.storage.tokens import TOKENS_NAME, TokensOnRecord
from swarm.telemetry.warnings import HOW_TO_END_REST, RUN_RESTS, TRAINS_PAST_PLAN


class RestWatch:
    """Keeps `LocalPeer.is_resting` up to date, and reports its changes."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        store = ctx.replica.store
        cache = store.folder / TOKENS_NAME if isinstance(store, DiskStore) else None
        self._tokens = TokensOnRecord(ctx.run.genesis.charter, store.load_record, cache)
        self._is_run_resting = False

    async def update(self, *, may_rest: bool) -> None:
        """Decide for the open round. Call this whenever the head has moved. Without `may_rest`, it only warns."""
        ctx = self._ctx
        head = ctx.head
        if not head.rules.charter.run.rests_after_plan:
            return

        # Count in a thread, because a newcomer's first count reads all records.
        tokens = await asyncio.to_thread(self._tokens.at, head.round, head.record_digest)
        if head.rules.last_round or head.rules.rests_at(tokens):
            ctx.due.cancel_extension()  # the number of remaining rounds no longer depends on their tokens

        is_resting = await asyncio.to_thread(self._tokens.is_run_resting, head.rules, head.round, tokens)
        if is_resting and not self._is_run_resting and not may_rest:
            ctx.peer.warn(TRAINS_PAST_PLAN)
        self._is_run_resting = is_resting
        if not may_rest or is_resting == ctx.peer.is_resting:
            return

        ctx.peer.set_resting(is_resting=is_resting)
        if is_resting:
            ctx.sink(events.RestBegan(round=head.round, tokens=tokens))
            ctx.peer.warn(f"{RUN_RESTS}. {HOW_TO_END_REST}")
        else:
            ctx.sink(events.RestEnded(round=head.round))
