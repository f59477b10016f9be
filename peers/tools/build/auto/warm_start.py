"""Starts an automatic build from what the peer's trainer has saved: its optimizer's state and its recent steps.

Both derive from the files that the peer has trained on. They are used only if the build trains on all of those files
too, so that no data set which is only for the run enters a build in this way.

Shapes: N elements of the run's flat vector, R rows and C columns of one of an adapter's factors, K its rank.
"""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from peers.models.model import vector_parameters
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
from swarm.vector.flatten import tensor_spans

_FLATTENING = 0.75
"""How far each singular value moves towards the root mean square of all of them."""
_MAX_SPECTRAL_SHARE = 0.6
"""The most that remains of the largest singular value. At a very low rank, flattening alone would hardly lower it."""
_MAX_GROWTH = 10.0
"""A singular value grows by at most this factor, because the direction of a tiny one is only rounding error."""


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


def repeat_recent_steps(job: AutoBuild, learner: Learner, build_steps: int, out: Path) -> int:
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
        for factor in tensor_spans(vector_parameters(learner.model)):
            part = slice(factor.start, factor.stop)
            mean_RC = recent.mean_N[part].reshape(len(factor.whole), -1)
            step_RC = flatten_spectrum(mean_RC)
            moved_N[part] = base_N[part] - np.float32(repeats) * step_RC.ravel()
    return repeats


def flatten_spectrum(step_RC: NDArray[np.float32]) -> NDArray[np.float32]:
    """Return a step with the same singular vectors, and with singular values that are closer to each other.

    A few directions dominate a peer's mean step, and repeating them soon overshoots. The many weak directions can be
    followed much further.
    """
    if not np.isfinite(step_RC).all():
        return step_RC  # it has no decomposition, and the first validation will reject it

    left_RK, values_K, right_KC = np.linalg.svd(step_RC, full_matrices=False)
    root_mean_square = np.sqrt(np.mean(np.square(values_K)))
    flattened_K = values_K + _FLATTENING * (root_mean_square - values_K)
    limits_K = np.minimum(_MAX_GROWTH * values_K, _MAX_SPECTRAL_SHARE * values_K.max())
    return (left_RK * np.minimum(flattened_K, limits_K)) @ right_KC


def _digests_of_peer(job: AutoBuild) -> Sequence[str]:
    """Return the digests of a trainer that has had exactly those of the build's files that are for the run too."""
    shared = {dataset.name for dataset in job.data.rules.datasets if Use.SHARED_BASE in dataset.uses}
    files = [file.path for file in job.data.trained if file.dataset in shared]
    # A trainer without files of its own has trained on the run's text.
    return usable_digests(job.charter, files, "full") if files else ()
