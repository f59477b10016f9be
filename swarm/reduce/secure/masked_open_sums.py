"""Masked sums of an owner: adds parts modulo 2**16, and removes the self-masks when those of the whole circle are here.

If peers mask by region, an owner unmasks the sum of its own group, and then treats it like any mean. Sums from other
groups are means already. If all peers mask together, sums stay masked on their way up, and the root's owner unmasks the
total. A sum is complete only with the parts of all givers in its circle. It is never scaled to fewer.
"""

from collections.abc import Set

import numpy as np

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.open_sums import OpenSums
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.parts import MaskedParts
from swarm.reduce.secure.phases import Code
from swarm.vector import masks
from swarm.vector.grid import Buffer, Vector, check_size
from swarm.vector.secure_codes import WORD, Words
from swarm.vector.turns import on_loop


class MaskedOpenSums(OpenSums):
    """All open sums of one peer in one attempt."""

    def __init__(self, run: Run, roster: Roster, stage: SecureSumDriver, parts: MaskedParts) -> None:
        super().__init__(run, roster)
        self._contributors = stage.masking_groups.contributors
        self._stage = stage
        self._parts = parts
        self._sums: dict[int, Words] = {}
        self._in_sum: dict[int, set[int]] = {}

    def add_part(self, chunk: int, participant: int, data: Buffer) -> None:
        self._add(chunk, {participant}, data)

    def add_sum(self, participants: Set[int], passed: wire.Sum) -> None:
        if self._stage.masking_groups.is_across:
            self._add(passed.chunk, participants, passed.data)
        else:
            super().add_sum(participants, passed)

    def add_own(self, chunk: int, participant: int, x_n: Vector) -> None:
        open_sum = self._open_sum(chunk)
        if participant not in open_sum.settled:
            self._put(chunk, {participant}, self._parts.masked(chunk))

    def aside(self, passed: wire.Sum) -> wire.Sum:
        raise ProtocolError("a secure sum from an heir: no owner is replaced there")

    def waits_for(self, chunk: int, participants: Set[int]) -> Set[int]:
        missing = super().waits_for(chunk, participants)
        return missing | (self._stage.unknown & participants) if self._opens(participants) else missing

    def may_close(self, participants: Set[int]) -> bool:
        """Whether a sum over `seats` with all its parts may be closed: not while a self-mask is missing."""
        return not (self._opens(participants) and self._stage.unknown)

    def unmask(self, chunk: int, participants: Set[int]) -> bool:
        """Removes the masks from the circle's sum, if the owner for `seats` may see it.

        Ends the attempt and returns False if parts are missing or the result is no sum of updates.
        """
        if not self._stage.circle or not self._opens(participants):
            return True
        counted = frozenset(self._in_sum.pop(chunk, ()))
        if counted != self._stage.circle:
            absent = [self._roster.peers[participant] for participant in sorted(self._stage.circle - counted)]
            reason = f"chunk {chunk} was closed without the parts of {', '.join(absent)}"
            on_loop(self._stage.fail, Code.INCOMPLETE, reason)
            return False
        sum_n = self._sums.pop(chunk)
        weight = sum(self._roster.weights[participant] for participant in counted)
        codes = self._run.secure_codes
        masks.unmask(sum_n, self._stage.self_keys(chunk))
        if not codes.is_sum(sum_n, weight):
            on_loop(self._stage.fail, Code.OUT_OF_RANGE, f"chunk {chunk} is no sum of updates when its masks are off")
            return False
        open_sum = self._open_sum(chunk)
        sum_N = self._space(sum_n.size)
        codes.decode_sum(sum_n, self._stage.ranges(chunk), weight, sum_N)
        if open_sum.sum_N is None:
            open_sum.sum_N = sum_N
        else:
            open_sum.sum_N += sum_N
            self.recycle(sum_N)
        open_sum.counted |= counted
        return True

    def take_masked(self, chunk: int) -> tuple[frozenset[int], bytes]:
        """Closes a masked sum that goes up: the seats whose parts are in it, and its words."""
        sum_n = self._sums.pop(chunk, None)
        counted = frozenset(self._in_sum.pop(chunk, ()))
        self._open_sums.pop(chunk, None)
        return counted, np.zeros(self._run.grid.length(chunk), WORD).tobytes() if sum_n is None else sum_n.tobytes()

    def discard(self, chunk: int) -> None:
        self._sums.pop(chunk, None)
        self._in_sum.pop(chunk, None)
        super().discard(chunk)

    def _opens(self, participants: Set[int]) -> bool:
        """Whether the owner of a chunk for these seats removes the masks."""
        return self._stage.circle <= participants

    def _add(self, chunk: int, participants: Set[int], data: Buffer) -> None:
        length = self._run.grid.length(chunk)
        check_size(data, WORD.itemsize * length)
        open_sum = self._open_sum(chunk)
        if not participants <= self._stage.circle:
            raise ProtocolError("a masked part of a peer that is in no circle with this one")
        if not participants & open_sum.settled:
            self._put(chunk, participants, np.frombuffer(data, WORD))

    def _put(self, chunk: int, participants: Set[int], words_n: Words) -> None:
        sum_n = self._sums.get(chunk)
        if sum_n is None:
            self._sums[chunk] = words_n.astype(np.uint16)
        else:
            masks.add(sum_n, words_n)
        self._in_sum.setdefault(chunk, set()).update(participants)
        self._open_sum(chunk).settled |= participants
