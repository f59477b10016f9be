"""Keeps the steps that a job has made and not yet handed over when it ends, for the updates of the next job.

A round averages one *fragment* of the model, and a *pass* is one round for each fragment. So a job always has half a
pass of steps, on average, that no update holds yet. They cannot simply be sent when it ends, since the rounds of most
fragments are still far off, and some hold too few steps for a secure sum. Each fragment's part is therefore added to
the next job's first update of that fragment, as the node does with an update that has missed its round.

They are in a nameless file, so a restart of the gateway loses them, and cannot send them twice.

Shapes: N elements of the model.
"""

from collections.abc import Sequence

from peers.gateway.contract import Counts
from peers.gateway.scratch import FileVector
from swarm.node.training.update_states import MAX_MISSED


class LastSteps:
    """The unsent steps of the jobs that have ended. Each fragment's part can be taken once."""

    def __init__(self, fragment_count: int) -> None:
        self._fragment_count = fragment_count
        self._change_N: FileVector | None = None
        self._steps: dict[int, int] = {}
        """The steps in each fragment that has not been taken yet."""
        self._work = Counts()
        self._round = 0

    def keep(self, change_N: FileVector, steps: Sequence[int], work: Counts, round_number: int) -> None:
        """Replace all that is kept.

        Args:
            change_N: The weights before the steps, minus the weights after them.
            steps: The number of steps for each fragment.
            work: The part of them that no update of any fragment has reported.
        """
        self._change_N = change_N
        self._steps = {fragment: count for fragment, count in enumerate(steps) if count}
        self._work = work
        self._round = round_number

    def count(self, fragment: int) -> int:
        """Return the steps that are kept for a fragment."""
        return self._steps.get(fragment, 0)

    def take(self, fragment: int) -> tuple[FileVector | None, int, Counts]:
        """Give a fragment's steps up.

        Returns:
            The vector in which that fragment holds them, or None without any. Their number. And the unreported work.
        """
        steps = self._steps.pop(fragment, 0)
        taken = (self._change_N if steps else None, steps, self._work)
        self._work = Counts()
        if not self._steps:
            self.drop()
        return taken

    def drop_if_too_old(self, round_number: int) -> None:
        """Drop the steps once as many rounds have gone by as the node allows a late update."""
        if round_number > self._round + MAX_MISSED * self._fragment_count:
            self.drop()

    def drop(self) -> None:
        self._change_N = None
        self._steps = {}
        self._work = Counts()
