"""Starts an automatic build from what the peer's trainer has saved: its optimizer's state and its recent steps.

Both derive from the files that the peer has trained on. They are used only if the build trains on all of those files
too, so that no data set which is only for the run enters a build in this way.

Shapes: N elements of the run's flat vector, n of a chunk.
"""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from peers.tools.build.auto.learner import Learner
from peers.tools.build.auto.schedule import count_repeats
from peers.tools.build.auto.vectors import new_vector, open_vector
from peers.tools.build.jobs import AutoBuild
from peers.training.state.files import RECENT_STEPS_FILE, STATE_FILE, UnusableError
from peers.training.state.inner_state import usable_digests
from peers.training.state.recent_steps import read_recent_steps
from peers.training.state.whole import load_whole
from swarm.charter.sizes import fragments_of
from swarm.sovereignty.uses import Use


def load_optimizer_state(job: AutoBuild, learner: Learner) -> bool:
    """Give the learner the state of the peer's optimizer, and return whether there was a usable one."""
    path = Path(job.trainer_state, STATE_FILE)
    if not path.is_file():
        return False
    step = learner.step
    step.make_states()
    try:
        load_whole(path, dict(learner.model.named_parameters()), step.inner, _digests_of_peer(job))
    except UnusableError:
        step.inner.state.clear()
        return False
    return True


def repeat_recent_steps(job: AutoBuild, build_steps: int, out: Path) -> int:
    """Write the Shared Base plus some repeats of the peer's mean step to `out`, and return their number.

    Nothing is written if that number is 0.

    Raises:
        StateError: The file cannot be written.
    """
    fragments = fragments_of(job.charter)
    recent = read_recent_steps(Path(job.trainer_state, RECENT_STEPS_FILE), fragments, _digests_of_peer(job))
    if recent is None:
        return 0
    rate_share = job.settings.learning_rate / job.charter.training.inner_lr
    repeats = count_repeats(min(recent.steps), build_steps, rate_share)
    if not repeats:
        return 0

    base_N = open_vector(Path(job.base))
    with new_vector(out, base_N.size) as moved_N:
        for chunk in range(fragments.whole.chunks):
            part = fragments.whole.bounds(chunk)
            moved_N[part] = base_N[part] - np.float32(repeats) * recent.mean_N[part]
    return repeats


def _digests_of_peer(job: AutoBuild) -> Sequence[str]:
    """Return the digests of a trainer that has had exactly those of the build's files that are for the run too."""
    shared = {dataset.name for dataset in job.data.rules.datasets if Use.SHARED_BASE in dataset.uses}
    files = [file.path for file in job.data.trained if file.dataset in shared]
    # A trainer without files of its own has trained on the run's text.
    return usable_digests(job.charter, files, "full") if files else ()
