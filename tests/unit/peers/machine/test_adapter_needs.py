"""What a run that trains a LoRA adapter needs of a machine, and how a peer chooses to hold the frozen weights.

Such a run trains only a small adapter beside the model's *frozen* weights. A peer keeps those in bfloat16 if they fit,
and otherwise in the 4-bit format NF4. Its `AdapterLayout` names that format, the precision in which it multiplies, and
whether it saves memory by activation checkpointing.
"""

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
from peers.tools.doctor.needs import plan_here, run_findings
from swarm.charter.model import Adapter
from swarm.errors import DeviceError, UsageError
from tests.lab.adapter_memory.cases import GPU_BAR_BYTES, LARGE, MEMORY_BAR_BYTES, Case
from tests.lab.adapter_memory.tracker import peak_bytes
from tests.lab.sizes.rows import TOLERANCE
from tests.long import LONG
from tests.unit.peers.machine.charters import large_charter
from tests.unit.peers.models.architectures import write_tiny_checkpoint

GB = 10**9
LLAMA_8B_RUN = Case(LARGE, form="nf4").charter
"""The charter of a run that trains an adapter for a Llama of 8 billion parameters."""


def gpu_setup(size_gb: int, **choices: object) -> TrainerSetup:
    return replace(TrainerSetup(on_accelerator=True, device_bytes=size_gb * GB), **choices)


def check_fit_on_pc(gpu_gb: int, **choices: object) -> list[str]:
    """Return the warnings that a PC with 16 GB of memory and this GPU gets, or raise its refusal."""
    resources = Resources(memory_bytes=16 * GB, accelerator_bytes=gpu_gb * GB)
    return check_fit(LLAMA_8B_RUN, PlannedPeer(resources=resources, setup=gpu_setup(gpu_gb, **choices)))


@LONG
def test_the_step_takes_the_predicted_memory() -> None:
    case = Case(replace(LARGE, layers=2), form="nf4")
    predicted_bytes = case.tensor_bytes

    assert predicted_bytes == pytest.approx(peak_bytes(case), rel=TOLERANCE / 5)


@pytest.mark.parametrize("has_bf16", [True, False])
def test_an_8_b_llama_fits_a_gaming_pc(has_bf16: bool) -> None:
    needs = needs_of(LLAMA_8B_RUN, gpu_setup(12, has_bf16=has_bf16))

    assert needs.frozen == "nf4"
    assert needs.parameters == 41_943_040, "only the adapter counts"
    assert 8 * GB < needs.accelerator_bytes < GPU_BAR_BYTES
    assert needs.memory_bytes < MEMORY_BAR_BYTES


def test_founder_is_warned_only_about_cards_that_are_too_small() -> None:
    assert not summary.small_pc_warnings(LLAMA_8B_RUN, gpu_gb=12)
    assert summary.small_pc_warnings(LLAMA_8B_RUN, gpu_gb=8)


@pytest.mark.parametrize(
    ("setup", "expected"),
    [
        pytest.param(gpu_setup(24), AdapterLayout("bf16", "bf16", uses_checkpointing=True), id="large GPU"),
        pytest.param(
            gpu_setup(24, frozen="nf4", has_bf16=False),
            AdapterLayout("nf4", "fp32", uses_checkpointing=True),
            id="old GPU with --frozen nf4",
        ),
        pytest.param(
            gpu_setup(16, devices=4, split="parts"),
            AdapterLayout("nf4", "bf16", uses_checkpointing=True),
            id="several small GPUs",
        ),
        pytest.param(
            TrainerSetup(memory_bytes=128 * GB), AdapterLayout("bf16", "bf16", uses_checkpointing=False), id="large CPU"
        ),
        pytest.param(
            TrainerSetup(memory_bytes=28 * GB, has_bf16=False),
            AdapterLayout("bf16", "fp32", uses_checkpointing=True),
            id="old CPU",
        ),
        pytest.param(
            TrainerSetup(memory_bytes=16 * GB), AdapterLayout("nf4", "bf16", uses_checkpointing=True), id="small CPU"
        ),
    ],
)
def test_peer_chooses_the_best_adapter_layout_that_fits(setup: TrainerSetup, expected: AdapterLayout) -> None:
    assert choose_adapter_layout(LLAMA_8B_RUN, setup) == expected
    assert not is_sharded(LLAMA_8B_RUN, setup)


def test_a_cpu_multiplies_a_float16_checkpoint_in_float32() -> None:
    model = msgspec.structs.replace(LLAMA_8B_RUN.model, dtype="float16")
    charter = msgspec.structs.replace(LLAMA_8B_RUN, model=model)

    assert choose_adapter_layout(charter, TrainerSetup()).precision == "fp32"


def test_card_that_fits_is_warned_only_about_a_useless_option() -> None:
    assert check_fit_on_pc(gpu_gb=12) == []
    assert "--split parts has no effect" in check_fit_on_pc(gpu_gb=12, split="parts")[0]


def test_an_adapter_run_takes_any_precision_but_fp16() -> None:
    assert choose_adapter_layout(LLAMA_8B_RUN, gpu_setup(24, precision="fp32")).precision == "fp32"
    with pytest.raises(UsageError, match="--precision fp16 is not for adapter runs"):
        check_fit_on_pc(gpu_gb=12, precision="fp16")


def test_a_refusal_names_what_would_fit() -> None:
    with pytest.raises(DeviceError, match="it fits with --frozen nf4"):
        check_fit_on_pc(gpu_gb=12, frozen="bf16")
    with pytest.raises(DeviceError, match=r"needs 9\.\d GB of the accelerator's memory.*a larger accelerator, or"):
        check_fit_on_pc(gpu_gb=8)


def test_doctor_reports_the_precision_of_the_frozen_weights(tmp_path: Path) -> None:
    peer = plan_here(tmp_path, "cpu")

    needs = peer.needs(LLAMA_8B_RUN)
    findings = run_findings(LLAMA_8B_RUN, peer)

    assert needs.frozen is not None
    assert needs.trainer_bytes > 6 * GB
    assert "holds the frozen weights in" in findings[0].found


@pytest.mark.parametrize("form", ["bf16", "nf4"])
def test_stacked_experts_stay_in_16_bits(form: FrozenFormat, tmp_path: Path) -> None:
    """NF4 does not apply to the experts of a Mixtral, and the predicted size of the frozen weights allows for that."""
    adapter = Adapter(rank=1, alpha=1, targets=("q_proj",))
    model = load_adapted(write_tiny_checkpoint("mixtral", tmp_path), adapter, form)
    frozen = [parameter for parameter in model.parameters() if not parameter.requires_grad]
    actual_bytes = sum(tensor.nbytes for tensor in (*frozen, *model.buffers()))

    # Describe the model as a charter would. A tensor of bytes holds NF4, with two weights in each byte.
    frozen_count = sum(2 * tensor.numel() if tensor.itemsize == 1 else tensor.numel() for tensor in frozen)
    description = msgspec.structs.replace(
        large_charter(parameters=1, config_json=json.dumps(model.config.to_dict())).model,
        adapter=msgspec.structs.replace(adapter, frozen_parameters=frozen_count),
    )

    assert frozen_bytes(shape_of(description), form) == pytest.approx(actual_bytes, rel=0.03)
