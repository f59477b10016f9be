"""What a peer keeps for secure sums between attempts: its next secrets, and the last round whose update it spent.

A *self-mask* is the random mask on an update that only its peer knows. Revealing it makes a sum readable, so the update
in that sum is *spent* and must not enter another. The peer saves that round's number to disk first. After a restart it
would train on the same data again, so it contributes nothing more to that round.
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
    """One peer's state for secure sums, which lasts as long as its node.

    Raises:
        StateError: The last spent round cannot be read from disk.
    """

    def __init__(self, store: Store, archive: Archive, random: Random = os.urandom) -> None:
        self._store = store
        self._archive = archive
        self._random = random
        self._pending: tuple[wire.Ballot, Secrets] | None = None
        """The attempt that this peer joined last and its secrets, until that attempt has a roster."""
        self.spent_before = store.load_spent()
        """The last round in which an earlier process of this peer revealed a self-mask, or 0 if there was none."""

    def may_contribute(self, run: Run, round_number: int) -> bool:
        """Return whether this peer knows a round's ranges, and did not spend an update on it before restarting."""
        return round_number != self.spent_before and self.packed_ranges(run, round_number) is not None

    def mask_key(self, ballot: wire.Ballot) -> bytes:
        """Draw fresh secrets for an attempt that this peer joins as a contributor, and return their public key."""
        secrets = Secrets.fresh(self._random)
        self._pending = ballot, secrets
        return secrets.mask_key

    def take(self, ballot: wire.Ballot) -> Secrets | None:
        """Return the secrets with which this peer joined an attempt, or None if it has none for that attempt."""
        if self._pending is None:
            return None
        joined_ballot, secrets = self._pending
        # Secrets are handed out only once, so that a leader cannot have the same ones used under two rosters.
        self._pending = None
        return secrets if joined_ballot == ballot else None

    async def spend(self, round_number: int) -> None:
        """Save durably that this peer is about to reveal its self-mask in a round.

        Raises:
            StateError: The disk cannot be written, so the self-mask must stay secret.
        """
        await self._store.save_spent(round_number)

    async def spend_before_start(self, round_number: int) -> None:
        """Treat a round as one in which an earlier process revealed a self-mask. Call this before the first round."""
        await self._store.save_spent(round_number)
        self.spent_before = round_number

    async def forget_spent(self) -> None:
        """Let this peer contribute to any round again after a rollback, when its trainer continues with new batches."""
        if self._store.load_spent():
            await self._store.save_spent(0)
        self.spent_before = 0

    def ranges(self, run: Run, round_number: int) -> Vector | None:
        """Return the public clipping range of each block for a round, or None if this peer does not know them."""
        packed = self.packed_ranges(run, round_number)
        return None if packed is None else unpack_ranges(packed, run.secure_codes.blocks(run.grid.elements))

    def packed_ranges(self, run: Run, round_number: int) -> bytes | None:
        """Return a round's ranges as a record encodes them, or None if this peer does not know them.

        They come from the record of the last round that averaged the same fragment, or at first from the charter.
        """
        rule = run.secure
        assert rule is not None
        previous_round = round_number - run.fragments.count

        if previous_round < run.fragments.count:
            # There was no such round, or it had only a share of the inner steps.
            blocks = run.secure_codes.blocks(run.grid.elements)
            return pack_ranges(np.full(blocks, rule.kappa * rule.initial_rms, np.float32))

        previous = self._archive.committed(previous_round)
        return None if previous is None else previous.value.ranges
