"""A peer's state for secure sums between two attempts: fresh secrets, the public ranges, and the last spent round.

A self-mask that was sent opens its sum, so the peer's update is spent. The peer saves this to disk first. After a
restart it would train on the same data again, so it gives nothing more to that round.
"""

import os

import numpy as np

from swarm.chain.run import Run
from swarm.net import wire
from swarm.reduce.secure.driver import Random, Secrets
from swarm.storage.store import Store
from swarm.storage.stored_chain import Archive
from swarm.vector.grid import Vector
from swarm.vector.secure_codes import pack_ranges, unpack_ranges


class SecurePeerState:
    """One peer's state for secure sums."""

    def __init__(self, store: Store, archive: Archive, random: Random = os.urandom) -> None:
        """Raises StateError if the last spent round cannot be read from disk."""
        self._store = store
        self._archive = archive
        self._random = random
        self._secrets: tuple[wire.Ballot, Secrets] | None = None
        """For the attempt that this peer joined last, until that has a roster."""
        self.spent_before = store.load_spent()
        """The last round in which an earlier process of this peer revealed a self-mask; 0 if there was none."""

    def may_contribute(self, run: Run, round_number: int) -> bool:
        return round_number != self.spent_before and self.ranges(run, round_number) is not None

    async def forget_spent(self) -> None:
        """Lets this peer give to every round again: after a rollback, its trainer goes on with other batches."""
        if self._store.load_spent():
            await self._store.save_spent(0)
        self.spent_before = 0

    def mask_key(self, ballot: wire.Ballot) -> bytes:
        """The public key of fresh secrets for an attempt that this peer joins and gives to."""
        self._secrets = ballot, Secrets.fresh(self._random)
        return self._secrets[1].mask_key

    def take(self, ballot: wire.Ballot) -> Secrets | None:
        """The secrets with which this peer joined an attempt; returned once, for one roster."""
        secrets, self._secrets = self._secrets, None
        return None if secrets is None or secrets[0] != ballot else secrets[1]

    async def spend(self, round_number: int) -> None:
        """Notes durably that a self-mask is about to go out. Raises StateError."""
        await self._store.save_spent(round_number)

    def ranges(self, run: Run, round_number: int) -> Vector | None:
        """The public ranges for a round's secure sums, float32 [K]; None if this peer does not know them."""
        rule = run.secure
        assert rule is not None
        blocks, fragments = run.secure_codes.blocks(run.grid.elements), run.fragments.count
        last_turn = round_number - fragments
        if last_turn < fragments:  # there was none, or it had only a share of the inner steps
            return unpack_ranges(pack_ranges(np.full(blocks, rule.kappa * rule.initial_rms, np.float32)), blocks)
        last = self._archive.committed(last_turn)
        return None if last is None else unpack_ranges(last.value.ranges, blocks)
