"""What an adapter run needs of a machine, and the precision that a peer chooses for the frozen weights."""

import json
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from peers.founding import summary
from peers.machine.accelerator import FrozenFormat
from peers.machine.adapter_memory import frozen_bytes
from peers.machine.decoder_shape import shape_of
from peers.machine.fit import PlannedPeer, check_fit
from peers.machine.memory_plan import choose_adapter_layout, is_sharded
from peers.machine.needs import needs_of
from peers.machine.resources import Resources
from peers.machine.trainer_memory import AdapterLayout, TrainerSetup
from peers.models.lora.frozen import load_adapted
from peers.tools.doctor.needs import plan_here
from peers.tools.doctor.needs import run_findings as doctor_needs
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.charter.model import Adapter
from swarm.errors import DeviceError
from tests.lab.adapter_memory.cases import GPU_BAR_BYTES, LARGE, MEMORY_BAR_BYTES, Case
from tests.lab.adapter_memory.tracker import peak_bytes
from tests.lab.sizes.rows import TOLERANCE
from tests.long import LONG
from tests.unit.peers.machine.charters import large_charter
from tests.unit.peers.models.architectures import write_tiny_checkpoint

GB = 10**9
CHARTER = Case(LARGE, "nf4").charter


def card(size_gb: int) -> TrainerSetup:
    return TrainerSetup(on_accelerator=True, device_bytes=size_gb * GB)


@pytest.fixture
def checked(monkeypatch: pytest.MonkeyPatch) -> Path:
    """The path of a file that holds `CHARTER`."""
    monkeypatch.setattr("swarm.charter.files.read", lambda _: type("Read", (), {"charter": CHARTER}))
    return Path("charter.toml")


@LONG
def test_the_step_takes_the_predicted_memory() -> None:
    case = Case(replace(LARGE, layers=2), "nf4")
    assert case.tensor_bytes == pytest.approx(peak_bytes(case), rel=TOLERANCE / 5)


@pytest.mark.parametrize("has_bf16", [True, False])
def test_an_8_b_llama_fits_a_gaming_pc(has_bf16: bool) -> None:
    needs = needs_of(CHARTER, replace(card(12), has_bf16=has_bf16))
    assert needs.frozen == "nf4"
    assert needs.parameters == 41_943_040
    assert 8 * GB < needs.accelerator_bytes < GPU_BAR_BYTES
    assert needs.memory_bytes < MEMORY_BAR_BYTES
    assert not summary.small_pc_warnings(CHARTER, 12)
    assert summary.small_pc_warnings(CHARTER, 8)


@pytest.mark.parametrize(
    ("setup", "wanted"),
    [
        (card(24), AdapterLayout("bf16", "bf16", uses_checkpointing=True)),
        (replace(card(24), frozen="nf4", has_bf16=False), AdapterLayout("nf4", "fp32", uses_checkpointing=True)),
        (replace(card(16), devices=4, split="parts"), AdapterLayout("nf4", "bf16", uses_checkpointing=True)),
        (TrainerSetup(memory_bytes=128 * GB), AdapterLayout("bf16", "bf16", uses_checkpointing=False)),
        (TrainerSetup(memory_bytes=28 * GB, has_bf16=False), AdapterLayout("bf16", "fp32", uses_checkpointing=True)),
        (TrainerSetup(memory_bytes=16 * GB), AdapterLayout("nf4", "bf16", uses_checkpointing=True)),
    ],
)
def test_peer_chooses_the_best_adapter_layout_that_fits(setup: TrainerSetup, wanted: AdapterLayout) -> None:
    assert choose_adapter_layout(CHARTER, setup) == wanted
    assert not is_sharded(CHARTER, setup)


def test_a_cpu_multiplies_other_checkpoints_in_float32() -> None:
    charter: Charter = msgspec.structs.replace(CHARTER, model=msgspec.structs.replace(CHARTER.model, dtype="float16"))
    assert choose_adapter_layout(charter, TrainerSetup()).precision == "fp32"


def test_a_refusal_names_what_would_fit(checked: Path) -> None:
    def check(size_gb: int, setup: TrainerSetup) -> list[str]:
        return check_fit(
            checked, PlannedPeer(resources=Resources(memory_bytes=16 * GB, accelerator_bytes=size_gb * GB), setup=setup)
        )

    assert check(12, card(12)) == []
    assert "--split parts has no effect" in check(12, replace(card(12), split="parts"))[0]
    with pytest.raises(DeviceError, match="it fits with --frozen nf4"):
        check(12, replace(card(12), frozen="bf16"))
    with pytest.raises(DeviceError, match=r"needs 9\.\d GB of the accelerator's memory.*a larger accelerator, or"):
        check(8, card(8))


def test_doctor_reports_the_precision_of_the_frozen_weights(checked: Path, tmp_path: Path) -> None:
    charter = files.read(checked).charter
    planned = plan_here(tmp_path, "cpu")
    needs = planned.needs(charter)
    findings = doctor_needs(charter, planned)
    assert needs.frozen is not None
    assert needs.trainer_bytes > 6 * GB
    assert "holds the frozen weights in" in findings[0].found


@pytest.mark.parametrize("form", ["bf16", "nf4"])
def test_stacked_experts_stay_in_16_bits(form: FrozenFormat, tmp_path: Path) -> None:
    adapter = Adapter(rank=1, alpha=1, targets=("q_proj",))
    model = load_adapted(write_tiny_checkpoint("mixtral", tmp_path), adapter, form)
    held = [each for each in (*model.parameters(), *model.buffers()) if not each.requires_grad]
    count = sum(
        each.numel() * (2 if each.itemsize == 1 else 1) for each in model.parameters() if not each.requires_grad
    )
    described = large_charter(1, json.dumps(model.config.to_dict())).model
    shape = shape_of(
        msgspec.structs.replace(described, adapter=msgspec.structs.replace(adapter, frozen_parameters=count))
    )
    assert frozen_bytes(shape, form) == pytest.approx(sum(each.nbytes for each in held), rel=0.03)
