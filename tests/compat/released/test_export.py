"""Tests that today's `tapestry export` gets the model out of a state folder that an earlier release wrote."""

from pathlib import Path

import numpy as np

from swarm.storage.shared_base import EXPORT
from tests.command_line import tapestry
from tests.compat.released.stored import StoredRelease
from tests.long import LONG


@LONG
def test_an_export_has_the_weights_that_the_release_wrote(stored: StoredRelease, tmp_path: Path) -> None:
    from peers.models.weights import flatten_parameters, load_model  # the quick tests do without torch

    state = stored.folder / "state1"
    saved_by_release = flatten_parameters(load_model(state / EXPORT))  # a peer saves its model there when it stops

    tapestry("export", state, "--out", tmp_path / "model")

    exported = flatten_parameters(load_model(tmp_path / "model"))
    assert np.array_equal(exported, saved_by_release)
