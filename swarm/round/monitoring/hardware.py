"""Finds flipped bits before they stop a run, reports the faulty machine, and repairs its state.

    every peer   verifies its state's checksums before it contributes an update, and as a leader before the outer step
    a follower   hashes its state and computes again if it gets another digest than its leader; so does a lone leader
    a repair     loads the last checkpoint, and replays the rounds since, or else gets the damaged pieces from voters

In addition, a leader votes only after another peer has computed the same digest (`swarm.round.attempts.lead`).
"""

from collections.abc import Sequence
from dataclasses import replace

from swarm import events
from swarm.chain.records import Value
from swarm.chain.roster import result_digest
from swarm.charter.plugins import warn_of_other_bits
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net.transport import Buffer
from swarm.round.local_peer import LocalPeer
from swarm.round.replica import Replica
from swarm.round.schemes.aggregation import Aggregator
from swarm.storage.head import Head, Successor, is_intact, matches_checksums
from swarm.storage.resume import resume
from swarm.sync.repair import fetch_repaired
from swarm.vector.threads import map_chunks


class HardwareCheck:
    """Checks this machine's copy of the state and its own computations for hardware faults."""

    def __init__(self, peer: LocalPeer, replica: Replica, aggregator: Aggregator) -> None:
        self._peer = peer
        self._replica = replica
        self._aggregator = aggregator

    async def ensure_unflipped(self) -> bool:
        """Like `ensure_intact`, but cheap enough for every round: hash only if a checksum is wrong or unknown."""
        replica = self._replica
        if not replica.inbox.is_state_suspect and await matches_checksums(
            replica.run, replica.head, self._round_chunks
        ):
            return True
        return await self.ensure_intact()

    async def ensure_intact(self) -> bool:
        """Hash the open round's chunks of the head, or all of a suspect state, and repair the head if any is damaged.

        Returns:
            True if no repair was needed.

        Raises:
            StateError: The state is damaged, and neither the state folder nor a voter can restore it.
        """
        replica = self._replica
        run = replica.run
        chunks = range(run.fragments.whole.chunks) if replica.inbox.is_state_suspect else self._round_chunks
        replica.inbox.clear_suspicion()
        if await is_intact(run, replica.head, chunks):
            return True

        reason = "a bit of the Shared Base has flipped in its memory"
        restored = await self._restore_head()
        if restored is None:
            self.report_fault(self._peer.me, reason, is_repaired=False)
            raise StateError(
                "this peer's state is damaged in memory, and its disk has no good copy: start it again to download one"
            )
        replica.move_head(replace(replica.head, vectors=restored.vectors, leaves=restored.leaves))
        self.report_fault(self._peer.me, reason, is_repaired=True)
        return False

    async def _restore_head(self) -> Head | None:
        """Return an intact version of the head, from the disk if that leads to it and otherwise from the voters."""
        replica = self._replica
        if replica.checkpoints.is_saved(replica.head):
            from_disk = await resume(replica.run.whole, replica.store, self._peer.note, until=replica.head.round)
            if from_disk is not None:
                if from_disk.state_digest == replica.head.state_digest:
                    return from_disk
                from_disk.release()
        voters = sorted(replica.voter_set.peers - {self._peer.me})
        return await fetch_repaired(replica.run.whole, replica.head, self._peer.caller, voters)

    async def compute_again(self, value: Value, results: Sequence[Buffer], first: Successor) -> Successor:
        """Check the inputs of an outer step and take it again. Report this peer if the outcome differs from `first`.

        Raises:
            ProtocolError: A result is damaged, so the attempt must end.
        """

        def digest_chunk(chunk: int) -> bytes:
            return result_digest(value.contributors[chunk], results[chunk])

        digests = await map_chunks(self._replica.run.grid, digest_chunk, range(len(results)))
        if tuple(digests) != value.chunk_digests:
            self._aggregator.end_reduction()  # the next attempt fetches the results, or reduces anew
            self.report_fault(self._peer.me, "a bit of a result has flipped in its memory", is_repaired=True)
            raise ProtocolError(f"a result of round {value.round} is damaged here")

        was_intact = await self.ensure_intact()
        run = self._replica.run_of(value)
        second = await self._replica.compute(run, results, first.effective_peers, first.step_settings)
        is_unrepeatable = was_intact and second.state_digest != first.state_digest
        if is_unrepeatable:
            self.report_fault(self._peer.me, "it computed one outer step twice, with two outcomes", is_repaired=True)
        if is_unrepeatable or second.state_digest != value.state_digest:
            warn_of_other_bits(self._replica.run.charter, self._peer.warn)
        return second

    def report_fault(self, peer: PeerId, reason: str, *, is_repaired: bool) -> None:
        """Emit an event that blames a peer's hardware."""
        self._peer.sink(
            events.HardwareFault(round=self._replica.round, peer=peer, reason=reason, is_repaired=is_repaired)
        )

    @property
    def _round_chunks(self) -> range:
        """The chunks of the fragment that the open round averages."""
        fragments = self._replica.run.fragments
        return fragments.chunks(fragments.of_round(self._replica.round))
