"""Holds what a peer that does not vote keeps in memory instead of writing it to its disk.

The voters have every decided round on their disks, so any other peer can get the state from them again after a crash.
While such a peer *defers* its writes, its state folder has all commit records, but leads only to the state of its last
checkpoint. `checkpoints.py` decides when that is so, and brings the disk up to date before the peer votes or leaves.
"""

from collections.abc import Sequence

from swarm.storage.write_budget import RESULTS_IN_MEMORY
from swarm.vector.grid import Buffer


class DeferredWrites:
    """The newest results that were not written, and how far the disk is behind. All of it ends with the process."""

    def __init__(self, *, is_active: bool = False) -> None:
        self.is_active = is_active
        """Whether results and large downloads stay in memory."""
        self.unsaved_round: int | None = None
        """The last round whose results or downloaded state were not written, or None if the disk lacks nothing."""
        self._results: dict[tuple[int, bytes], bytes] = {}

    def keep_results(self, round_number: int, digest: bytes, results: Sequence[Buffer]) -> None:
        """Copy the results of the value with this digest for peers that are late, and forget the oldest ones."""
        self.unsaved_round = round_number
        self._results.pop((round_number, digest), None)
        if len(self._results) == RESULTS_IN_MEMORY:
            del self._results[next(iter(self._results))]
        self._results[round_number, digest] = b"".join(results)

    def clear(self) -> None:
        """Forget everything, because its chain is abandoned, perhaps for having seen withdrawn data."""
        self.unsaved_round = None
        self._results.clear()

    def results(self, round_number: int, digest: bytes) -> bytes | None:
        """Return all results of a value, or None if they are not here."""
        return self._results.get((round_number, digest))

    def results_after(self, round_number: int) -> dict[tuple[int, bytes], bytes]:
        """Return the results of later rounds, by their round and their value's digest."""
        return {(number, digest): data for (number, digest), data in self._results.items() if number > round_number}

    def load_result(self, round_number: int, digest: bytes, offset: int, length: int) -> bytes | None:
        """Return a range of the results of a value, or None if they are not here."""
        data = self.results(round_number, digest)
        return None if data is None else data[offset : offset + length]
