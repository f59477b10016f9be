"""`tapestry found --lora` and `tapestry charter new --lora`, and the charters that they write.

Such a run keeps an adopted model frozen, and trains only a LoRA *adapter*: two small matrices, A and B, beside each of
the linear layers that are its *targets*. The vector that the peers average holds only those matrices.
"""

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
from tests.charters import needs_without_governance
from tests.command_line import tapestry
from tests.unit.peers.models.architectures import write_tiny_checkpoint


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_tiny_checkpoint("llama", tmp_path_factory.mktemp("lora") / "model")


@pytest.fixture(scope="module")
def run_folder(llama: Path) -> Path:
    """The folder of a run that trains an adapter of rank 4."""
    folder = llama.with_name("run")
    output = tapestry("found", folder, "--name", "x", "--adopt", llama, "--lora", 4, "--verbose")
    assert "frozen ones" in output
    assert "LoRA of rank 4" in output
    assert "--replay" not in output
    return folder


@pytest.fixture(scope="module")
def charter(run_folder: Path) -> Charter:
    return files.read(run_folder / "charter.toml").charter


def test_initial_adapter_leaves_the_model_unchanged(llama: Path, run_folder: Path, charter: Charter) -> None:
    base_N = load_file(run_folder / "charter.state0.safetensors")["base"].numpy()
    model = load_adapted(llama, charter.model.adapter)

    load_vector(model, base_N)

    matrices = vector_parameters(model)
    assert schema_digest(schema(matrices.items())) == charter.model.schema_digest
    assert base_N.size == charter.model.parameters
    for name, matrix in matrices.items():
        # The adapter adds the product of A and B, which is zero while B is.
        assert bool(matrix.any()) == (".lora_A." in name), name
        assert matrix.dtype == torch.float32
    assert {name.split(".")[-3] for name in matrices} == {"lora_A", "lora_B"}


def test_adapter_targets_all_linear_layers_by_default(charter: Charter) -> None:
    assert len(charter.model.adapter.targets) == 7, "four in the attention and three in the MLP"


def test_adapter_run_needs_release_0_11(charter: Charter) -> None:
    assert needs_without_governance(charter) == "0.11"


@pytest.mark.parametrize("targets", ["v_proj,q_proj", "Q_PROJ, v_proj", "['q_proj', 'v_proj', 'q_proj']"])
def test_charter_new_takes_the_same_options(llama: Path, tmp_path: Path, targets: str) -> None:
    path = tmp_path / "run.toml"
    founder = Identity.generate().peer_id
    first_peer = Identity.generate().peer_id
    run_options = ("--region", "eu=DE", "--founder", founder, "--member", f"a={founder}", "--genesis", first_peer)
    adapter_options = ("--adopt", llama, "--lora", 2, "--lora-targets", targets)

    tapestry("charter", "new", path, "--name", "x", *run_options, *adapter_options, "--batch-size", 3)

    charter = files.read(path).charter
    assert charter.model.adapter.targets == ("q_proj", "v_proj")
    assert charter.training.batch_size == 3
    assert charter.training.inner_lr == peak_learning_rate(charter.model)


@pytest.mark.parametrize(
    ("options", "exit_code", "message"),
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
def test_a_wrong_adapter_is_refused(llama: Path, tmp_path: Path, options: str, exit_code: int, message: str) -> None:
    error = tapestry("found", tmp_path / "run", "--name", "x", "--adopt", llama, *options.split(), code=exit_code)

    assert message in " ".join(error.split())
    assert not list(tmp_path.iterdir())


def test_an_adapter_needs_open_weights(tmp_path: Path) -> None:
    assert "give --adopt" in tapestry("found", tmp_path / "run", "--name", "x", "--lora", 4, code=2)


def test_hyperparameters_follow_the_frozen_model(charter: Charter) -> None:
    """The adapter stays tiny here, but the frozen model has 8 billion parameters and a very long context."""
    config_json = json.dumps({"model_type": "llama", "max_position_embeddings": 131_072})
    adapter = replace(charter.model.adapter, frozen_parameters=8 * 10**9)
    large_model = replace(charter.model, config_json=config_json, adapter=adapter)

    training = with_adapter_batch(replace(charter, model=large_model), RunOptions()).training

    assert training.batch_size == 4
    assert training.sequence_length == 2048
    assert peak_learning_rate(large_model) == 2e-4


@pytest.mark.parametrize(
    ("key", "wrong_value"), [("rank", 0), ("alpha", 0), ("targets", ()), ("targets", (".*",)), ("frozen_digest", "")]
)
def test_a_charter_names_the_key_of_a_wrong_adapter(charter: Charter, key: str, wrong_value: object) -> None:
    adapter = replace(charter.model.adapter, **{key: wrong_value})

    with pytest.raises(CharterError, match=f"model.adapter.{key}"):
        check_vector(replace(charter.model, adapter=adapter))
