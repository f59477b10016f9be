"""`found --lora` and `charter new --lora` as a person types them, and the charters that they write."""

import json
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load_file

from peers.founding.hyperparameters import peak_learning_rate, with_adapter_batch
from peers.founding.options import RunOptions
from peers.models.lora.frozen import load_adapted
from peers.models.model import load_vector, vector_parameters
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.charter.model import check_vector
from swarm.errors import CharterError
from swarm.identity.key import Identity
from swarm.vector.flatten import schema, schema_digest
from tests.command_line import tapestry
from tests.unit.peers.models.architectures import write_tiny_checkpoint


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_tiny_checkpoint("llama", tmp_path_factory.mktemp("lora") / "model")


@pytest.fixture(scope="module")
def charter(model: Path) -> Charter:
    output = tapestry("found", model.with_name("run"), "--name", "x", "--adopt", model, "--lora", 4)
    assert "frozen ones" in output
    assert "LoRA of rank 4" in output
    assert "--replay" not in output
    return files.read(model.with_name("run") / "charter.toml").charter


def test_initial_adapter_leaves_the_model_unchanged(model: Path, charter: Charter) -> None:
    base_N = load_file(model.with_name("run") / "charter.state0.safetensors")["base"].numpy()
    peers = load_adapted(model, charter.model.adapter)
    load_vector(peers, base_N)
    named = vector_parameters(peers)
    assert schema_digest(schema(named.items())) == charter.model.schema_digest
    assert base_N.size == charter.model.parameters
    assert charter.needs == "0.10"
    assert {name.split(".")[-3]: bool(each.any()) for name, each in named.items()} == {"lora_A": True, "lora_B": False}
    assert all(each.dtype == torch.float32 for each in named.values())
    assert len(charter.model.adapter.targets) == 7


@pytest.mark.parametrize("typed", ["v_proj,q_proj", "Q_PROJ, v_proj", "['q_proj', 'v_proj', 'q_proj']"])
def test_charter_new_takes_the_same_options(model: Path, tmp_path: Path, typed: str) -> None:
    key = Identity.generate().peer_id
    out = tmp_path / "run.toml"
    people = ("--region", "eu=DE", "--founder", key, "--member", f"a={key}", "--genesis", Identity.generate().peer_id)
    adapter = ("--adopt", model, "--lora", 2, "--lora-targets", typed)
    tapestry("charter", "new", out, "--name", "x", *people, *adapter, "--batch-size", 3)
    made = files.read(out).charter
    assert made.model.adapter.targets == ("q_proj", "v_proj")
    assert (made.training.batch_size, made.training.inner_lr) == (3, peak_learning_rate(made.model))


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (
            "--lora 4 --lora-targets q_prj,wq",
            1,
            "no linear layer q_prj, wq (did you mean q_proj?): give --lora-targets",
        ),
        ("--lora 4 --lora-targets lm_head", 1, "some of down_proj, gate_proj, k_proj"),
        ("--lora 0", 2, "a rank from 1 to 1,024"),
        ("--lora 2000", 2, "a rank from 1 to 1,024"),
        ("--lora-targets q_proj", 2, "give its rank too"),
    ],
)
def test_a_wrong_adapter_is_refused(model: Path, tmp_path: Path, words: str, code: int, said: str) -> None:
    cause = tapestry("found", tmp_path / "run", "--name", "x", "--adopt", model, *words.split(), code=code)
    assert said in " ".join(cause.split())
    assert not list(tmp_path.iterdir())


def test_an_adapter_needs_open_weights(tmp_path: Path) -> None:
    assert "give --adopt" in tapestry("found", tmp_path / "run", "--name", "x", "--lora", 4, code=2)


def test_hyperparameters_follow_the_frozen_model(charter: Charter) -> None:
    config = json.dumps({"model_type": "llama", "max_position_embeddings": 131_072})
    adapter = replace(charter.model.adapter, frozen_parameters=8 * 10**9)
    large = replace(charter, model=replace(charter.model, config_json=config, adapter=adapter))
    training = with_adapter_batch(large, RunOptions()).training
    assert (training.batch_size, training.sequence_length, peak_learning_rate(large.model)) == (4, 2048, 2e-4)


@pytest.mark.parametrize(
    "change", [{"rank": 0}, {"alpha": 0}, {"targets": ()}, {"targets": (".*",)}, {"frozen_digest": ""}]
)
def test_a_charter_names_the_key_of_a_wrong_adapter(charter: Charter, change: dict[str, object]) -> None:
    with pytest.raises(CharterError, match=f"model.adapter.{next(iter(change))}"):
        check_vector(replace(charter.model, adapter=replace(charter.model.adapter, **change)))
