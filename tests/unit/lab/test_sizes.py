"""Tests Tapestry's prediction of a trainer's memory against torch's memory tracker, for the shapes of real models.

A `Row` describes a model with the shape of the open model `row.like`, trained on `row.devices` cards.
"""

from dataclasses import replace

import pytest

from peers.machine.accelerator import MemoryMode
from peers.machine.trainer_memory import DRIVER_BYTES
from tests.lab.sizes import mode_tracker
from tests.lab.sizes.cases import Case
from tests.lab.sizes.rows import MODELS, ROWS, TOLERANCE, Row
from tests.lab.sizes.tracker import peak_bytes
from tests.long import LAB, LONG

GB = 10**9
MODELS_IN_CI = ("Llama-3.2-1B", "Llama-3.1-8B")
"""One model that fits a card and has a tied head, and one that is sharded and has a head of its own."""
ROWS_WITH_MARKS = [pytest.param(row, marks=() if row.like in MODELS_IN_CI else LAB) for row in ROWS]


@LONG
@pytest.mark.parametrize("row", ROWS_WITH_MARKS, ids=lambda row: f"{row.like} on {row.devices}")
def test_the_trainers_step_takes_the_predicted_memory(row: Row) -> None:
    predicted_bytes = row.tensor_bytes

    tracked_bytes = peak_bytes(row)

    assert predicted_bytes == pytest.approx(tracked_bytes, rel=TOLERANCE)
    if row.devices == 8:
        assert tracked_bytes + DRIVER_BYTES < 24 * GB, "8 billion parameters must fit eight cards of 24 GB"


@LONG
@pytest.mark.parametrize("memory_mode", ["lean", "streamed"])
def test_the_lower_memory_modes_take_the_predicted_memory(
    memory_mode: MemoryMode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """To be quick, this uses two layers of Llama-3.2-1B and a smaller vocabulary. The lab tracks whole models."""
    monkeypatch.setitem(MODELS, "shallow", replace(MODELS["Llama-3.2-1B"], layers=2, vocabulary_size=65_536))
    prediction = Case("shallow", gpu_gb=12, memory_gb=16, memory_mode=memory_mode)

    device_bytes, host_bytes = mode_tracker.track_step(prediction.charter, memory_mode, prediction.gpu_gb * GB)

    assert prediction.device_bytes == pytest.approx(device_bytes, rel=TOLERANCE)
    assert prediction.host_bytes == pytest.approx(host_bytes, rel=TOLERANCE)
