"""Decides whether a run *rests*: it has trained on its planned tokens, so its trainers make no more steps.

Every peer counts the same records, so all of them begin to rest after the same round, without any message. They stay
online and still vote, as in a run without trainers. An amendment or a rollback can therefore wake the run.
"""

import asyncio

from swarm import events
from swarm.round.context import Context
from swarm.storage.store import DiskStore
from swarm.storage.tokens import TOKENS_NAME, TokensOnRecord
from swarm.telemetry.warnings import HOW_TO_END_REST, RUN_RESTS


class RestWatch:
    """Keeps `LocalPeer.is_resting` up to date, and reports its changes."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        store = ctx.replica.store
        cache = store.folder / TOKENS_NAME if isinstance(store, DiskStore) else None
        self._tokens = TokensOnRecord(ctx.run.genesis.charter, store.load_record, cache)

    async def update(self) -> None:
        """Decide for the open round. Call this whenever the head has moved."""
        ctx = self._ctx
        head = ctx.head
        if not head.rules.charter.run.rests_after_plan:
            return

        # Count in a thread, because a newcomer's first count reads all records.
        tokens = await asyncio.to_thread(self._tokens.at, head.round, head.record_digest)
        is_resting = head.rules.rests_at(tokens)
        if is_resting == ctx.peer.is_resting:
            return

        ctx.peer.set_resting(is_resting=is_resting)
        if is_resting:
            ctx.sink(events.RestBegan(round=head.round, tokens=tokens))
            ctx.peer.warn(f"{RUN_RESTS}. {HOW_TO_END_REST}")
        else:
            ctx.sink(events.RestEnded(round=head.round))
