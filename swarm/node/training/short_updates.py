"""Keeps short updates out of secure sums, because they would hide the other members' updates badly.

If two of three updates in a sum were tiny, the sum would nearly equal the third. So an update must hold at least half
of the steps that the charter plans for it. A trainer *holds back* a shorter one, whose steps then count later.
Anybody can repeat the training on the run's open replay corpus, so only the remaining share of each step counts.

With several *fragments*, each round averages one part of the model. Its update holds all steps since that fragment's
last update, so the steps are planned and counted for each fragment.
"""

import math

from swarm.charter.manifest import Charter


def min_update_steps(charter: Charter, round_number: int) -> int:
    """Return the fewest inner steps that an update for a round must hold, which is 0 in a run without the rule."""
    if not charter.refuses_short_updates:
        return 0
    training = charter.training
    # In the first pass over the fragments, only as many rounds have gone by as the round's number says.
    planned_steps = training.round_steps * min(round_number, training.fragments)
    replay = charter.data.replay
    private_share = 1 if replay is None else 1 - replay.share
    return math.ceil(planned_steps / 2 / private_share)


class UnsentSteps:
    """Counts for each fragment the steps that a trainer has made since that fragment's last update.

    The methods take `new_steps`, which are the steps since the trainer's last update of any fragment.
    """

    def __init__(self, fragments: int) -> None:
        self._older_steps = [0] * fragments

    def count(self, fragment: int, new_steps: int) -> int:
        """Return the steps that an update of a fragment would hold."""
        return self._older_steps[fragment] + new_steps

    def note_update(self, fragment: int, new_steps: int) -> None:
        """Note that a fragment's update was made. Its new steps are still unsent in all other fragments."""
        self._older_steps = [steps + new_steps for steps in self._older_steps]
        self._older_steps[fragment] = 0

    def clear(self) -> None:
        """Note that the trainer has dropped all its steps."""
        self._older_steps = [0] * len(self._older_steps)
