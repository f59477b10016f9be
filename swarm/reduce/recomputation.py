"""Computes a signed mean again from its inputs, to find out whether its owner has forged it (`reduce.verified`).

The owner's statement names the digest of the mean, and that of its list of inputs, which in turn names the digest of
every input. Once all these digests match, whatever is wrong rests on the owner's own signature. The statement and the
inputs are then a proof that convinces anybody, whoever has supplied them. Bytes that do not match prove nothing.

Shape letters: n elements of the chunk, K blocks of the round's fragment.
"""

from dataclasses import replace
from itertools import zip_longest

import numpy as np

from swarm.chain.records import lacks_weight
from swarm.chain.roster import Roster, result_digest
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.exact_mean import SignedInput, add_carried_error, apply_scale, average, is_masked
from swarm.reduce.grouping import divide_roster
from swarm.reduce.input_limits import InputLimits, exceeds, max_carried_rms
from swarm.reduce.inspector import measure_rms
from swarm.reduce.kept_inputs import MeanInputs
from swarm.reduce.mean_limiting import MAX_QUANTISATION_GROWTH, rms_of
from swarm.reduce.secure.group_codes import GroupCodes
from swarm.vector import masks
from swarm.vector.codec_base import Encoded
from swarm.vector.grid import Buffer, Vector, check_size
from swarm.vector.secure_codes import Codes, pack_ranges


class UnverifiableError(Exception):
    """A mean cannot be recomputed, because its inputs are missing or are not those that its owner has signed."""


def _check_digests(inputs: MeanInputs) -> None:
    """Check that the bytes of all inputs are those that the list names, and raise UnverifiableError otherwise."""
    verified = inputs.verified
    # Each entry is checked with its own bitmap, or an owner could list one sum again for peers that are not in it.
    bitmaps = [signed_input.bitmap for signed_input in verified.inputs]
    for digest, bitmap in zip_longest(verified.digests, bitmaps, fillvalue=b""):
        data = inputs.data.get(digest)
        if data is None or digest != result_digest(bitmap, data):
            raise UnverifiableError("an input is not the one that its list names")


class Recomputation:
    """Recomputes the means of one roster. Its methods may run in threads.

    Args:
        ranges_K: The clipping ranges of the round's secure sums, or None if its means are plain.
    """

    def __init__(self, run: Run, roster: Roster, ranges_K: Vector | None) -> None:
        self._run = run
        self._roster = roster
        self._ranges_K = ranges_K
        self._limits = InputLimits(run, roster)
        self.packed_ranges = b"" if ranges_K is None else pack_ranges(ranges_K)

    def find_fault(self, statement: wire.MeanMade, inputs: MeanInputs) -> str:
        """Describe what is wrong with a mean, to complete "the mean ...", or return "" if it follows from its inputs.

        Raises:
            UnverifiableError: The inputs are not those that the statement commits to.
        """
        _check_digests(inputs)
        try:
            data = self._recompute(statement, inputs)
        except (ProtocolError, ValueError) as error:  # a codec raises ValueError for values that it cannot encode
            return str(error)
        if result_digest(self._roster.bitmap(inputs.verified.indices), data) != statement.digest:
            return "is not the mean of the updates that it lists"
        return ""

    def _recompute(self, statement: wire.MeanMade, mean_inputs: MeanInputs) -> Encoded:
        """Return the bytes of an honest owner's mean. Raises ProtocolError if no honest owner has such inputs."""
        run = self._run
        verified = mean_inputs.verified
        elements = run.grid.length(statement.chunk)
        inputs = [replace(entry, data=mean_inputs.data[entry.digest]) for entry in verified.inputs]
        self._check_encodings(inputs, elements)
        if not statement.is_sum and lacks_weight(run, self._roster, verified.indices):
            raise ProtocolError("counts too few of the updates")

        masked = [signed_input for signed_input in inputs if is_masked(run, signed_input)]
        if statement.is_sum and run.sums_stay_masked:
            return _add_masked(run, masked, elements).tobytes()

        codec = run.codec if statement.is_sum else run.result_codec
        mean_n = np.zeros(elements, np.float32)
        if not inputs:
            return codec.encode(mean_n)
        if masked:
            self._unmask(statement.chunk, masked, mean_inputs.data.get(verified.self_masks, b""), mean_n)
        if run.is_guarded:
            self._check_lengths(statement, inputs, elements)
        average(run, self._roster, inputs, mean_n)

        if verified.carried_error:
            carried_error = mean_inputs.data[verified.carried_error]
            # Malformed bytes measure as NaN, which exceeds every limit.
            carried_rms = measure_rms(run.result_codec, carried_error, elements)
            if exceeds(carried_rms, max_carried_rms(codec.name, rms_of(mean_n))):
                raise ProtocolError("includes a larger error from earlier rounds than quantising can cause")
            add_carried_error(run, mean_n, carried_error)
        apply_scale(mean_n, verified.scale)
        # An honest owner scales a mean only down to its limit, and otherwise keeps its full length.
        if verified.scale != 1 and exceeds(statement.max_rms / MAX_QUANTISATION_GROWTH, rms_of(mean_n)):
            raise ProtocolError("is scaled down further than its limit demands")
        return codec.encode(mean_n)

    def _check_encodings(self, inputs: list[SignedInput], elements: int) -> None:
        try:
            for signed_input in inputs:
                if is_masked(self._run, signed_input):
                    check_size(signed_input.data, self._run.secure_codes.dtype.itemsize * elements)
                else:
                    self._run.codec.check(signed_input.data, elements)
        except ProtocolError as error:
            raise ProtocolError(f"counts a malformed input ({error})") from None

    def _check_lengths(self, statement: wire.MeanMade, inputs: list[SignedInput], elements: int) -> None:
        lengths_rms = [measure_rms(self._run.codec, signed_input.data, elements) for signed_input in inputs]
        fault = self._limits.find_fault(inputs, lengths_rms, statement.max_rms / MAX_QUANTISATION_GROWTH)
        if fault:
            raise ProtocolError(fault)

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

        group = indices
        if run.masks_in_groups:
            grouping = divide_roster(run, roster)
            group = grouping.group_of(min(indices))
            if not grouping.may_open(group, indices):
                raise ProtocolError("counts parts of several groups, or of too few of a group's members")
        for self_mask in revealed.values():
            if sorted(other for other, _ in self_mask.pair_seeds) != sorted(group - indices):
                raise ProtocolError("counts other parts than those that its senders have listed")

        ranges = run.secure_codes.ranges_of(self._ranges_K, run.grid.bounds(chunk))
        sum_n = _add_masked(run, masked, out_n.size)
        if not GroupCodes(run, roster, group).open_sum(chunk, sum_n, revealed, ranges, out_n):
            raise ProtocolError("is no sum of updates when its masks are off")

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


def _add_masked(run: Run, inputs: list[SignedInput], elements: int) -> Codes:
    sum_n = np.zeros(elements, run.secure_codes.dtype)
    for signed_input in inputs:
        masks.add(sum_n, np.frombuffer(signed_input.data, sum_n.dtype))
    return sum_n
