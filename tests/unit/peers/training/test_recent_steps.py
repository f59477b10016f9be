"""Tests the mean of a peer's recent steps, which it keeps for builds."""

import math
from pathlib import Path

import numpy as np
import pytest

from peers.training.state.files import RECENT_STEPS_FILE, remove_saved_state
from peers.training.state.recent_steps import RecentSteps, RecentStepsWriter, read_recent_steps
from swarm.vector.grid import Fragments, Grid

GRID = Grid(elements=10, chunk_elements=4)
WHOLE = Fragments(GRID)
UPDATE_N = np.arange(10, dtype=np.float32)
DIGESTS = ["these files"]


def read(folder: Path, fragments: Fragments = WHOLE) -> RecentSteps | None:
    return read_recent_steps(folder / RECENT_STEPS_FILE, fragments, DIGESTS)


def test_older_steps_weigh_less_also_after_a_restart(tmp_path: Path) -> None:
    RecentStepsWriter(tmp_path, WHOLE, DIGESTS).add(1, UPDATE_N, steps=20)
    RecentStepsWriter(tmp_path, WHOLE, DIGESTS).add(2, -2 * UPDATE_N, steps=100)

    recent = read(tmp_path)

    assert recent is not None
    steps = 20 / math.e + 100
    assert recent.steps == pytest.approx([steps])
    assert recent.mean_N[:] == pytest.approx((UPDATE_N / math.e - 2 * UPDATE_N) / steps)


def test_update_changes_only_its_fragment(tmp_path: Path) -> None:
    fragments = Fragments(GRID, count=2)
    writer = RecentStepsWriter(tmp_path, fragments, DIGESTS)

    writer.add(1, 2 * UPDATE_N, steps=2)
    writer.add(2, -4 * UPDATE_N, steps=4)
    writer.add(3, UPDATE_N, steps=0)

    recent = read(tmp_path, fragments)
    assert recent is not None
    assert recent.steps == (2, 4)
    assert recent.mean_N[:].tolist() == [0, 1, 2, 3, 0, -1, -2, -3, 4, 5]


@pytest.mark.parametrize("cause", ["other files", "damage", "rollback"])
def test_mean_begins_anew(cause: str, tmp_path: Path) -> None:
    RecentStepsWriter(tmp_path, WHOLE, ["other files"] if cause == "other files" else DIGESTS).add(1, -UPDATE_N, 5)
    writer = RecentStepsWriter(tmp_path, WHOLE, DIGESTS)
    path = tmp_path / RECENT_STEPS_FILE
    if cause == "damage":
        path.write_bytes(path.read_bytes()[:-1])
    elif cause == "rollback":
        remove_saved_state(tmp_path)
    assert read(tmp_path) is None

    writer.add(2, UPDATE_N, steps=1)

    recent = read(tmp_path)
    assert recent is not None
    assert recent.mean_N[:].tolist() == UPDATE_N.tolist()


def test_steps_of_abandoned_rounds_are_forgotten_even_if_the_file_remains(tmp_path: Path) -> None:
    writer = RecentStepsWriter(tmp_path, WHOLE, DIGESTS)
    writer.add(9, -UPDATE_N, steps=1)

    writer.add(3, UPDATE_N, steps=1)

    recent = read(tmp_path)
    assert recent is not None
    assert recent.mean_N[:].tolist() == UPDATE_N.tolist()


def test_diverged_update_leaves_a_finite_mean(tmp_path: Path) -> None:
    update_N = np.array([math.nan, math.inf] * 5, np.float32)

    RecentStepsWriter(tmp_path, WHOLE, DIGESTS).add(1, update_N, steps=1)

    recent = read(tmp_path)
    assert recent is not None
    assert not recent.mean_N[:].any()
