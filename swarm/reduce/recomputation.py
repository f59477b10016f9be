"""Computes a signed mean again from its inputs, to find out whether its owner has forged it (`reduce.verified`).

The owner's statement names the digest of the mean, and that of its list of inputs, which in turn names the digest of
every input. Once all these digests match, whatever is wrong rests on the owner's own signature. The statement and the
inputs are then a proof that convinces anybody, whoever has supplied them. Bytes that do not match prove nothing.

Shape letter: n elements of the chunk.
"""

from dataclasses import replace
from itertools import zip_longest

import numpy as np

from swarm.chain.records import lacks_weight
from swarm.chain.roster import Roster, result_digest
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.exact_mean import SignedInput, add_carried_error, apply_scale, average
from swarm.reduce.input_limits import InputLimits, exceeds
from swarm.reduce.inspector import measure_rms
from swarm.reduce.kept_inputs import MeanInputs
from swarm.reduce.mean_limiting import MAX_QUANTISATION_GROWTH, rms_of
from swarm.vector.codec_base import Encoded
from swarm.vector.grid import Vector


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
    """Recomputes the plain means of one roster. Its methods may run in threads."""

    def __init__(self, run: Run, roster: Roster) -> None:
        self._run = run
        self._roster = roster
        self._limits = InputLimits(run, roster)
        self.packed_ranges = b""
        """The clipping ranges that a proof has to include, which only secure sums have."""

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
        try:
            for signed_input in inputs:
                self._check_encoding(signed_input, elements)
        except ProtocolError as error:
            raise ProtocolError(f"counts a malformed input ({error})") from None
        if not statement.is_sum and lacks_weight(run, self._roster, verified.indices):
            raise ProtocolError("counts too few of the updates")
        return self._encode_mean(statement, inputs, mean_inputs)

    def _encode_mean(self, statement: wire.MeanMade, inputs: list[SignedInput], mean_inputs: MeanInputs) -> Encoded:
        run = self._run
        verified = mean_inputs.verified
        elements = run.grid.length(statement.chunk)
        codec = run.codec if statement.is_sum else run.result_codec
        mean_n = np.zeros(elements, np.float32)
        if not inputs:
            return codec.encode(mean_n)
        self._average(statement, inputs, mean_inputs, mean_n)

        if verified.carried_error:
            carried_error = mean_inputs.data[verified.carried_error]
            # Malformed bytes measure as NaN, which exceeds every limit.
            carried_rms = measure_rms(run.result_codec, carried_error, elements)
            if exceeds(carried_rms, codec.max_error_share * rms_of(mean_n)):
                raise ProtocolError("includes a larger error from earlier rounds than quantising can cause")
            add_carried_error(run, mean_n, carried_error)
        apply_scale(mean_n, verified.scale)
        # An honest owner scales a mean only down to its limit, and otherwise keeps its full length.
        if verified.scale != 1 and exceeds(statement.max_rms / MAX_QUANTISATION_GROWTH, rms_of(mean_n)):
            raise ProtocolError("is scaled down further than its limit demands")
        return codec.encode(mean_n)

    def _check_encoding(self, signed_input: SignedInput, elements: int) -> None:
        self._run.codec.check(signed_input.data, elements)

    def _average(
        self, statement: wire.MeanMade, inputs: list[SignedInput], mean_inputs: MeanInputs, out_n: Vector
    ) -> None:
        """Write the weighted mean of some well-formed inputs to `out_n`."""
        if self._run.is_guarded:
            self._check_lengths(statement, inputs, out_n.size)
        average(self._run, self._roster, inputs, out_n)

    def _check_lengths(self, statement: wire.MeanMade, inputs: list[SignedInput], elements: int) -> None:
        lengths_rms = [measure_rms(self._run.codec, signed_input.data, elements) for signed_input in inputs]
        fault = self._limits.find_fault(inputs, lengths_rms, statement.max_rms / MAX_QUANTISATION_GROWTH)
        if fault:
            raise ProtocolError(fault)
