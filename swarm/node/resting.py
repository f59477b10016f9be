"""Decides whether a run *rests*: it has trained on its planned tokens, so built-in trainers make no more steps.

Every peer counts the same records, so all of them begin to rest after the same round, without any message. They stay
online and still vote, as in a run without trainers. An amendment or a rollback can therefore wake the run.
If a server keeps the model, shared PCs go offline after a while, and only ask it (`peers.running.offline_rest`).

A user's own loop, a cluster's job and a trainer with `--max-rounds` continue, because a program waits for their end.
Resting peers take part in those rounds like auxiliary ones. If no rounds can come, a peer with `--max-rounds` stops.
"""

import asyncio
import math
from collections.abc import Sequence

from swarm import events
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.node.lifecycle.config import ONLINE_REST_S, RETURN_FROM_OFFLINE_S
from swarm.round.context import Context
from swarm.round.timing import handover
from swarm.round.timing.shortages import lacks_trainers
from swarm.storage.store import DiskStore
from swarm.storage.tokens import TOKENS_NAME, TokensOnRecord
from swarm.telemetry.warnings import HOW_TO_END_REST, RUN_RESTS, TRAINS_PAST_PLAN

FIRST_RELEASE_TO_TELL = "0.12"
"""Earlier servers do not tell observers that the run rests."""
TRAINER_WAIT_S = 60.0
"""How long a peer with `--max-rounds` waits in a resting run for trainers, which a script may have started with it."""
COST_OF_WAITING = (
    f"waiting online takes about 10 GB a month. A shared PC goes offline after {ONLINE_REST_S / 60:.0f} minutes if the "
    "run's server keeps the model, and `tapestry pause` takes any peer offline"
)
"""`make lab NAME=quote` measures that rate."""
_CHECK_EVERY_S = 5.0
_ADVICE_AFTER_S = 60.0
"""A shorter rest needs no advice. `tapestry start`, for example, finishes its run as soon as that rests."""


class RestWatch:
    """Keeps `LocalPeer.is_resting` up to date, and reports its changes."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        store = ctx.replica.store
        cache = store.folder / TOKENS_NAME if isinstance(store, DiskStore) else None
        self._tokens = TokensOnRecord(ctx.run.genesis.charter, store.load_record, cache)
        self.servers: Sequence[PeerId] = ()
        """The nodes of this peer's invite whose release tells observers that the run rests."""
        self._is_run_resting = False
        self._began_s = math.inf
        self._ended_s = math.inf
        """When this peer's latest rest began and ended. Each is infinite until it happens."""

    @property
    def is_undisturbed(self) -> bool:
        """Whether the run rests, and nothing is under way that could end the rest."""
        ctx = self._ctx
        if not self._is_run_resting or handover.is_over(ctx) or ctx.replica.is_restart_due:
            return False
        # The record that carries an amendment may need the votes of peers that are offline.
        return ctx.replica.rulebook.upcoming.rules.epoch == ctx.head.rules.epoch

    async def wait_for_offline_peers(self) -> None:
        """On a server, wait until the PCs that have rested offline can be back, as they need the final model."""
        ended_s = min(self._ended_s, monotonic_s())
        was_long = ended_s - self._began_s >= ONLINE_REST_S
        if was_long and self._ctx.peer.is_auxiliary and self._ctx.run.charter.admits_volunteers:
            wait_s = ended_s + RETURN_FROM_OFFLINE_S - monotonic_s()
            if wait_s > 0:
                self._ctx.peer.note(f"waiting {math.ceil(wait_s / 60)} min for PCs that have rested offline")
                await asyncio.sleep(wait_s)

    def _has_server(self) -> bool:
        """Return whether a server of this peer's invite has the model, and would tell a stranger about the rest."""
        ctx = self._ctx
        if not ctx.run.charter.admits_volunteers or handover.keeps_vote(ctx):
            return False
        announced = ctx.peer.announced()
        return any(server in announced and announced[server].phase == "auxiliary" for server in self.servers)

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
            self._began_s = monotonic_s()
            self._ended_s = math.inf
            ctx.sink(events.RestBegan(round=head.round, tokens=tokens, has_server=self._has_server()))
            ctx.peer.in_background(self._advise_if_rest_lasts(self._began_s))
        else:
            self._ended_s = monotonic_s()
            ctx.sink(events.RestEnded(round=head.round))

    async def _advise_if_rest_lasts(self, began_s: float) -> None:
        """Tell the user how the rest that began at `began_s` can end, unless it ends soon."""
        await asyncio.sleep(_ADVICE_AFTER_S)
        peer = self._ctx.peer
        if not peer.is_resting or self._began_s != began_s:
            return
        peer.warn(f"{RUN_RESTS}. {HOW_TO_END_REST}")
        if not peer.is_auxiliary:
            peer.warn(COST_OF_WAITING)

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
