"""Switches a peer to the chain of records that the founders have restarted.

A chain is the sequence of commit records, and its *head* is the state after the last one. A *restart* names an existing
record and new voters to continue from it. Each restart begins a higher *term*, and the highest term wins. A restart
that undoes rounds is a rollback. Any other fork is a participant's fault, and halts the peer instead
(`swarm.round.monitoring.fork_watch`).

`keep_comparing` runs in the background and notes restarts in the inbox. `ChainSync` then calls `switch_chain`, with the
peers to download from (`sources`).

The order of the steps makes a switch safe against crashes:

  1. The new chain is verified and downloaded beside the old one, which stays untouched.
  2. If a restart names a state, that state is saved before the restart itself is.
  3. This peer's Paxos promises on the old chain end.
  4. The old records and snapshots are set aside, newest record first, and the new ones are written. If the run
     retrains without withdrawn data, the old chain's files are then deleted (`cleanup.py`).

A crash during the last step leaves a shorter chain, from which the peer catches up as usual.
"""

import asyncio
import itertools
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial

from swarm import events
from swarm.chain.position import ChainPosition, stored_position
from swarm.chain.restarts import ballot_term, read_restart, read_restarts
from swarm.chain.roster import Roster
from swarm.chain.voter_set import sample_peers
from swarm.charter.restart import Restart
from swarm.errors import NetworkError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.node.cleanup import Cleanup
from swarm.node.rollbacks import report_rollback, sources_in_term
from swarm.round.context import Context
from swarm.round.local_peer import SHORT_CALL_S
from swarm.storage.checkpoints import Checkpoints
from swarm.storage.head import Head
from swarm.storage.memory_store import MemoryStore
from swarm.storage.restorer import Restorer
from swarm.storage.store import Store
from swarm.storage.stored_chain import StoredChain, encode_restarts, load_restarts
from swarm.sync.catchup import CatchUp, ChooseSources
from swarm.sync.forks import Fork, find_fork
from swarm.sync.partial import DownloadStore
from swarm.sync.records import peer_record_source
from swarm.vector.grid import Readable

COMPARE_EVERY_S = 2.0
_PEERS_PER_COMPARISON = 2
"""The number of peers that are asked for their head in each comparison. They are drawn anew every time."""


@dataclass(frozen=True)
class BranchPoint:
    """The place at which another chain branches off from this peer's."""

    shared: ChainPosition
    """The last position that both chains have."""
    restarted: ChainPosition | None = None
    """The same position with the voters that a restart names, if the other chain begins with that restart."""

    @property
    def start(self) -> ChainPosition:
        """The position from which the other chain's records are verified."""
        return self.shared if self.restarted is None else self.restarted


class _StagingStore(MemoryStore):
    """A store for the records of another chain until this peer switches to it."""

    def __init__(self, shared: Store, fork_round: int) -> None:
        super().__init__()
        self._shared = shared
        self._fork_round = fork_round
        self.chunks = shared.chunks

    def load_record(self, round_number: int) -> bytes | None:
        """Return a record of the new chain, including those before the fork, from which later rules may follow."""
        if round_number <= self._fork_round:
            return self._shared.load_record(round_number)
        return super().load_record(round_number)

    async def save_snapshot(self, round_number: int, vectors: Sequence[Readable]) -> None:
        """Do nothing, because the new head already has the state, and a copy may not fit in memory."""


@dataclass
class ChainSwitch:
    """Compares this peer's chain with those of other peers, and switches to one that wins over it."""

    ctx: Context
    caller: Caller
    partials: DownloadStore
    """Keeps the pieces of unfinished downloads."""
    checkpoints: Checkpoints
    restorer: Restorer
    cleanup: Cleanup
    sink: events.Sink
    has_rolled_back: bool = field(default=False, init=False)
    """Whether the founders have rolled back this peer's base.

    `RoundLoop` clears it after dropping the trainer's work.
    """
    _skipped_roster: Roster | None = field(default=None, init=False)
    _reported_restart: Restart | None = field(default=None, init=False)
    _awaited_restart: Restart | None = field(default=None, init=False)

    # --- comparing ----------------------------------------------------------------------------------------------------

    async def keep_comparing(self) -> None:
        """Periodically ask a few peers for their heads, to find forks and restarts that either side has missed."""
        ctx = self.ctx
        for turn in itertools.count():
            sample = sample_peers(sorted(self._peers_to_compare()), _PEERS_PER_COMPARISON, f"{ctx.me}/{turn}")
            await asyncio.gather(*map(self._compare, sample))
            await asyncio.sleep(max(COMPARE_EVERY_S, ctx.run.charter.training.round_seconds))

    def _peers_to_compare(self) -> set[PeerId]:
        """Return the peers whose chain may differ from this one."""
        ctx = self.ctx
        peers = self._other_peers()
        reduction = ctx.aggregator.reduction
        roster = None if reduction is None else reduction.roster
        if roster is not None and roster is not self._skipped_roster and not ctx.run.charter.training.round_seconds:
            # The participants of the current all-reduce joined on this same head seconds ago, so asking them would
            # reveal nothing. Each roster is skipped only once, in case its round gets stuck.
            peers = peers - roster.index.keys()
            self._skipped_roster = roster
        if ctx.open_round.partition.was_reported:
            # The first silent voter that answers again shows how far the swarm has got.
            peers |= ctx.voter_set.peers & ctx.open_round.partition.silent
        return peers

    def _other_peers(self) -> set[PeerId]:
        ctx = self.ctx
        peers = set(ctx.peer.announced())
        if ctx.voter_set.term:
            # A bootstrap node that was lost returns with an empty DHT, so its former peers must tell it of restarts.
            peers.update(ctx.peer.seeds)
        return peers - {ctx.me}

    async def _ask_status(self, peer: PeerId) -> wire.Status | None:
        caller = self.ctx.peer.caller
        return await caller.try_ask(peer, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, SHORT_CALL_S)

    async def _compare(self, peer: PeerId) -> wire.Status | None:
        """Send a peer the restarts that it lacks, and learn from its status, which is returned too."""
        ctx = self.ctx
        status = await self._ask_status(peer)
        if status is None:
            return None
        if status.term < ctx.voter_set.term and status.phase != "bootstrap":
            await ctx.peer.push([peer], wire.PushRestarts(load_restarts(ctx.replica.store)))
        ctx.receive_status(peer, status)
        return status

    async def _find_fork(self, peer: PeerId, their_round: int) -> Fork | None:
        ctx = self.ctx
        chain = StoredChain(ctx.run, ctx.replica.store, ctx.head.position)
        source = peer_record_source(self.caller, peer)
        recent_rounds = ctx.run.kept_rounds
        return await find_fork(
            chain, source, our_round=ctx.head.round, their_round=their_round, first_rounds_back=recent_rounds
        )

    # --- switching ----------------------------------------------------------------------------------------------------

    async def switch_chain(self, sources: Sequence[PeerId]) -> bool:
        """Follow a pending restart, if there is one. Return whether the head moved."""
        return self.ctx.replica.is_restart_due and await self._follow_restart(sources)

    async def _follow_restart(self, sources: Sequence[PeerId]) -> bool:
        """Go back to the record that the pending restart names. The next round then puts the restart in force."""
        ctx = self.ctx
        restart = read_restarts(ctx.inbox.restarts, ctx.run)
        if ballot_term(ctx.run, restart) <= ctx.voter_set.term:
            ctx.inbox.clear_restarts()  # A record has put it in force in the meantime.
            return False
        if self._reported_restart != restart:
            self._reported_restart = restart
            report_rollback(ctx.run, ctx.inbox.restarts, self.sink)

        position = stored_position(ctx.run, ctx.replica.store.load_record, restart.round)
        if position is None or position.digest.hex() != restart.record or position.round > ctx.head.round:
            # The named record is not on this peer's chain, but another peer may have the chain that contains it.
            if await self._switch_to_restarted_chain(restart, sources):
                return True
            await self._wait_for_restarted_chain(restart)
            return False

        rounds_lost = ctx.head.round - position.round
        choose_sources = partial(sources_in_term, ctx.peer, ballot_term(ctx.run, restart), sources)
        branch = BranchPoint(position, restarted=position.restarted(ctx.run, ctx.inbox.restarts))
        if not await self._switch(branch, choose_sources):
            text = (
                f"the founders restart from round {position.round}, and no peer gives that state yet. If the peer that "
                "has it is gone for good, they must roll back further"
            )
            self.sink(events.Note(text=text, holds_up="peer"))
            await asyncio.sleep(1.0)
            return False
        self._report(position, rounds_lost, f"the founders' restart from round {position.round}")
        return True

    async def _wait_for_restarted_chain(self, restart: Restart) -> None:
        """Pause before the next try. The restart stays pending, because this chain has lost in any case."""
        if self._awaited_restart != restart:
            self._awaited_restart = restart
            text = f"the founders restart from round {restart.round}: this peer waits for a peer with that chain"
            self.sink(events.Note(text=text, holds_up="peer"))
        await asyncio.sleep(COMPARE_EVERY_S)

    async def _switch_to_restarted_chain(self, restart: Restart, sources: Sequence[PeerId]) -> bool:
        """Switch to the chain of the peers that follow a restart, however long ago it forked from this one."""
        ctx = self.ctx
        term = ballot_term(ctx.run, restart)
        named_voters = restart.peers[:_PEERS_PER_COMPARISON]
        candidates = [peer for peer in dict.fromkeys((*named_voters, *sources)) if peer != ctx.me]
        statuses = await asyncio.gather(*map(self._ask_status, candidates))
        heads: dict[PeerId, int] = {}
        for peer, status in zip(candidates, statuses, strict=True):
            if status is not None and status.term >= term:
                heads[peer] = status.head

        for peer, their_round in heads.items():
            fork = await self._find_fork(peer, their_round)
            if fork is None or not fork.theirs:
                continue
            # A status is only a claim. The records must contain the named one, or at least not lead to an earlier term.
            has_named_record = any(decided.digest.hex() == restart.record for decided in fork.theirs)
            if not has_named_record:
                their_term = ChainPosition.after(ctx.run, fork.theirs[-1]).voter_set.term
                if their_term < ctx.voter_set.term:
                    continue

            old_digest = ctx.head.record_digest
            choose_sources = partial(sources_in_term, ctx.peer, term, list(heads))
            has_switched = await self._switch(BranchPoint(fork.at), choose_sources)
            if has_switched and ctx.head.record_digest != old_digest:
                if fork.ours:
                    self._report(fork.at, len(fork.ours), f"the chain of the founders' term {restart.term}")
                return True
        return False

    async def _switch(self, branch: BranchPoint, sources: Sequence[PeerId] | ChooseSources) -> bool:
        """Continue from the other chain's latest verified state, or return False if none is available.

        `sources` are the peers to download from, or a function that chooses them.
        """
        staged = _StagingStore(self.ctx.replica.store, branch.shared.round)
        head = await self._fetch_head(branch, sources, staged)
        if head is None:
            return False
        with head:
            await self._adopt(branch, head, staged)
        return True

    async def _fetch_head(
        self, branch: BranchPoint, sources: Sequence[PeerId] | ChooseSources, staged: Store
    ) -> Head | None:
        """Catch up with the other chain in `staged`, starting from this peer's own state at the fork if it has that."""
        catch_up = CatchUp(self.ctx.run.whole, staged, self.caller, sources, self.partials, self.sink)
        restored = await self.restorer.take(branch.shared)
        with nullcontext() if restored is None else restored:
            own_state = None
            if restored is not None and restored.position == branch.shared:
                own_state = replace(restored, voter_set=branch.start.voter_set)

            try:
                caught_up = await catch_up.run(own_state, start=branch.start)
            except NetworkError as error:
                self._note(str(error))
                # With nothing to download, a restart can still proceed from this peer's own state at that record. After
                # a partition, continuing from there would only begin a third chain.
                if own_state is None or branch.restarted is None:
                    return None
                return own_state.pin()
            return caught_up.head

    async def _adopt(self, branch: BranchPoint, head: Head, staged: MemoryStore) -> None:
        """Make the other chain's head this peer's own (steps 2 to 4 in the module's docstring)."""
        ctx = self.ctx
        store = ctx.replica.store
        shared = branch.shared
        start = branch.start
        term = max(head.voter_set.term, start.voter_set.term)
        if head.round == shared.round:
            head = replace(head, voter_set=shared.voter_set)  # The next round puts the restart in force.

        await ctx.replica.rulebook.document_store.save()  # The log must outlast the records that are set aside.
        await self.checkpoints.finish()
        if head.round == shared.round and shared.round not in store.snapshots():
            # Once a restart is on disk, this peer always follows it. Its state must be saved first, because no other
            # process may have it.
            with suppress(StateError):  # `_replace_stored_chain` may free space, and then tries again.
                await store.save_snapshot(head.round, head.vectors)

        # A peer that starts again before the term's first record follows the restart a second time. By then its
        # results after the fork are of the new chain, and it may have voted for them.
        is_repetition = ctx.replica.acceptor.state.term >= term and shared.round == ctx.head.round
        await self._end_promises(branch, term)

        is_rollback = term > ctx.voter_set.term and shared.round < ctx.head.round
        if is_rollback:
            self.has_rolled_back = True
            store.drop_residual()
            ctx.aggregator.forget_updates()
            await ctx.aggregator.masks.forget_spent()

        async with self.restorer.lock:
            store.deferred.clear()
            if term > ctx.voter_set.term and not is_repetition:
                await self._plan_cleanup(shared.round, head)
            await self._replace_stored_chain(shared, head, staged)
            await self.cleanup.carry_out()
        ctx.replica.move_head(head.pin())
        ctx.begin_round()

    async def _end_promises(self, branch: BranchPoint, term: int) -> None:
        """Put a later term on disk, because votes that the founders have overruled must not decide a round again."""
        replica = self.ctx.replica
        if term <= replica.voter_set.term:
            return
        restarts = branch.start.voter_set.restarts
        if restarts:
            await replica.store.save_restarts(encode_restarts(restarts))
        await replica.acceptor.begin_term(branch.shared.round, term)

    async def _replace_stored_chain(self, shared: ChainPosition, head: Head, staged: MemoryStore) -> None:
        """Set aside the snapshots and records after `shared`, and write those of the new chain."""
        store = self.ctx.replica.store
        for round_number in store.snapshots():
            if round_number > shared.round:
                store.set_aside_snapshot(round_number)

        last_round = shared.round
        while store.load_record(last_round + 1) is not None:
            last_round += 1
        # Going from newest to oldest means that a crash never leaves a gap in the chain.
        for round_number in range(last_round, shared.round, -1):
            store.set_aside_record(round_number)

        for round_number in range(shared.round + 1, head.round + 1):
            record = staged.load_record(round_number)
            assert record is not None, "a head has every record before it"
            await store.save_record(round_number, record)
        restarts = staged.load_restarts()
        if restarts is not None:
            await store.save_restarts(restarts)
        if head.round not in store.snapshots():
            await store.save_snapshot(head.round, head.vectors)

    async def _plan_cleanup(self, fork_round: int, head: Head) -> None:
        """Prepare to delete the old chain's files, if the founders have given it up because of withdrawn data."""
        ctx = self.ctx
        restarts = [read_restart(document, ctx.run) for document in ctx.inbox.restarts]
        known_rules = ctx.replica.rulebook.upcoming.rules  # No record may carry the statement yet.
        withdrawals = {*known_rules.revoked.withdrawals, *head.rules.revoked.withdrawals}
        if await self.cleanup.plan(fork_round, restarts, withdrawals):
            with self.cleanup.warning_of_errors():
                await self.partials.clear()  # An interrupted download may hold a whole base of the old chain.

    def _report(
        self, shared: ChainPosition, rounds_lost: int, reason: str, *, weight_lost: int = 0, weight_won: int = 0
    ) -> None:
        self.sink(
            events.ChainSwitched(
                fork_round=shared.round,
                from_round=shared.round + rounds_lost,
                to_round=self.ctx.head.round,
                rounds_lost=rounds_lost,
                weight_lost=weight_lost,
                weight_won=weight_won,
                reason=reason,
            )
        )

    def _note(self, text: str) -> None:
        self.sink(events.Note(text=text))
