"""Frozen weights in 16 bits or NF4 give the gradients of plain peft in float32, and are never kept in float32."""

import copy
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file, save_file

from peers.machine.accelerator import FrozenFormat, cpu
from peers.machine.trainer_memory import AdapterLayout
from peers.models.dry_run import try_step
from peers.models.lora import frozen, frozen_layers
from peers.models.lora.adapter import add_adapter, targets_in
from peers.models.lora.frozen import load_adapted, load_frozen, place
from peers.models.lora.nf4 import dequantise_nf4
from peers.models.loss import loss_for
from peers.models.weights import load_model
from peers.training.accumulation import enable_activation_checkpointing
from peers.training.frozen_weights import FrozenWeights
from peers.training.step import InnerStep, StepOptions
from swarm.charter.manifest import Training
from swarm.charter.model import Adapter
from swarm.errors import DeviceError, ModelError
from swarm.vector.flatten import trained_parameters
from tests.long import LAB
from tests.unit.peers.models.architectures import TINY_CONFIGS, write_tiny_checkpoint
from tests.unit.peers.models.checkpoints import write_llama_checkpoint

TOKENS_BL = torch.randint(256, (2, 13), generator=torch.Generator().manual_seed(0))
_IN_CI = ("llama", "gpt2", "mixtral")


def adapter_for(folder: Path) -> Adapter:
    return Adapter(rank=4, alpha=8, targets=targets_in(load_frozen(folder)))


def gradients_of(model: Any, memory_bytes: int = 2**40) -> tuple[torch.Tensor, torch.Tensor]:
    """The loss and all gradients, with the same adapter in every model."""
    torch.manual_seed(0)
    for each in trained_parameters(model).values():
        each.data, each.grad = 0.05 * torch.randn(each.shape), None
    loss = loss_for(model.train(), TOKENS_BL.numel(), memory_bytes)(model, TOKENS_BL)
    loss.backward()
    return loss.detach(), torch.cat([each.grad.flatten() for each in model.parameters() if each.grad is not None])


def in_float32(folder: Path, adapter: Adapter, like: Any) -> Any:
    """Plain transformers and peft, with the values that NF4 has left of the weights."""
    model = load_model(folder)
    add_adapter(model, adapter)
    for name, layer in like.named_modules():
        if getattr(layer, "scales", None) is not None:
            weight = model.get_submodule(name).weight
            rounded = dequantise_nf4(layer.weight, layer.scales, torch.float32).view_as(weight)
            assert 0 < (rounded - weight).norm() < 0.12 * weight.norm()
            weight.data = rounded
    return model


@pytest.mark.parametrize("form", ["bf16", "nf4"])
@pytest.mark.parametrize("name", [each if each in _IN_CI else pytest.param(each, marks=LAB) for each in TINY_CONFIGS])
def test_loss_and_gradients_are_those_of_peft_in_float32(name: str, form: FrozenFormat, tmp_path: Path) -> None:
    adapter = adapter_for(write_tiny_checkpoint(name, tmp_path))
    model = load_adapted(tmp_path, adapter, form)
    assert any(each.dtype == torch.uint8 for each in model.parameters()) == (form == "nf4")
    wanted_loss, wanted_N = gradients_of(in_float32(tmp_path, adapter, model))
    # Gemma scales its embeddings in their own type, and Mamba rounds to the head's.
    share = 0.05 if name.startswith(("gemma", "mamba")) else 1e-4
    with torch.no_grad():
        model.eval()(input_ids=TOKENS_BL)  # as for the held-out loss
    for memory_bytes in (2**40, 1):
        loss, gradients_N = gradients_of(model, memory_bytes)
        assert abs(loss - wanted_loss) < share * wanted_loss
        assert (gradients_N - wanted_N).norm() < share * wanted_N.norm()
        assert enable_activation_checkpointing(model)
    with torch.autocast("cpu", torch.bfloat16):
        loss = loss_for(model, TOKENS_BL.numel(), 1)(model, TOKENS_BL)
    loss.backward()
    assert abs(loss - wanted_loss) < 0.02 * wanted_loss
    try_step(load_adapted(tmp_path, adapter, form).eval(), 8)


def test_falcons_custom_linear_layers_support_nf4(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(TINY_CONFIGS, "falcon", TINY_CONFIGS["gpt_neox"] | {"bias": True})
    adapter = adapter_for(write_tiny_checkpoint("falcon", tmp_path))
    model = load_adapted(tmp_path, adapter, "nf4")
    assert sum(each.dtype == torch.uint8 for each in model.parameters()) == 8
    torch.testing.assert_close(gradients_of(model), gradients_of(in_float32(tmp_path, adapter, model)))


@pytest.mark.parametrize("form", ["bf16", "nf4"])
@pytest.mark.parametrize("name", ["llama", "mixtral"])
def test_autograd_keeps_no_converted_weights(name: str, form: FrozenFormat, tmp_path: Path) -> None:
    adapter = adapter_for(write_tiny_checkpoint(name, tmp_path))
    shapes = {each.shape for key, each in load_model(tmp_path).named_parameters() if "proj" in key or "embed" in key}
    model = load_adapted(tmp_path, adapter, form)
    kept = list[torch.Tensor]()
    with torch.autograd.graph.saved_tensors_hooks(lambda each: kept.append(each) or each, lambda each: each):
        loss_for(model, 1, 1)(model, TOKENS_BL[:1, :8])
    sizes = {shape.numel() for shape in shapes}
    assert any(each.dtype == torch.bfloat16 for each in kept)
    assert not [each.shape for each in kept if each.dtype == torch.float32 and each.numel() in sizes]


@pytest.mark.parametrize(
    ("stored", "held"), [(torch.float32, torch.bfloat16), (torch.float16, torch.float16), (torch.bfloat16,) * 2]
)
def test_frozen_matrices_use_16_bits_whatever_the_stored_dtype(
    stored: torch.dtype, held: torch.dtype, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(frozen, "MOVE_PIECE_ELEMENTS", 192)
    for path in write_llama_checkpoint(tmp_path).glob("*.safetensors"):
        save_file({key: each.to(stored) for key, each in load_file(path).items()}, path, {"format": "pt"})
    model = load_frozen(tmp_path)
    wanted = load_model(tmp_path).state_dict()
    place(model, "cpu", "bf16")
    assert model.lm_head.weight is model.model.embed_tokens.weight
    for key, each in model.named_parameters():
        assert each.dtype == (held if each.ndim > 1 else torch.float32)
        assert each.equal(wanted[key].to(each.dtype))


def test_converting_weights_in_pieces_gives_the_same_gradients(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    adapter = adapter_for(write_tiny_checkpoint("llama", tmp_path))
    wanted = gradients_of(load_adapted(tmp_path, adapter, "nf4"))
    monkeypatch.setattr(frozen, "MOVE_PIECE_ELEMENTS", 192)
    monkeypatch.setattr(frozen_layers, "CONVERSION_PIECE_ELEMENTS", 1000)
    torch.testing.assert_close(gradients_of(copy.deepcopy(load_adapted(tmp_path, adapter, "nf4"))), wanted)


def test_a_compiled_pass_has_the_same_gradients_and_keeps_no_converted_weights(tmp_path: Path) -> None:
    layer = (
        load_adapted(tmp_path, adapter_for(write_tiny_checkpoint("llama", tmp_path)), "nf4")
        .model.layers[0]
        .mlp.up_proj.base_layer
    )
    inputs = torch.randn(5, 32, requires_grad=True)
    kept = list[int]()
    with torch.autograd.graph.saved_tensors_hooks(lambda each: kept.append(each.numel()) or each, lambda each: each):
        outputs = torch.compile(layer, backend="aot_eager", fullgraph=True)(inputs)
    assert max(kept) < 32 * 48
    torch.testing.assert_close(*(torch.autograd.grad(each.square().sum(), inputs) for each in (outputs, layer(inputs))))


def test_truncated_weights_file_is_reported(tmp_path: Path) -> None:
    path = write_tiny_checkpoint("llama", tmp_path) / "model.safetensors"
    path.write_bytes(path.read_bytes()[:-10])
    with pytest.raises(ModelError, match=r"model\.safetensors is damaged"):
        load_frozen(tmp_path)


def test_a_device_without_nf4_gets_a_remedy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "peers.models.lora.nf4._OPERATORS", Mock(quantize_4bit=Mock(side_effect=RuntimeError("no kernel")))
    )
    with pytest.raises(DeviceError, match=r"\(no kernel\): give --frozen bf16"):
        FrozenWeights(
            load_frozen(write_llama_checkpoint(tmp_path)), AdapterLayout("nf4", "fp32", uses_checkpointing=False), cpu()
        ).place()


@LAB
@pytest.mark.parametrize("name", ["llama", "mixtral"])
def test_adapter_trains_after_compiling(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend="aot_eager"))
    model = frozen.map_adapted(tmp_path, adapter_for(write_tiny_checkpoint(name, tmp_path)))
    weights = FrozenWeights(model, AdapterLayout("nf4", "fp32", uses_checkpointing=False), cpu())
    step = InnerStep(model, Training(batch_size=2, sequence_length=12), cpu(), StepOptions(frozen=weights))
    outcome = step.compile()
    assert name != "llama" or "cannot" not in outcome, outcome
    assert step(TOKENS_BL) > step(TOKENS_BL)


@LAB
def test_bitsandbytes_prints_nothing_and_fetches_no_kernel(tmp_path: Path) -> None:
    (tmp_path / "kernels.py").write_text("print('the fetcher of kernels was imported')")
    code = "from peers.models.lora.nf4 import *; quantise_nf4(torch.ones(64))"
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stdout + done.stderr == ""


@pytest.mark.parametrize("uses_checkpointing", [True, False])
def test_a_cpu_that_is_short_of_memory_returns_what_layers_free(
    uses_checkpointing: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peers.training.accumulation.return_freed", returned := Mock(return_value=None))
    model = frozen.map_adapted(tmp_path, adapter_for(write_tiny_checkpoint("llama", tmp_path)))
    weights = FrozenWeights(model, AdapterLayout("bf16", "fp32", uses_checkpointing), cpu())
    step = InnerStep(model, Training(batch_size=1, sequence_length=12), cpu(), StepOptions(frozen=weights))
    returned.reset_mock()
    assert step(TOKENS_BL[:1]).isfinite()
    # Before a layer's forward pass and after its backward pass. No gradient flows into the first layer's input.
    assert returned.call_count == uses_checkpointing * 2 * (model.config.num_hidden_layers - 1)
