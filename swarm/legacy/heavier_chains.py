"""Switches a peer to the heavier chain after a partition, under the deprecated quorum `available`.

Both sides of a network partition keep committing under that quorum. Afterwards the *heavier* chain wins, which is the
one whose rounds since the fork counted more members' updates (`swarm.sync.forks`).
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field

from swarm import events
from swarm.chain.position import stored_digest
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.chain_switch import COMPARE_EVERY_S, BranchPoint, ChainSwitch
from swarm.sync.survey import survey

_MAX_FAILURES = 3
_IGNORE_FOR_S = 600.0
"""How long a peer is ignored after it has proven a better chain, but repeatedly failed to provide its state."""


@dataclass
class HeavierChainSwitch(ChainSwitch):
    """The `ChainSwitch` that follows heavier chains as well as restarts."""

    _failures: int = field(default=0, init=False)
    _ignored_until_s: dict[PeerId, float] = field(default_factory=dict[PeerId, float], init=False)

    def _other_peers(self) -> set[PeerId]:
        # The peers that a partition has cut off are those outside the voter set.
        return super()._other_peers() - self.ctx.voter_set.peers

    async def _compare(self, peer: PeerId) -> wire.Status | None:
        status = await super()._compare(peer)
        if status is not None:
            await self._note_if_better(peer, status)
        return status

    async def _note_if_better(self, peer: PeerId, status: wire.Status) -> None:
        """Note a peer in the inbox if its chain is better than this one."""
        ctx = self.ctx
        if ctx.inbox.better_chain_peer is not None:
            return
        load_record = ctx.replica.store.load_record
        if status.head <= ctx.head.round and stored_digest(load_record, status.head) == status.head_digest:
            return  # The peer is on this chain, at the same round or an earlier one.
        if monotonic_s() < self._ignored_until_s.get(peer, 0.0):
            return

        fork = await self._find_fork(peer, status.head)
        if fork is not None and fork.ours and fork.is_theirs_better:
            ctx.inbox.note_better_chain(peer)

    async def switch_chain(self, sources: Sequence[PeerId]) -> bool:
        """Follow a pending restart, or else a better chain that this peer knows of. Return whether the head moved."""
        if self.ctx.replica.is_restart_due:
            return await super().switch_chain(sources)
        peer = self.ctx.inbox.pop_better_chain_peer()
        return peer is not None and await self._follow_better_chain(peer, sources)

    async def _follow_better_chain(self, peer: PeerId, sources: Sequence[PeerId]) -> bool:
        """Switch to a peer's chain if it is still better than this one, and return whether that succeeded."""
        ctx = self.ctx
        fork = await self._find_fork(peer, ctx.head.round)
        if fork is None or not fork.is_theirs_better:
            return False

        their_voters = fork.theirs[-1].voters
        is_new_term = their_voters is not None and their_voters.term > ctx.voter_set.term
        if len(fork.ours) > ctx.run.kept_rounds and not is_new_term:
            reason = (
                f"this chain parted from a heavier one {len(fork.ours)} rounds ago. This peer switches to that one. "
                "Its own records and last checkpoint stay in its --state folder, with names that end in .damaged"
            )
            self.sink(events.ChainsApart(peer=peer, rounds=len(fork.ours), reason=reason))
            self.checkpoints.queue_head(ctx.head)

        their_digests = {decided.digest for decided in fork.theirs}
        answers = await survey(self.caller, sources)
        on_their_chain = [other for other, status in answers.statuses.items() if status.head_digest in their_digests]
        if not await self._switch(BranchPoint(fork.at), [peer, *on_their_chain]):
            await self._retry_or_ignore(peer)
            return False

        self._failures = 0
        reason = "a chain of a later term" if is_new_term else "a chain with more weight, or as much and a lower digest"
        self._report(fork.at, len(fork.ours), reason, weight_lost=fork.weight_lost, weight_won=fork.weight_won)
        return True

    async def _retry_or_ignore(self, peer: PeerId) -> None:
        """Schedule another try after a failed switch, or ignore the peer for a while after too many.

        Without this limit, one peer could pause all trainers by showing records and withholding their state.
        """
        self._failures += 1
        if self._failures < _MAX_FAILURES:
            self.ctx.inbox.note_better_chain(peer)
            await asyncio.sleep(COMPARE_EVERY_S)
            return

        self._failures = 0
        self.ctx.inbox.pop_better_chain_peer()
        now_s = monotonic_s()
        self._ignored_until_s = {other: until_s for other, until_s in self._ignored_until_s.items() if until_s > now_s}
        self._ignored_until_s[peer] = now_s + _IGNORE_FOR_S
        self._note(f"{peer} does not give the state of its heavier chain: this peer continues, and asks again later")

    async def _end_promises(self, branch: BranchPoint, term: int) -> None:
        await self.ctx.replica.acceptor.start_over()
