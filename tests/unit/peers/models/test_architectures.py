"""A checkpoint of every supported architecture enters a run, trains as in transformers, and is exported unchanged.

Every test runs for each architecture in `TINY_CONFIGS`. Three versions of the model are compared: the original
checkpoint, the model that a peer's trainer builds from the run's initial weights, and the export of those weights.
"""

import json
import shutil
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from peers.machine.accelerator import cpu
from peers.models.files import files_of
from peers.models.loss import loss_for
from peers.models.model import build, load_vector
from peers.models.packing import after_bos, within_documents
from peers.models.reading import read_as
from peers.models.weights import adopted_buffers, buffers_of
from peers.training.step import InnerStep
from swarm.charter.manifest import Charter
from tests.command_line import tapestry
from tests.long import LAB
from tests.unit.peers.models.adopted_runs import found_adopted_run
from tests.unit.peers.models.architectures import BOS, EOS, TINY_CONFIGS, write_tiny_checkpoint

TEXT = "Am Hafen zählte sie die Boote."
ROUTER_LOSS_FACTOR = 0.1
"""The weight of the load-balancing term in the configs of models with experts."""
DISTINCT_LAYOUTS = ("llama", "gemma3", "gemma4_text", "mixtral", "deepseek_v3", "gpt_neox", "gpt2")
"""Between them, these store tied and separate heads, renamed tensors, a vision tower, experts and buffers."""
ONCE_FOR_EACH_LAYOUT = pytest.mark.parametrize(
    "adopted",
    [name if name in DISTINCT_LAYOUTS else pytest.param(name, marks=LAB) for name in TINY_CONFIGS],
    indirect=True,
)


@dataclass(frozen=True)
class Adopted:
    """A run that has adopted a checkpoint, and has not trained yet."""

    original: Path
    charter: Charter
    state: Path
    export: Path
    trainer_model: Any


def load(folder: Path) -> Any:
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


def tokenize(folder: Path) -> torch.Tensor:
    return AutoTokenizer.from_pretrained(folder)(TEXT, return_tensors="pt").input_ids


def gradients_of(loss: torch.Tensor, model: Any) -> tuple[torch.Tensor, ...]:
    return torch.autograd.grad(loss, list(model.parameters()), materialize_grads=True)


@pytest.fixture(scope="module", params=TINY_CONFIGS)
def adopted(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Adopted:
    folder = tmp_path_factory.mktemp(request.param)
    original = write_tiny_checkpoint(request.param, folder / "model")
    run = found_adopted_run(original, folder)
    tapestry("export", run.state, "--out", folder / "export")

    model = build(run.charter.model.config_json).eval()
    load_vector(model, run.base_N)
    model.load_state_dict(adopted_buffers(run.charter.model, files_of(run.state, run.charter.model)), strict=False)
    return Adopted(original, run.charter, run.state, export=folder / "export", trainer_model=model)


def test_trainer_and_export_give_the_logits_of_the_original(adopted: Adopted) -> None:
    tokens = tokenize(adopted.export)

    expected = load(adopted.original)(input_ids=tokens).logits

    assert torch.equal(load(adopted.export)(input_ids=tokens).logits, expected)
    torch.testing.assert_close(adopted.trainer_model(input_ids=tokens).logits, expected, rtol=0, atol=1e-6)


def test_the_export_has_the_tensors_and_files_of_the_original(adopted: Adopted) -> None:
    exported_tensors = load_file(adopted.export / "model.safetensors")
    torch.testing.assert_close(exported_tensors, load_file(adopted.original / "model.safetensors"), rtol=0, atol=0)

    for name in ("LICENSE", "generation_config.json", "chat_template.jinja", "tokenizer.json"):
        assert (adopted.export / name).read_bytes() == (adopted.original / name).read_bytes()

    config = json.loads((adopted.export / "config.json").read_text())
    assert config["dtype"] == "bfloat16"
    # The base of the rotary embedding is stored in both its old and its new place.
    assert config.get("rope_theta") == config.get("rope_parameters", {}).get("rope_theta")


@pytest.mark.parametrize("memory_bytes", [2**40, 1], ids=["whole logits", "logits in pieces"])
def test_loss_and_gradients_are_those_of_transformers(adopted: Adopted, memory_bytes: int) -> None:
    training = adopted.charter.training
    model = adopted.trainer_model
    tokens = tokenize(adopted.original)
    reading = read_as(adopted.charter.model, model.config, str(adopted.export), bos=training.bos)
    assert reading.bos == BOS
    assert reading.boundary == EOS

    # A router's term is a mean over the input tokens. The last token is only a target for the trainer, so it is masked.
    original_model = load(adopted.original)
    mask = None
    if training.router_loss:
        mask = torch.ones_like(tokens)
        mask[:, -1] = 0
    expected = original_model(input_ids=tokens, labels=tokens, attention_mask=mask)
    assert training.router_loss == ("aux_loss" in expected)

    # The trainer's sequences begin in the middle of a document, and it puts BOS in place of their first token.
    tokens_without_bos = tokens.masked_fill(tokens == BOS, 7)
    token_loss = loss_for(model, tokens=64, memory_bytes=memory_bytes, router=training.router_loss)
    trainer_loss = after_bos(within_documents(model, token_loss, EOS), BOS)
    loss = trainer_loss(model, tokens_without_bos)
    assert loss.item() == pytest.approx(expected.loss.item(), abs=1e-5)
    expected_gradients = gradients_of(expected.loss, original_model)
    torch.testing.assert_close(gradients_of(loss, model), expected_gradients, rtol=1e-3, atol=1e-5)

    # Runs of earlier releases leave the router's term out.
    loss_without_router = loss_for(model, tokens=64, memory_bytes=memory_bytes, router=False)(model, tokens)
    expected_without_router = expected.loss - ROUTER_LOSS_FACTOR * expected.get("aux_loss", 0)
    assert loss_without_router.item() == pytest.approx(expected_without_router.item(), abs=1e-5)


def test_training_changes_no_buffer(adopted: Adopted) -> None:
    """Rounds therefore need not average buffers, and an export may keep the adopted ones."""
    model = deepcopy(adopted.trainer_model)
    buffers_before = deepcopy(buffers_of(model))
    if model.config.model_type == "deepseek_v3":
        assert buffers_before, "its routing bias is a buffer"
    step = InnerStep(model, replace(adopted.charter.training, batch_size=2, sequence_length=8), cpu())

    step(torch.randint(256, (2, 9)))

    assert not model.get_input_embeddings().weight.equal(adopted.trainer_model.get_input_embeddings().weight)
    torch.testing.assert_close(buffers_of(model), buffers_before, rtol=0, atol=0)


@ONCE_FOR_EACH_LAYOUT
def test_lineage_verifies_the_export(adopted: Adopted, tmp_path: Path) -> None:
    """`tapestry lineage` certifies that a model's weights are a run's Shared Base."""
    export = shutil.copytree(adopted.export, tmp_path / "export")

    tapestry("lineage", "sign", export, "--state", adopted.state)

    assert "the weights are the base" in tapestry("lineage", "verify", export, "--state", adopted.state)


@ONCE_FOR_EACH_LAYOUT
def test_lineage_signs_no_changed_export(adopted: Adopted, tmp_path: Path) -> None:
    export = Path(shutil.copytree(adopted.export, tmp_path / "export"))
    tensors = load_file(export / "model.safetensors")
    # Change a buffer if the model has one, since those are not in the Shared Base. Only they are in float32.
    buffer_names = [name for name, tensor in tensors.items() if tensor.dtype == torch.float32]
    name = max(buffer_names or tensors)
    save_file(tensors | {name: tensors[name] + 1}, export / "model.safetensors", metadata={"format": "pt"})

    assert "not the" in tapestry("lineage", "sign", export, "--state", adopted.state, code=1)
