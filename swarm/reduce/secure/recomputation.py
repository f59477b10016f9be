"""Opens a secure sum again from its signed inputs and self-masks, to find out whether its owner has forged it.

Shape letters: n elements of the chunk, K blocks of the round's fragment.
"""

from collections.abc import Sequence

import numpy as np

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.exact_mean import SignedInput, average
from swarm.reduce.grouping import divide_roster
from swarm.reduce.kept_inputs import MeanInputs
from swarm.reduce.recomputation import Recomputation, UnverifiableError
from swarm.reduce.secure.group_codes import GroupCodes
from swarm.vector import masks
from swarm.vector.grid import Buffer, Vector, check_size
from swarm.vector.secure_codes import Codes, unpack_ranges


class MaskedRecomputation(Recomputation):
    """Recomputes the secure sums of one roster, whose parts are masked and whose groups' sums are plain means.

    Args:
        ranges: The round's encoded ranges, or None if this peer does not know them, and so takes no part in it.
    """

    _codes_type: type[GroupCodes] = GroupCodes

    def __init__(self, run: Run, roster: Roster, ranges: bytes | None) -> None:
        super().__init__(run, roster)
        self._ranges_K = None if ranges is None else unpack_ranges(ranges, run.secure_codes.blocks(run.grid.elements))
        self.packed_ranges = ranges or b""

    def _is_masked(self, signed_input: SignedInput) -> bool:
        return not signed_input.is_sum

    def _check_encoding(self, signed_input: SignedInput, elements: int) -> None:
        if self._is_masked(signed_input):
            check_size(signed_input.data, self._run.secure_codes.dtype.itemsize * elements)
        else:
            super()._check_encoding(signed_input, elements)

    def _average(
        self, statement: wire.MeanMade, inputs: list[SignedInput], mean_inputs: MeanInputs, out_n: Vector
    ) -> None:
        masked = [signed_input for signed_input in inputs if self._is_masked(signed_input)]
        if masked:
            self._unmask(statement.chunk, masked, mean_inputs.data.get(mean_inputs.verified.self_masks, b""), out_n)
        average(self._run, self._roster, inputs, out_n, self._is_masked)

    def _unmask(self, chunk: int, masked: list[SignedInput], self_masks: Buffer, out_n: Vector) -> None:
        """Write the weighted sum of some masked inputs to `out_n`, using the self-masks that their owner has listed."""
        assert self._ranges_K is not None
        run = self._run
        roster = self._roster
        indices = frozenset[int]().union(*(signed_input.indices for signed_input in masked))
        sum_id = masks.group_id(run.id, roster.round, roster.digest, self.packed_ranges)

        revealed = self._read_self_masks(self_masks, indices)
        if any(self_mask.group != sum_id for self_mask in revealed.values()):
            # Whoever presents a proof supplies the ranges, so a mismatch must not count against the owner.
            raise UnverifiableError("its self-masks belong to another secure sum")

        group = self._group_of(indices)
        for self_mask in revealed.values():
            if sorted(other for other, _ in self_mask.pair_seeds) != sorted(group - indices):
                raise ProtocolError("counts other parts than those that its senders have listed")

        ranges = run.secure_codes.ranges_of(self._ranges_K, run.grid.bounds(chunk))
        sum_n = add_masked(run, masked, out_n.size)
        if not self._codes_type(run, roster, group).open_sum(chunk, sum_n, revealed, ranges, out_n):
            raise ProtocolError("is no sum of updates when its masks are off")

    def _group_of(self, indices: frozenset[int]) -> frozenset[int]:
        """Return the masking group of the peers in a sum, or raise ProtocolError if no group may open that sum."""
        grouping = divide_roster(self._run, self._roster)
        group = grouping.group_of(min(indices))
        if not grouping.may_open(group, indices):
            raise ProtocolError("counts parts of several groups, or of too few of a group's members")
        return group

    def _read_self_masks(self, data: Buffer, indices: frozenset[int]) -> dict[int, wire.SelfMask]:
        try:
            statements = wire.decode(data, wire.SelfMasks).statements
            authors = [self._roster.index.get(signed.author, -1) for signed in statements]
            if sorted(authors) != sorted(indices):
                raise ProtocolError("they are not one from each contributor")
            return {
                index: wire.unseal(signed, wire.SelfMask) for index, signed in zip(authors, statements, strict=True)
            }
        except ProtocolError as error:
            raise ProtocolError(f"lists invalid self-masks ({error})") from None


def add_masked(run: Run, inputs: list[SignedInput], elements: int) -> Codes:
    """Return the sum of some masked inputs, which is still masked."""
    sum_n = np.zeros(elements, run.secure_codes.dtype)
    for signed_input in inputs:
        masks.add(sum_n, np.frombuffer(signed_input.data, sum_n.dtype))
    return sum_n


def check_sums_of_groups(inputs: Sequence[SignedInput], run: Run, roster: Roster, _owner: int) -> None:
    """Check that each sum is one that its author's masking group may have opened."""
    grouping = divide_roster(run, roster)
    for signed_input in inputs:
        author = roster.index[signed_input.statement.author]
        if signed_input.is_sum and not grouping.may_open(grouping.group_of(author), signed_input.indices):
            raise ProtocolError("a sum of another group than its author's, or of too few of its members")
