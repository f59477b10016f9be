"""Decides whether a run *rests*: it has trained on its planned tokens, so built-in trainers make no more steps.

Every peer counts the same records, so all of them begin to rest after the same round, without any message. They stay
online and still vote, as in a run without trainers. An amendment or a rollback can therefore wake the run.

A user's own loop, a cluster's job and a trainer with `--max-rounds` continue, because a program waits for their end.
Resting peers take part in those rounds like auxiliary ones. If no rounds can come, a peer with `--max-rounds` stops.
"""

import asyncio

from swarm import events
from swarm.clock import monotonic_s
from swarm.round.context import Context
from swarm.round.timing import handover
from swarm.round.timing.shortages import lacks_trainers
from swarm.storage.store import DiskStore
from swarm.storage.tokens import TOKENS_NAME, TokensOnRecord
from swarm.telemetry.warnings import HOW_TO_END_REST, RUN_RESTS, TRAINS_PAST_PLAN

TRAINER_WAIT_S = 60.0
"""How long a peer with `--max-rounds` waits in a resting run for trainers, which a script may have started with it."""
COST_OF_WAITING = (
    "waiting online takes about 10 GB a month beyond the quoted traffic. `tapestry pause` takes this peer offline"
)
"""`make lab NAME=quote` measures that rate."""
_CHECK_EVERY_S = 5.0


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
            if ctx.run.secure is not None:
                ctx.peer.warn(f"the run's secure sums wait unless three members continue. {HOW_TO_END_REST}")
        self._is_run_resting = is_resting
        if not may_rest or is_resting == ctx.peer.is_resting:
            return

        ctx.peer.set_resting(is_resting=is_resting)
        if is_resting:
            ctx.sink(events.RestBegan(round=head.round, tokens=tokens))
            ctx.peer.warn(f"{RUN_RESTS}. {HOW_TO_END_REST}")
            if not ctx.peer.is_auxiliary:
                ctx.peer.warn(COST_OF_WAITING)
        else:
            ctx.sink(events.RestEnded(round=head.round))

    async def until_last_round_is_unreachable(self) -> None:
        """Wait until the rest keeps this peer from reaching its `--max-rounds`, and then hand over its vote.

        Rounds must keep running meanwhile. Without that option, or in a run that never rests, this waits for ever.
        """
        ctx = self._ctx
        if ctx.last_round is None or not ctx.run.charter.run.rests_after_plan:
            await asyncio.Event().wait()

        last_expected_s = monotonic_s()
        while monotonic_s() - last_expected_s < TRAINER_WAIT_S:
            await asyncio.sleep(_CHECK_EVERY_S)
            if self._expects_rounds():
                last_expected_s = monotonic_s()

        reason = f"this peer stops before round {ctx.last_round}: {RUN_RESTS}. {HOW_TO_END_REST}"
        await handover.hand_over(ctx)
        ctx.stop_after(ctx.head.round)
        ctx.sink(events.RunEnded(round=ctx.head.round, is_final=False, reason=reason))

    def _expects_rounds(self) -> bool:
        """Return whether the run is awake, or has enough trainers that continue, or a peer that may become one."""
        ctx = self._ctx
        phases = {announcement.phase for announcement in ctx.peer.announced().values()}
        if not self._is_run_resting or "joining" in phases:
            return True
        has_trainer = ctx.peer.makes_steps or ctx.attendance.have_trainer()
        return has_trainer and not lacks_trainers(ctx)
