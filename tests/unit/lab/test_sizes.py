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


@LONG
@pytest.mark.parametrize("model", MODELS_IN_CI)
def test_the_trainers_step_takes_the_predicted_memory(model: str) -> None:
    """Tracking takes time for each layer. With few layers, an error in their size shows less, so less is tolerated."""
    whole = MODELS[model]
    shallow = replace(whole, layers=3)
    tolerance = TOLERANCE * shallow.layers / whole.layers

    tracked_bytes = peak_bytes(shallow)

    # The prediction must also hold for torch 2.13, whose peak has one more float32 shard of the embedding's gradient.
    shard_bytes = 4 * whole.vocabulary_size * whole.width / whole.devices if whole.devices > 1 else 0
    assert (1 - tolerance) * tracked_bytes <= shallow.tensor_bytes <= (1 + tolerance) * tracked_bytes + shard_bytes


def test_eight_billion_parameters_are_predicted_to_fit_eight_cards_of_24_gb() -> None:
    assert MODELS["Llama-3.1-8B"].tensor_bytes + DRIVER_BYTES < 24 * GB


@LAB
@pytest.mark.parametrize("row", ROWS, ids=lambda row: f"{row.like} on {row.devices}")
def test_whole_models_take_the_predicted_memory(row: Row) -> None:
    tracked_bytes = peak_bytes(row)

    assert row.tensor_bytes == pytest.approx(tracked_bytes, rel=TOLERANCE)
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
