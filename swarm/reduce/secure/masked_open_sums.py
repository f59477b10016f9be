"""Holds an owner's sums of masked parts, and unmasks each sum once all self-masks of the masking group are known.

A *part* is one chunk of one peer's update. It is hidden by pairwise masks, which the peers of a *masking group* share,
and by a *self-mask*, which its peer reveals once all parts have arrived.

An owner unmasks its own group's sum and then treats it like any other mean, and the sums from other groups arrive as
plain means.

Masks can be removed only from the sum of exactly the peers that have revealed their self-masks. The parts of a peer
that has dropped out are therefore subtracted again. A chunk closes without this peer's group if its sum has failed, or
if the chunk was inherited from an owner whose own part is gone with it.
"""

from collections.abc import Set

import numpy as np

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.exact_mean import SignedInput
from swarm.reduce.grouping import divide_roster
from swarm.reduce.kept_inputs import KeptInputs
from swarm.reduce.open_sums import OpenSums
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.parts import MaskedParts
from swarm.reduce.secure.phases import Code
from swarm.vector import masks
from swarm.vector.grid import Buffer, Vector, check_size
from swarm.vector.secure_codes import Codes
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
        self._masked_sums: dict[int, Codes] = {}
        self._masked_indices: dict[int, set[int]] = {}
        """For each chunk, the peers whose parts are in its masked sum."""

    def add_part(self, chunk: int, sender: int, data: Buffer) -> bool:
        is_counted = self._add_masked(chunk, {sender}, data)
        if is_counted:
            on_loop(self._driver.note_part, sender, chunk)
        return is_counted

    def _add_own_encoded(self, chunk: int, own_index: int, data: Buffer) -> bool:
        return self._add_masked(chunk, {own_index}, data)

    def _add_sum(self, indices: Set[int], group_sum: wire.Sum) -> bool:
        self._check_contributors(group_sum)
        return super()._add_sum(indices, group_sum)

    def add_own(self, chunk: int, own_index: int, x_n: Vector) -> None:
        """Add this peer's own part, which must be masked like the others so that their pairwise masks cancel."""
        if own_index not in self._open_sum(chunk).settled:
            self._accumulate(chunk, {own_index}, self._parts.masked(chunk))

    def copy_for_later(self, group_sum: wire.Sum) -> wire.Sum:
        self._check_contributors(group_sum)
        return super().copy_for_later(group_sum)

    def _check_contributors(self, group_sum: wire.Sum) -> None:
        """Refuse a sum that no group may have opened, because it would make the whole round's value invalid."""
        indices = frozenset(self._roster.contributors(group_sum.contributors))
        if not divide_roster(self._run, self._roster).may_count(indices):
            raise ProtocolError("a secure sum of too few of its group's members")

    def waits_for(self, chunk: int, scope: Set[int]) -> Set[int]:
        """Return the peers in `scope` whose parts are missing, or whose self-masks this owner still needs."""
        driver = self._driver
        missing_parts = super().waits_for(chunk, scope)
        if not self._unmasks(scope):
            return missing_parts
        if not driver.needs_parts:
            missing_parts -= driver.masking_group
        if driver.is_over:
            return missing_parts
        return missing_parts | (driver.unrevealed - driver.missing)

    def may_close(self, scope: Set[int]) -> bool:
        """Return whether a sum that has all its parts may close, which it may not while it needs a self-mask."""
        driver = self._driver
        if not driver.masking_group or not self._unmasks(scope):
            return True
        return driver.opening is not None or driver.is_over

    def unmask(self, chunk: int, scope: Set[int]) -> bool:
        """Unmask the group's sum of a chunk and add it to the plain sum, if `scope` includes the whole masking group.

        Returns:
            Whether the chunk's sum may close, with or without the group. Otherwise the attempt has failed.
        """
        driver = self._driver
        if not driver.masking_group or not self._unmasks(scope):
            return True

        opening = driver.opening  # read once, because the event loop may clear it while a thread is here
        added = frozenset(self._masked_indices.pop(chunk, ()))
        if opening is None:
            self._remove_parts(chunk, added)
            return driver.has_other_groups

        survivors = frozenset(opening.self_masks)
        if not survivors <= added:
            return self._close_without_group(chunk, added, absent=survivors - added)

        self._remove_parts(chunk, added - survivors)
        codes_n = self._masked_sums.pop(chunk)
        decoded_n = self._allocate(codes_n.size)
        if not driver.group_codes.open_sum(chunk, codes_n, opening.self_masks, driver.ranges(chunk), decoded_n):
            on_loop(driver.fail, Code.OUT_OF_RANGE, f"chunk {chunk} is no sum of updates when its masks are off")
            self._remove_parts(chunk, survivors)
            return driver.has_other_groups

        open_sum = self._open_sum(chunk)
        if open_sum.sum_n is None:
            open_sum.sum_n = decoded_n
        else:
            open_sum.sum_n += decoded_n
            self.recycle(decoded_n)
        open_sum.counted |= survivors
        if self._kept is not None:
            open_sum.self_masks = opening.encoded
        return True

    def _close_without_group(self, chunk: int, added: Set[int], absent: Set[int]) -> bool:
        """Drop a masked sum that lacks the parts of some peers on the list. Return whether the chunk may close."""
        self._remove_parts(chunk, added)
        return True

    def _is_masked(self, signed_input: SignedInput) -> bool:
        return not signed_input.is_sum

    def _remove_parts(self, chunk: int, indices: Set[int]) -> None:
        """Take some peers' parts out of a chunk's masked sum and its inputs.

        This needs the parts' bytes, which owners keep for the voters that verify means.
        """
        open_sum = self._open_sum(chunk)
        sum_n = self._masked_sums.get(chunk)
        removed = [entry for entry in open_sum.inputs if not entry.is_sum and entry.indices <= indices]
        open_sum.inputs = [entry for entry in open_sum.inputs if entry.is_sum or not entry.indices <= indices]
        if sum_n is not None:
            for part in removed:
                masks.subtract(sum_n, np.frombuffer(part.data, sum_n.dtype))

    def discard(self, chunk: int) -> None:
        self._masked_sums.pop(chunk, None)
        self._masked_indices.pop(chunk, None)
        super().discard(chunk)

    def _unmasks(self, scope: Set[int]) -> bool:
        """Return whether an owner with this scope gets the parts of its whole masking group, and so unmasks them."""
        return self._driver.masking_group <= scope

    def _add_masked(self, chunk: int, indices: Set[int], data: Buffer) -> bool:
        """Validate the masked part or sum of these peers, and add it. Return False if one of them is settled."""
        check_size(data, self._run.part_bytes(chunk))
        open_sum = self._open_sum(chunk)
        if not indices <= self._driver.masking_group:
            raise ProtocolError("a masked part from a peer outside this peer's masking group")
        if not open_sum.settled.isdisjoint(indices):
            return False
        self._accumulate(chunk, indices, np.frombuffer(data, self._run.secure_codes.dtype))
        return True

    def _accumulate(self, chunk: int, indices: Set[int], masked_n: Codes) -> None:
        sum_n = self._masked_sums.get(chunk)
        if sum_n is None:
            self._masked_sums[chunk] = masked_n.copy()  # a copy, since a frame's bytes are only borrowed
        else:
            masks.add(sum_n, masked_n)
        self._masked_indices.setdefault(chunk, set()).update(indices)
        self._open_sum(chunk).settled |= indices
