"""Moves a peer to another chain of records: one that founders restart, or a better one after a partition.

The new chain is first verified and downloaded, beside the old one. Then this peer's promises on the old chain end. Its
old records and snapshots are set aside, newest first, and the new ones are written. A crash in between leaves a shorter
chain, from which the peer catches up as usual. The state that a restart names is on disk before that restart is.
"""

import asyncio
import itertools
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial

from swarm import events
from swarm.chain.position import ChainPosition, stored_digest, stored_position
from swarm.chain.restarts import ballot_term, read_restarts
from swarm.chain.voter_set import sample_peers
from swarm.charter.restart import Restart
from swarm.clock import monotonic_s
from swarm.errors import NetworkError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.node.rollbacks import donors_in_term, report_rollback
from swarm.round.context import Context
from swarm.round.local_peer import SHORT_CALL_S
from swarm.storage.checkpoints import Checkpoints
from swarm.storage.head import Head
from swarm.storage.memory_store import MemoryStore
from swarm.storage.resume import Restorer
from swarm.storage.store import Store
from swarm.storage.stored_chain import StoredChain, encode_restarts, load_restarts
from swarm.sync.catchup import CatchUp, ChooseDonors
from swarm.sync.client import survey
from swarm.sync.forks import Fork, find_fork
from swarm.sync.partial import DownloadStore
from swarm.sync.records import donor_source
from swarm.vector.grid import Readable

COMPARE_EVERY_S = 2.0
_COMPARED_AT_ONCE = 2
"""Peers asked for their head in each comparison; the choice changes every time."""
_MAX_FAILURES = 3
_IGNORED_S = 600.0
"""A peer that proves a better chain, and keeps failing to give its state, is ignored for this long."""


class _Staged(MemoryStore):
    """Holds another chain until the peer goes over."""

    def __init__(self, shared: Store, until: int) -> None:
        super().__init__()
        self._shared, self._until = shared, until
        self.chunks = shared.chunks

    def load_record(self, round_number: int) -> bytes | None:
        """The rules of a record may follow from those before the fork."""
        return (self._shared if round_number <= self._until else super()).load_record(round_number)

    async def save_snapshot(self, round_number: int, vectors: Sequence[Readable]) -> None:
        """Keeps none: the new head has the state, and a copy may not fit into memory."""


@dataclass
class ChainSwitch:
    """Compares one peer's chain with others', and switches to a better one."""

    ctx: Context
    caller: Caller
    partials: DownloadStore
    checkpoints: Checkpoints
    restorer: Restorer
    sink: events.Sink
    has_rolled_back: bool = field(default=False, init=False)
    """Whether founders have taken back this peer's base. The engine clears it when the trainer's work is dropped."""
    _said: Restart | None = field(default=None, init=False)
    _awaited: Restart | None = field(default=None, init=False)
    _failures: int = field(default=0, init=False)
    _ignored_until_s: dict[PeerId, float] = field(default_factory=dict[PeerId, float], init=False)

    @property
    def may_fork(self) -> bool:
        """Whether chains may fork by themselves in this run. Where a majority decides, only founders fork them."""
        return self.ctx.run.charter.quorum.kind == "available"

    # --- looking ------------------------------------------------------------------------------------------------------

    async def keep_comparing(self) -> None:
        """Asks a few peers for their heads, to find restarts that either side has missed, and chains that have
        parted."""
        ctx, seen = self.ctx, None
        for look in itertools.count():
            # A lost bootstrap node returns with an empty DHT: only its former peers can tell it.
            peers = {*ctx.peer.announced(), *(ctx.peer.seeds if ctx.voter_set.term else ())} - {ctx.me}
            if self.may_fork:  # peers that were cut off are not in the electorate
                peers -= ctx.voter_set.peers
            roster = ctx.aggregator.reduction and ctx.aggregator.reduction.roster
            if roster and roster is not seen and not ctx.run.charter.training.round_seconds:
                peers, seen = peers - roster.index.keys(), roster  # seconds ago they joined on this very head
            if ctx.open_round.partition.was_reported:  # the first that answers again says how far the swarm has got
                peers |= ctx.voter_set.peers & ctx.open_round.partition.silent
            await asyncio.gather(
                *map(self._compare, sample_peers(sorted(peers), _COMPARED_AT_ONCE, f"{ctx.me}/{look}"))
            )
            await asyncio.sleep(max(COMPARE_EVERY_S, ctx.run.charter.training.round_seconds))

    async def _status(self, peer: PeerId) -> wire.Status | None:
        caller = self.ctx.peer.caller
        return await caller.try_ask(peer, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, SHORT_CALL_S)

    async def _compare(self, peer: PeerId) -> None:
        ctx, status = self.ctx, await self._status(peer)
        if status is None:
            return
        if status.term < ctx.voter_set.term and status.phase != "bootstrap":
            await ctx.peer.push([peer], wire.PushRestarts(load_restarts(ctx.replica.store)))
        ctx.receive_status(peer, status)
        if not self.may_fork or ctx.inbox.better_chain_peer is not None:
            return
        load_record = ctx.replica.store.load_record
        if status.head <= ctx.head.round and stored_digest(load_record, status.head) == status.head_digest:
            return  # it stands on this chain, at this round or an earlier one
        if monotonic_s() < self._ignored_until_s.get(peer, 0.0):
            return
        fork = await self._fork(peer, status.head)
        if fork is not None and fork.ours and fork.is_theirs_better:
            ctx.inbox.note_better_chain(peer)

    async def _fork(self, peer: PeerId, their_round: int) -> Fork | None:
        ctx = self.ctx
        chain, source = StoredChain(ctx.run, ctx.replica.store, ctx.head.mark), donor_source(self.caller, peer)
        first_look = ctx.run.kept_rounds
        return await find_fork(chain, source, our_round=ctx.head.round, their_round=their_round, first_look=first_look)

    # --- going over ---------------------------------------------------------------------------------------------------

    async def switch_chain(self, donors: Sequence[PeerId]) -> bool:
        """Follows the founders' restart or a better chain that this peer knows of. Returns whether its head moved."""
        ctx = self.ctx
        if ctx.replica.is_restart_due:
            return await self._follow_restart(donors)
        peer, ctx.inbox.better_chain_peer = ctx.inbox.better_chain_peer, None
        return peer is not None and await self._follow_better(peer, donors)

    async def _follow_restart(self, donors: Sequence[PeerId]) -> bool:
        """Goes back to the record that a restart names; the next round puts the restart in force."""
        ctx = self.ctx
        newest = read_restarts(ctx.inbox.restarts, ctx.run)
        if ballot_term(ctx.run, newest) <= ctx.voter_set.term:
            ctx.inbox.restarts = ()  # a record has brought it meanwhile
            return False
        if self._said != newest:
            self._said = newest
            report_rollback(ctx.run, ctx.inbox.restarts, self.sink)
        mark = stored_position(ctx.run, ctx.replica.store.load_record, newest.round)
        if mark is None or mark.digest.hex() != newest.record or mark.round > ctx.head.round:
            if await self._go_towards(newest, donors):  # a donor may have the chain with that unknown record
                return True
            # The restart stays due: this chain has lost, whether or not the other can be had.
            if self._awaited != newest:
                self._awaited = newest
                text = f"the founders restart from round {newest.round}: this peer waits for a peer with that chain"
                self.sink(events.Note(text=text, holds_up="peer"))
            await asyncio.sleep(COMPARE_EVERY_S)
            return False
        lost = ctx.head.round - mark.round
        followers = partial(donors_in_term, ctx.peer, ballot_term(ctx.run, newest), donors)
        if not await self._switch(mark, mark.restarted(ctx.run, ctx.inbox.restarts), followers):
            text = f"nobody gives the state of round {mark.round} yet, where founders restart"
            self.sink(events.Note(text=text, holds_up="peer"))
            await asyncio.sleep(1.0)
            return False
        self._report(mark, lost, 0, 0, f"the founders' restart from round {mark.round}")
        return True

    async def _go_towards(self, restart: Restart, donors: Sequence[PeerId]) -> bool:
        """Goes to the chain of the donors that follow a restart, however long ago it parted from this one."""
        ctx, term = self.ctx, ballot_term(self.ctx.run, restart)
        asked = [peer for peer in dict.fromkeys((*restart.peers[:_COMPARED_AT_ONCE], *donors)) if peer != ctx.me]
        statuses = zip(asked, await asyncio.gather(*map(self._status, asked)), strict=True)
        heads = {peer: status.head for peer, status in statuses if status is not None and status.term >= term}
        for donor, their_round in heads.items():
            fork = await self._fork(donor, their_round)
            if fork is None or not fork.theirs:
                continue
            # A status proves nothing, so the records must: they hold the named one, or give up no later term.
            is_named = any(each.digest.hex() == restart.record for each in fork.theirs)
            if not is_named and ChainPosition.after(ctx.run, fork.theirs[-1]).voter_set.term < ctx.voter_set.term:
                continue
            before = ctx.head.record_digest
            followers = partial(donors_in_term, ctx.peer, term, list(heads))
            if await self._switch(fork.at, fork.at, followers) and ctx.head.record_digest != before:
                if fork.ours:
                    self._report(fork.at, len(fork.ours), 0, 0, f"the chain of the founders' term {restart.term}")
                return True
        return False

    async def _follow_better(self, peer: PeerId, donors: Sequence[PeerId]) -> bool:
        ctx = self.ctx
        fork = await self._fork(peer, ctx.head.round)
        if fork is None or not fork.is_theirs_better:
            return False
        is_new_term = fork.theirs[-1].voters is not None and fork.theirs[-1].voters.term > ctx.voter_set.term
        if len(fork.ours) > ctx.run.kept_rounds and not is_new_term:
            reason = (
                f"this chain parted from a heavier one {len(fork.ours)} rounds ago. This peer goes over to that one. "
                "Its own records and last checkpoint stay in its --state folder, with names that end in .damaged"
            )
            self.sink(events.ChainsApart(peer=peer, rounds=len(fork.ours), reason=reason))
            self.checkpoints.keep_state(ctx.head)
        theirs, answers = {decided.digest for decided in fork.theirs}, await survey(self.caller, donors)
        others = [donor for donor, status in answers.statuses.items() if status.head_digest in theirs]
        if not await self._switch(fork.at, fork.at, [peer, *others]):
            await self._note_failure(peer)
            return False
        self._failures = 0
        reason = "a chain of a later term" if is_new_term else "a chain with more weight, or as much and a lower digest"
        self._report(fork.at, len(fork.ours), fork.weight_lost, fork.weight_won, reason)
        return True

    async def _note_failure(self, peer: PeerId) -> None:
        """Asks for another try, but not without end: else one peer could pause all trainers with records alone."""
        self._failures += 1
        if self._failures < _MAX_FAILURES:
            self.ctx.inbox.note_better_chain(peer)
            await asyncio.sleep(COMPARE_EVERY_S)
            return
        now_s, self._failures, self.ctx.inbox.better_chain_peer = monotonic_s(), 0, None
        self._ignored_until_s = {each: until_s for each, until_s in self._ignored_until_s.items() if until_s > now_s}
        self._ignored_until_s[peer] = now_s + _IGNORED_S
        self._say(f"{peer} does not give the state of its heavier chain: this peer goes on, and asks again later")

    async def _switch(self, at: ChainPosition, start: ChainPosition, donors: Sequence[PeerId] | ChooseDonors) -> bool:
        """Goes on from the latest verified state after `at`. Returns False if there is none.

        `start` is the same point as the other chain has it: under a restart it has another electorate.
        """
        staged = _Staged(self.ctx.replica.store, at.round)
        head = await self._reach(at, start, donors, staged)
        if head is None:
            return False
        with head:
            await self._take(at, start, head, staged)
        return True

    async def _reach(
        self, at: ChainPosition, start: ChainPosition, donors: Sequence[PeerId] | ChooseDonors, staged: Store
    ) -> Head | None:
        catching = CatchUp(self.ctx.run.whole, staged, self.caller, donors, self.partials, self.sink)
        with await self.restorer.take(at) or nullcontext() as restored:
            base = replace(restored, voter_set=start.voter_set) if restored and restored.mark == at else None
            try:
                return (await catching.run(base, start=start)).head
            except NetworkError as error:
                self._say(str(error))
                # At the fork itself, this peer would only begin a third chain.
                return None if base is None or start is at else base.pin()

    async def _take(self, at: ChainPosition, start: ChainPosition, head: Head, staged: MemoryStore) -> None:
        ctx, store = self.ctx, self.ctx.replica.store
        term = max(head.voter_set.term, start.voter_set.term)
        if head.round == at.round:
            head = replace(head, voter_set=at.voter_set)  # the next round puts the restart in force
        await self.checkpoints.finish()
        if head.round == at.round and at.round not in store.snapshots():
            # Perhaps only this process has the state, and a restart on disk is followed for good.
            with suppress(StateError):  # `_move` may free room, and tries again
                await store.save_snapshot(head.round, head.vectors)
        if self.may_fork:
            await ctx.replica.acceptor.start_over()
        elif term > ctx.voter_set.term:
            if start.voter_set.restarts:
                await store.save_restarts(encode_restarts(start.voter_set.restarts))
            # Votes that founders take back must not decide again.
            await ctx.replica.acceptor.begin_term(at.round, term)
        if term > ctx.voter_set.term and at.round < ctx.head.round:
            self.has_rolled_back = True
            store.drop_residual()
            ctx.aggregator.forget_updates()
            await ctx.aggregator.masks.forget_spent()
        async with self.restorer.lock:
            await self._move(at, head, staged)
        ctx.replica.move_head(head.pin())
        ctx.begin_round()

    async def _move(self, at: ChainPosition, head: Head, staged: MemoryStore) -> None:
        store = self.ctx.replica.store
        for round_number in (number for number in store.snapshots() if number > at.round):
            store.set_aside_snapshot(round_number)
        last = at.round
        while store.load_record(last + 1) is not None:
            last += 1
        for round_number in range(last, at.round, -1):
            store.set_aside_record(round_number)
        for round_number in range(at.round + 1, head.round + 1):
            record = staged.load_record(round_number)
            assert record is not None, "a head has every record before it"
            await store.save_record(round_number, record)
        if (carried := staged.load_restarts()) is not None:
            await store.save_restarts(carried)
        if head.round not in store.snapshots():
            await store.save_snapshot(head.round, head.vectors)

    def _report(self, at: ChainPosition, lost: int, weight_lost: int, weight_won: int, reason: str) -> None:
        self.sink(
            events.ChainSwitched(
                fork_round=at.round,
                from_round=at.round + lost,
                to_round=self.ctx.head.round,
                rounds_lost=lost,
                weight_lost=weight_lost,
                weight_won=weight_won,
                reason=reason,
            )
        )

    def _say(self, text: str) -> None:
        self.sink(events.Note(text=text))
