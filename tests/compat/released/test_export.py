"""Today's `tapestry export` takes the model from a release's state folder."""

from pathlib import Path

import numpy as np

from peers.models.weights import flatten_parameters, load_model
from swarm.storage.shared_base import EXPORT
from tests.command_line import tapestry
from tests.compat.released.stored import PEERS, StoredRelease


def test_an_export_has_the_weights_that_the_release_wrote(stored: StoredRelease, tmp_path: Path) -> None:
    state = stored.folder / min(PEERS)
    tapestry("export", state, "--out", tmp_path / "model")
    assert np.array_equal(
        flatten_parameters(load_model(tmp_path / "model")), flatten_parameters(load_model(state / EXPORT))
    )
