"""Holds an owner's sums of masked parts, and unmasks each sum once all self-masks of the masking group are known.

A *part* is one chunk of one peer's update. It is hidden by pairwise masks, which the peers of a *masking group* share,
and by a *self-mask*, which its peer reveals once all parts have arrived.

Masked parts are added modulo 2**16. If peers mask by region, an owner unmasks its own group's sum and then treats it
like any other mean, and the sums from other groups arrive as plain means. If peers mask across regions, sums stay
masked on their way up, and only the root's owner unmasks the total.

Pairwise masks cancel only when the parts of the whole masking group are added. Unlike a plain sum, a masked one can
therefore never close without a late peer.
"""

from collections.abc import Set

import numpy as np

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.kept_inputs import Derivation, KeptInputs
from swarm.reduce.open_sums import OpenSums
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.parts import MaskedParts
from swarm.reduce.secure.phases import Code
from swarm.vector import masks
from swarm.vector.grid import Buffer, Vector, check_size
from swarm.vector.secure_codes import UINT16, Uint16Vector
from swarm.vector.threads import on_loop


class MaskedOpenSums(OpenSums):
    """All open sums of one peer in one attempt of secure aggregation.

    Masked values are collected apart from the base class's sums of floats, and `unmask` moves them there. In all
    methods, `scope` is the set of peers for which this peer owns the chunk.
    """

    def __init__(
        self, run: Run, roster: Roster, driver: SecureSumDriver, parts: MaskedParts, kept: KeptInputs | None = None
    ) -> None:
        super().__init__(run, roster, kept)
        self._contributors = driver.masking_groups.contributors
        self._driver = driver
        self._parts = parts
        self._masked_sums: dict[int, Uint16Vector] = {}
        self._masked_indices: dict[int, set[int]] = {}
        """For each chunk, the peers whose parts are in its masked sum."""

    def add_part(self, chunk: int, sender: int, data: Buffer) -> bool:
        return self._add_masked(chunk, {sender}, data)

    def _add_own_encoded(self, chunk: int, own_index: int, data: Buffer) -> bool:
        return self._add_masked(chunk, {own_index}, data)

    def _add_sum(self, indices: Set[int], group_sum: wire.Sum) -> bool:
        if self._driver.masking_groups.across_regions:
            return self._add_masked(group_sum.chunk, indices, group_sum.data)
        return super()._add_sum(indices, group_sum)

    def add_own(self, chunk: int, own_index: int, x_n: Vector) -> None:
        """Add this peer's own part, which must be masked like the others so that their pairwise masks cancel."""
        if own_index not in self._open_sum(chunk).settled:
            self._accumulate(chunk, {own_index}, self._parts.masked(chunk))

    def copy_for_later(self, group_sum: wire.Sum) -> wire.Sum:
        """Refuse a sum from a failed owner's substitute, because the failure of an owner ends a secure sum."""
        raise ProtocolError("a secure sum from an heir: no owner is replaced there")

    def waits_for(self, chunk: int, scope: Set[int]) -> Set[int]:
        """Return the peers in `scope` whose parts are missing, or whose self-masks this owner still needs."""
        missing_parts = super().waits_for(chunk, scope)
        if not self._unmasks(scope):
            return missing_parts
        return missing_parts | (self._driver.unrevealed & scope)

    def may_close(self, scope: Set[int]) -> bool:
        """Return whether a sum that has all its parts may close, which it may not while it needs a self-mask."""
        return not self._unmasks(scope) or not self._driver.unrevealed

    def unmask(self, chunk: int, scope: Set[int]) -> bool:
        """Unmask the group's sum of a chunk and add it to the plain sum, if `scope` includes the whole masking group.

        Returns:
            False if the secure sum has failed, because parts are missing or the values cannot be a sum of updates.
        """
        masking_group = self._driver.masking_group
        if not masking_group or not self._unmasks(scope):
            return True

        counted = frozenset(self._masked_indices.pop(chunk, ()))
        if counted != masking_group:
            absent = [self._roster.peers[index] for index in sorted(masking_group - counted)]
            reason = f"chunk {chunk} was closed without the parts of {', '.join(absent)}"
            on_loop(self._driver.fail, Code.INCOMPLETE, reason)
            return False

        # With every part in the sum, the pairwise masks have cancelled, and only the self-masks remain.
        codes_n = self._masked_sums.pop(chunk)
        weight = self._weight_of(counted)
        masks.unmask(codes_n, self._driver.revealed_keys(chunk))
        if not self._run.secure_codes.is_sum(codes_n, weight):
            on_loop(self._driver.fail, Code.OUT_OF_RANGE, f"chunk {chunk} is no sum of updates when its masks are off")
            return False

        open_sum = self._open_sum(chunk)
        decoded_n = self._allocate(codes_n.size)
        self._run.secure_codes.decode_sum(codes_n, self._driver.ranges(chunk), weight, decoded_n)
        if open_sum.sum_n is None:
            open_sum.sum_n = decoded_n
        else:
            open_sum.sum_n += decoded_n
            self.recycle(decoded_n)
        open_sum.counted |= counted
        if self._kept is not None:
            open_sum.self_masks = self._driver.encoded_self_masks()
        return True

    def take_masked(self, chunk: int) -> tuple[frozenset[int], bytes, Derivation]:
        """Close a sum that goes up still masked. Return the peers whose parts are in it, its bytes and its inputs."""
        sum_n = self._masked_sums.pop(chunk, None)
        counted = frozenset(self._masked_indices.pop(chunk, ()))
        open_sum = self._open_sums.pop(chunk, None)
        inputs = () if open_sum is None else tuple(open_sum.inputs)
        if sum_n is None:
            sum_n = np.zeros(self._run.grid.length(chunk), UINT16)
        return counted, sum_n.tobytes(), Derivation(inputs)

    def discard(self, chunk: int) -> None:
        self._masked_sums.pop(chunk, None)
        self._masked_indices.pop(chunk, None)
        super().discard(chunk)

    def _unmasks(self, scope: Set[int]) -> bool:
        """Return whether an owner with this scope gets the parts of its whole masking group, and so unmasks them."""
        return self._driver.masking_group <= scope

    def _add_masked(self, chunk: int, indices: Set[int], data: Buffer) -> bool:
        """Validate the masked part or sum of these peers, and add it. Return False if one of them is settled."""
        check_size(data, UINT16.itemsize * self._run.grid.length(chunk))
        open_sum = self._open_sum(chunk)
        if not indices <= self._driver.masking_group:
            raise ProtocolError("a masked part from a peer outside this peer's masking group")
        if not open_sum.settled.isdisjoint(indices):
            return False
        self._accumulate(chunk, indices, np.frombuffer(data, UINT16))
        return True

    def _accumulate(self, chunk: int, indices: Set[int], masked_n: Uint16Vector) -> None:
        sum_n = self._masked_sums.get(chunk)
        if sum_n is None:
            self._masked_sums[chunk] = masked_n.astype(np.uint16)  # a copy, since a frame's bytes are only borrowed
        else:
            masks.add(sum_n, masked_n)
        self._masked_indices.setdefault(chunk, set()).update(indices)
        self._open_sum(chunk).settled |= indices
