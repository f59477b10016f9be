"""`tapestry eval` and `tapestry sample` on one small simulated card. `test_on_device.py` runs this file."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from simulated_device import KIND, machine
from simulated_device.driver import DRIVER
from simulated_device.kernels import PRODUCTS

from peers.machine.device import probe
from peers.models.lora.adapter import add_adapter
from peers.models.lora.frozen import freeze
from peers.tools.export.loading import open_folder
from peers.tools.export.placement import Placement
from swarm.charter.model import Adapter
from swarm.errors import DeviceError
from tests.lab.gpu import checks
from tests.unit.peers.tools.export.adopted_run import make_chat_model, tapestry_json, write_adopted_state_folder
from tests.unit.peers.tools.export.quiz import EXAM_ROWS, write_quiz_task
from tests.unit.peers.training.on_device.simulated_card import end_game, fail_allocation, set_game_memory, start_game

TEXT = "The river runs through the town, and the town lives by the river. " * 3


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_chat_model(tmp_path_factory.mktemp("judging") / "checkpoint")


@pytest.fixture(autouse=True)
def free_card() -> Iterator[None]:
    yield
    DRIVER.fraction = 1.0
    end_game()


def sample(checkpoint: Path, *options: str) -> dict[str, Any]:
    return tapestry_json("sample", checkpoint, "The river", "--plain", "--greedy", "--max-tokens", 3, *options)


def test_the_check_of_make_gpu_passes() -> None:
    PRODUCTS.clear()

    report = checks.eval_and_sample(probe())

    assert (report["device"], report["precision"]) == (KIND, "bf16")
    assert torch.bfloat16 in PRODUCTS


def test_round_0_is_scored_with_its_own_weights(checkpoint: Path, tmp_path: Path) -> None:
    state = write_adopted_state_folder(tmp_path / "state", checkpoint)
    (tmp_path / "text.txt").write_text(TEXT)
    command = ("eval", state, "--text", tmp_path / "text.txt", "--initial-weights", checkpoint)

    on_card = tapestry_json(*command)
    on_cpu = tapestry_json(*command, "--device", "cpu")

    assert on_card["device"] == KIND
    assert on_card["loss"] != on_card["round0"]["loss"]
    assert on_card["loss"] == pytest.approx(on_cpu["loss"], rel=0.01)
    assert on_card["round0"]["loss"] == pytest.approx(on_cpu["round0"]["loss"], rel=0.01)


def test_a_task_runs_on_the_card_and_moves_to_the_cpu_if_memory_runs_out(checkpoint: Path, tmp_path: Path) -> None:
    exam = tmp_path / "exam.jsonl"
    exam.write_text("".join(json.dumps(row) + "\n" for row in EXAM_ROWS))
    command = ("eval", checkpoint, "--tasks", write_quiz_task(exam), "--limit", 2)

    on_card = tapestry_json(*command)
    with fail_allocation(100):
        moved = tapestry_json(*command)

    assert (on_card["device"], moved["device"]) == (KIND, "cpu")
    assert on_card["tasks"][0]["examples"] == moved["tasks"][0]["examples"] == 2


def test_an_adapter_computes_on_the_card(checkpoint: Path) -> None:
    loaded = open_folder(str(checkpoint))
    freeze(loaded.model)
    add_adapter(loaded.model, Adapter(rank=1, alpha=2, targets=("q_proj", "v_proj")))

    def logits(placed: Any) -> torch.Tensor:
        with torch.no_grad():
            return placed.model(input_ids=torch.tensor([[1, 2, 3]], device=placed.model.device)).logits

    on_card = Placement(KIND, pytest.fail).run(loaded, logits)

    assert on_card.device.type == KIND
    assert torch.allclose(on_card.cpu(), logits(loaded), atol=0.05 * float(on_card.abs().max()))


@pytest.mark.parametrize("allocation", [20, 200], ids=["while copying", "while writing"])
def test_the_cpu_takes_over_if_memory_runs_out(checkpoint: Path, allocation: int) -> None:
    with fail_allocation(allocation):
        result = sample(checkpoint)

    assert result["device"] == "cpu"
    assert result["tokens"] == sample(checkpoint, "--device", "cpu")["tokens"]
    [warning] = result["warnings"]
    assert "the CPU computes, because the model does not fit into the memory of Simulated GPU" in warning


def test_a_named_device_is_never_replaced(checkpoint: Path) -> None:
    placement = Placement(KIND, pytest.fail)
    start_game(leaving_bytes=100)

    with pytest.raises(DeviceError, match=r"does not fit .* give --device cpu"):
        placement.run(open_folder(str(checkpoint)), lambda loaded: None)


def test_the_cpu_takes_over_if_the_driver_is_broken(checkpoint: Path) -> None:
    set_game_memory(machine.BROKEN)

    [warning] = sample(checkpoint)["warnings"]

    assert "the CPU computes, because the accelerator does not start" in warning
