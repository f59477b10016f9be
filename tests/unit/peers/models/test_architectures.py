"""Every architecture of the table goes into a run by `found`, trains as in transformers, and comes out unchanged."""

import asyncio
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
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.identity.key import Identity
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.credentials import import_initial_weights
from swarm.storage.resume import read_initial_weights
from swarm.storage.store import DiskStore
from tests.command_line import tapestry
from tests.unit.peers.models.architectures import BOS, EOS, TINY_CONFIGS, write_tiny_checkpoint

TEXT = "Am Hafen zählte sie die Boote."


@dataclass(frozen=True)
class Adopted:
    original: Path
    charter: Charter
    state: Path
    export: Path
    trained: Any
    """The model as a peer's trainer builds it."""


def load(folder: Path) -> Any:
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


@pytest.fixture(scope="module", params=TINY_CONFIGS)
def adopted(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Adopted:
    folder = tmp_path_factory.mktemp(request.param)
    original = write_tiny_checkpoint(request.param, folder / "model")
    state = folder / "state"
    path = folder / "run/charter.toml"
    tapestry("found", path.parent, "--name", "x", "--adopt", original, "--open")
    charter = files.read(path).charter
    config = NodeConfig(join=(), state=str(state), charter=str(path))
    asyncio.run(import_initial_weights(config, Run(charter), DiskStore(state), pytest.fail))
    shutil.copy(path, state)
    Identity.generate().save(state / "identity.key")
    tapestry("export", state, "--out", folder / "export")
    model = build(charter.model.config_json).eval()
    load_vector(model, read_initial_weights(path.with_suffix(".state0.safetensors")))
    model.load_state_dict(adopted_buffers(charter.model, files_of(state, charter.model)), strict=False)
    return Adopted(original, charter, state, folder / "export", model)


def test_trainer_and_export_give_the_logits_of_the_original(adopted: Adopted) -> None:
    tokens = AutoTokenizer.from_pretrained(adopted.export)(TEXT, return_tensors="pt").input_ids
    wanted = load(adopted.original)(input_ids=tokens).logits
    assert torch.equal(load(adopted.export)(input_ids=tokens).logits, wanted)
    torch.testing.assert_close(adopted.trained(input_ids=tokens).logits, wanted, rtol=0, atol=1e-6)


def test_the_export_has_the_tensors_and_files_of_the_original(adopted: Adopted) -> None:
    ours, theirs = (load_file(folder / "model.safetensors") for folder in (adopted.export, adopted.original))
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)
    for name in ("LICENSE", "generation_config.json", "chat_template.jinja", "tokenizer.json"):
        assert (adopted.export / name).read_bytes() == (adopted.original / name).read_bytes()
    config = json.loads((adopted.export / "config.json").read_text())
    assert config["dtype"] == "bfloat16"
    assert config.get("rope_theta") == config.get("rope_parameters", {}).get("rope_theta")


@pytest.mark.parametrize("memory_bytes", [2**40, 1], ids=["whole", "in pieces"])
def test_loss_and_gradients_are_those_of_transformers(adopted: Adopted, memory_bytes: int) -> None:
    training = adopted.charter.training
    model = adopted.trained
    theirs = load(adopted.original)
    reading = read_as(adopted.charter.model, model.config, str(adopted.export), bos=training.bos)
    assert (reading.bos, reading.boundary) == (BOS, EOS)
    tokens = AutoTokenizer.from_pretrained(adopted.original)(TEXT, return_tensors="pt").input_ids
    # The router's term is a mean over the inputs, and the last token is no input of ours.
    mask = {"attention_mask": (torch.arange(tokens.shape[1]) < tokens.shape[1] - 1).long()[None]}
    wanted = theirs(input_ids=tokens, labels=tokens, **(mask if training.router_loss else {}))
    assert training.router_loss == ("aux_loss" in wanted)
    inside_a_document = tokens.where(tokens != BOS, 7)
    loss = after_bos(within_documents(model, loss_for(model, 64, memory_bytes, router=training.router_loss), EOS), BOS)
    ours = loss(model, inside_a_document)
    assert ours.item() == pytest.approx(wanted.loss.item(), abs=1e-5)
    gradients = [
        torch.autograd.grad(each, list(of.parameters()), materialize_grads=True)
        for each, of in ((ours, model), (wanted.loss, theirs))
    ]
    torch.testing.assert_close(*gradients, rtol=1e-3, atol=1e-5)
    released = loss_for(model, 64, memory_bytes, router=False)(model, tokens)
    assert released.item() == pytest.approx((wanted.loss - 0.1 * wanted.get("aux_loss", 0)).item(), abs=1e-5)


def test_training_changes_no_buffer(adopted: Adopted) -> None:
    """Rounds therefore need not average buffers, and an export may keep the adopted ones."""
    model = deepcopy(adopted.trained)
    before = deepcopy(buffers_of(model))
    training = replace(adopted.charter.training, batch_size=2, sequence_length=8)
    InnerStep(model, training, cpu())(torch.randint(256, (2, 9)))
    assert not model.get_input_embeddings().weight.equal(adopted.trained.get_input_embeddings().weight)
    assert before or model.config.model_type != "deepseek_v3"
    torch.testing.assert_close(buffers_of(model), before, rtol=0, atol=0)


def test_lineage_verifies_the_export_and_no_changed_one(adopted: Adopted, tmp_path: Path) -> None:
    export = Path(shutil.copytree(adopted.export, tmp_path / "export"))
    tapestry("lineage", "sign", export, "--state", adopted.state)
    assert "the weights are the base" in tapestry("lineage", "verify", export, "--state", adopted.state)
    changed = Path(shutil.copytree(adopted.export, tmp_path / "changed"))
    tensors = load_file(changed / "model.safetensors")
    name = max(tensors, key=lambda name: (tensors[name].dtype == torch.float32, name))  # a trained buffer, if any
    save_file(tensors | {name: tensors[name] + 1}, changed / "model.safetensors", metadata={"format": "pt"})
    assert "not the" in tapestry("lineage", "sign", changed, "--state", adopted.state, code=1)
