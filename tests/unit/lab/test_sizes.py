"""Predicted memory beside torch's memory tracker."""

from dataclasses import replace

import pytest

from peers.machine.accelerator import MemoryMode
from peers.machine.trainer_memory import DRIVER_BYTES
from tests.lab.sizes import rung_tracker
from tests.lab.sizes.cases import Case
from tests.lab.sizes.rows import MODELS, ROWS, TOLERANCE, Row
from tests.lab.sizes.tracker import peak_bytes
from tests.long import LAB, LONG

IN_CI = ("Llama-3.2-1B", "Llama-3.1-8B")
"""One whole model with a tied head, and one sharded model with a head of its own."""
SIZES = [pytest.param(row, marks=() if row.like in IN_CI else LAB) for row in ROWS]


@LONG
@pytest.mark.parametrize("row", SIZES, ids=lambda row: f"{row.like} on {row.devices}")
def test_the_trainers_step_takes_the_predicted_memory(row: Row) -> None:
    tracked = peak_bytes(row)
    assert row.tensor_bytes == pytest.approx(tracked, rel=TOLERANCE)
    if row.devices == 8:
        assert tracked + DRIVER_BYTES < 24e9, "8 billion parameters fit eight cards of 24 GB"


@LONG
@pytest.mark.parametrize("memory_mode", ["lean", "streamed"])
def test_the_lower_memory_modes_take_the_predicted_memory(
    memory_mode: MemoryMode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two layers of Llama-3.2-1B; `make lab NAME=rung_sizes` counts whole models."""
    monkeypatch.setitem(MODELS, "shallow", replace(MODELS["Llama-3.2-1B"], layers=2, words=65_536))
    case = Case("shallow", 12, 16, memory_mode)
    found = rung_tracker.tracked(case.charter, memory_mode, 12 * 10**9)
    assert (case.device_bytes, case.host_bytes) == pytest.approx(tuple(found), rel=TOLERANCE)
