"""Frozen weights in 16 bits or NF4 give the gradients of plain peft in float32, and are never kept in float32.

A run that trains a LoRA adapter leaves the model's own weights *frozen*. To save memory, a peer holds them in a small
*form*, "bf16" or the 4-bit "nf4", and converts each layer's weights only while it multiplies with them.
"""

import copy
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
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
from tests.unit.peers.models.operations import record_saved_tensors

TOKENS_BL = torch.randint(256, (2, 13), generator=torch.Generator().manual_seed(0))
TYPES_IN_CI = ("llama", "gpt2", "mixtral")
ALL_TYPES = [name if name in TYPES_IN_CI else pytest.param(name, marks=LAB) for name in TINY_CONFIGS]
# With too little memory for the logits, the loss is computed in pieces.
AMPLE_MEMORY = 2**40
NO_MEMORY = 1
NF4_LAYOUT = AdapterLayout(form="nf4", precision="fp32", uses_checkpointing=False)


class PassResult(NamedTuple):
    loss: torch.Tensor
    gradients_N: torch.Tensor


def write_model_with_adapter(model_type: str, folder: Path) -> Adapter:
    """Write a tiny checkpoint, and return the description of an adapter for all its linear layers."""
    write_tiny_checkpoint(model_type, folder)
    return Adapter(rank=4, alpha=8, targets=targets_in(load_frozen(folder)))


def run_pass(model: Any, memory_bytes: int = AMPLE_MEMORY) -> PassResult:
    """Give the model's adapter fixed random values, and make a forward and a backward pass."""
    torch.manual_seed(0)
    for parameter in trained_parameters(model).values():
        parameter.data = 0.05 * torch.randn(parameter.shape)
        parameter.grad = None

    loss = loss_for(model.train(), TOKENS_BL.numel(), memory_bytes)(model, TOKENS_BL)
    loss.backward()
    gradients = [parameter.grad.flatten() for parameter in model.parameters() if parameter.grad is not None]
    return PassResult(loss.detach(), torch.cat(gradients))


def load_float32_reference(folder: Path, adapter: Adapter, rounded_like: Any) -> Any:
    """Load the model with plain transformers and peft. Where `rounded_like` has NF4 weights, take over their values."""
    reference = load_model(folder)
    add_adapter(reference, adapter)
    for name, layer in rounded_like.named_modules():
        is_nf4 = getattr(layer, "scales", None) is not None
        if is_nf4:
            weight = reference.get_submodule(name).weight
            rounded = dequantise_nf4(layer.weight, layer.scales, torch.float32).view_as(weight)
            assert 0 < (rounded - weight).norm() < 0.12 * weight.norm()
            weight.data = rounded
    return reference


def count_nf4_tensors(model: Any) -> int:
    return sum(parameter.dtype == torch.uint8 for parameter in model.parameters())


@pytest.mark.parametrize("form", ["bf16", "nf4"])
@pytest.mark.parametrize("model_type", ALL_TYPES)
def test_loss_and_gradients_are_those_of_peft_in_float32(model_type: str, form: FrozenFormat, tmp_path: Path) -> None:
    adapter = write_model_with_adapter(model_type, tmp_path)
    model = load_adapted(tmp_path, adapter, form)
    assert (count_nf4_tensors(model) > 0) == (form == "nf4")
    expected = run_pass(load_float32_reference(tmp_path, adapter, rounded_like=model))
    # Gemma scales its embeddings in their own dtype, and Mamba rounds to that of the head.
    tolerance = 0.05 if model_type.startswith(("gemma", "mamba")) else 1e-4

    # A pass without gradients, as for the held-out loss, must not disturb the later ones.
    with torch.no_grad():
        model.eval()(input_ids=TOKENS_BL)

    # The first pass is plain. The second computes the loss in pieces, and uses activation checkpointing.
    for memory_bytes in (AMPLE_MEMORY, NO_MEMORY):
        actual = run_pass(model, memory_bytes)
        assert abs(actual.loss - expected.loss) < tolerance * expected.loss
        assert (actual.gradients_N - expected.gradients_N).norm() < tolerance * expected.gradients_N.norm()
        assert enable_activation_checkpointing(model)

    # A pass under autocast works too, and so does the trial step that founding makes.
    with torch.autocast("cpu", torch.bfloat16):
        autocast_loss = loss_for(model, TOKENS_BL.numel(), NO_MEMORY)(model, TOKENS_BL)
    autocast_loss.backward()
    assert abs(autocast_loss - expected.loss) < 0.02 * expected.loss
    try_step(load_adapted(tmp_path, adapter, form).eval(), length=8)


def test_falcons_custom_linear_layers_support_nf4(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(TINY_CONFIGS, "falcon", TINY_CONFIGS["gpt_neox"] | {"bias": True})
    adapter = write_model_with_adapter("falcon", tmp_path)

    model = load_adapted(tmp_path, adapter, "nf4")

    assert count_nf4_tensors(model) == 8, "four in each of two layers"
    torch.testing.assert_close(run_pass(model), run_pass(load_float32_reference(tmp_path, adapter, rounded_like=model)))


@pytest.mark.parametrize("form", ["bf16", "nf4"])
@pytest.mark.parametrize("model_type", ["llama", "mixtral"])
def test_autograd_keeps_no_converted_weights(model_type: str, form: FrozenFormat, tmp_path: Path) -> None:
    adapter = write_model_with_adapter(model_type, tmp_path)
    weights = load_model(tmp_path).named_parameters()
    matrix_sizes = {weight.numel() for name, weight in weights if "proj" in name or "embed" in name}
    model = load_adapted(tmp_path, adapter, form)

    with record_saved_tensors() as saved:
        loss_for(model, tokens=1, memory_bytes=NO_MEMORY)(model, TOKENS_BL[:1, :8])

    # A converted weight would be a float32 tensor of a matrix's size.
    assert any(tensor.dtype == torch.bfloat16 for tensor in saved)
    assert not [tensor.shape for tensor in saved if tensor.dtype == torch.float32 and tensor.numel() in matrix_sizes]


@pytest.mark.parametrize(
    ("stored_dtype", "matrix_dtype"),
    [(torch.float32, torch.bfloat16), (torch.float16, torch.float16), (torch.bfloat16, torch.bfloat16)],
    ids=str,
)
def test_frozen_matrices_use_16_bits_whatever_the_stored_dtype(
    stored_dtype: torch.dtype, matrix_dtype: torch.dtype, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(frozen, "MOVE_PIECE_ELEMENTS", 192)  # so that each matrix moves in several pieces
    for path in write_llama_checkpoint(tmp_path).glob("*.safetensors"):
        save_file({name: tensor.to(stored_dtype) for name, tensor in load_file(path).items()}, path, {"format": "pt"})
    model = load_frozen(tmp_path)
    expected = load_model(tmp_path).state_dict()

    place(model, "cpu", "bf16")

    assert model.lm_head.weight is model.model.embed_tokens.weight
    for name, weight in model.named_parameters():
        assert weight.dtype == (matrix_dtype if weight.ndim > 1 else torch.float32)
        assert weight.equal(expected[name].to(weight.dtype))


def test_converting_weights_in_pieces_gives_the_same_gradients(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    adapter = write_model_with_adapter("llama", tmp_path)
    expected = run_pass(load_adapted(tmp_path, adapter, "nf4"))
    monkeypatch.setattr(frozen, "MOVE_PIECE_ELEMENTS", 192)
    monkeypatch.setattr(frozen_layers, "CONVERSION_PIECE_ELEMENTS", 1000)

    # Copying also checks that such a model survives `deepcopy`.
    model = copy.deepcopy(load_adapted(tmp_path, adapter, "nf4"))

    torch.testing.assert_close(run_pass(model), expected)


def test_a_compiled_pass_has_the_same_gradients_and_keeps_no_converted_weights(tmp_path: Path) -> None:
    model = load_adapted(tmp_path, write_model_with_adapter("llama", tmp_path), "nf4")
    frozen_layer = model.model.layers[0].mlp.up_proj.base_layer
    weight_elements = model.config.hidden_size * model.config.intermediate_size
    inputs = torch.randn(5, model.config.hidden_size, requires_grad=True)

    with record_saved_tensors() as saved:
        outputs = torch.compile(frozen_layer, backend="aot_eager", fullgraph=True)(inputs)

    assert max(tensor.numel() for tensor in saved) < weight_elements
    expected_gradient = torch.autograd.grad(frozen_layer(inputs).square().sum(), inputs)
    torch.testing.assert_close(torch.autograd.grad(outputs.square().sum(), inputs), expected_gradient)


def test_truncated_weights_file_is_reported(tmp_path: Path) -> None:
    path = write_tiny_checkpoint("llama", tmp_path) / "model.safetensors"
    path.write_bytes(path.read_bytes()[:-10])

    with pytest.raises(ModelError, match=r"model\.safetensors is damaged"):
        load_frozen(tmp_path)


def test_a_device_without_nf4_gets_a_remedy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    failing_operators = Mock(quantize_4bit=Mock(side_effect=RuntimeError("no kernel")))
    monkeypatch.setattr("peers.models.lora.nf4._OPERATORS", failing_operators)
    model = load_frozen(write_llama_checkpoint(tmp_path))

    with pytest.raises(DeviceError, match=r"\(no kernel\): take another --device, .*join --frozen bf16"):
        FrozenWeights(model, NF4_LAYOUT, cpu()).place()


@LAB
@pytest.mark.parametrize("model_type", ["llama", "mixtral"])
def test_adapter_trains_after_compiling(model_type: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend="aot_eager"))
    model = frozen.map_adapted(tmp_path, write_model_with_adapter(model_type, tmp_path))
    options = StepOptions(frozen=FrozenWeights(model, NF4_LAYOUT, cpu()))
    step = InnerStep(model, Training(batch_size=2, sequence_length=12), cpu(), options)

    message = step.compile()

    # A Llama has to compile. Experts may fall back to plain passes.
    if model_type == "llama":
        assert "cannot" not in message
    first_loss = step(TOKENS_BL)
    assert step(TOKENS_BL) < first_loss


@LAB
def test_bitsandbytes_prints_nothing_and_fetches_no_kernel(tmp_path: Path) -> None:
    # This file shadows the package `kernels`, through which bitsandbytes would download code.
    (tmp_path / "kernels.py").write_text("print('the fetcher of kernels was imported')")
    code = "from peers.models.lora.nf4 import *; quantise_nf4(torch.ones(64))"

    process = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, check=True)

    assert process.stdout + process.stderr == ""


@pytest.mark.parametrize(("uses_checkpointing", "expected_calls"), [(True, 2), (False, 0)])
def test_a_cpu_that_is_short_of_memory_returns_what_layers_free(
    uses_checkpointing: bool, expected_calls: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With checkpointing, freed memory goes back to the system before a layer's forward pass and after its backward.

    Only the second of the two layers counts, because no gradient flows into the first one's input.
    """
    return_freed = Mock(return_value=None)
    monkeypatch.setattr("peers.training.accumulation.return_freed", return_freed)
    model = frozen.map_adapted(tmp_path, write_model_with_adapter("llama", tmp_path))
    options = StepOptions(frozen=FrozenWeights(model, AdapterLayout("bf16", "fp32", uses_checkpointing), cpu()))
    step = InnerStep(model, Training(batch_size=1, sequence_length=12), cpu(), options)
    return_freed.reset_mock()

    loss = step(TOKENS_BL[:1])

    assert loss.isfinite()
    assert return_freed.call_count == expected_calls
