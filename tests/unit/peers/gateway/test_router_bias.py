"""DeepSeek's routing bias travels from `tapestry found` through a cluster's job to other trainers and the export.

The bias balances the load among a layer's experts. It is a buffer that no gradient changes, but cluster frameworks
move it in each step. Runs that clusters may join, because they have members or much compute, therefore put it into the
vector of weights that the peers average.
"""

import json
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from peers.cluster.engine import Layer
from peers.gateway.tensors import CheckpointTensors
from peers.models.initial_state_file import write_initial_state_from_weights
from peers.models.model import build
from peers.models.outline import weightless
from peers.models.weights import flatten_parameters, load_model, save_model
from peers.tools.lineage.weights import is_base
from peers.training.step import model_for
from swarm.charter import files
from swarm.charter.manifest import Charter, Training
from swarm.charter.model import Model
from swarm.diloco.buffers import vector_by_config
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.node.lifecycle.paths import LOCAL_WEIGHTS_NAME
from swarm.node.training.messages import TrainerHello
from swarm.platform.program import Program
from tests.charters import needs_without_governance
from tests.long import LONG
from tests.processes.commands import run_json
from tests.unit.diloco.fake_node import FakeNode
from tests.unit.peers.gateway.scripted_node import ScriptedNode, ThreadedJob
from tests.unit.peers.models.architectures import TINY_CONFIGS, write_tiny_checkpoint

BIAS_NAME = "model.layers.1.mlp.gate.e_score_correction_bias"
CHANGE_PER_STEP = torch.tensor([1.0, -1, 0, 1]) / 8
"""How the job moves the bias, which has one element for each of the four experts."""
MEMBER_OPTIONS = ("--member=a=DE", "--member=b=FR", "--member=c=ES")


def found_run(folder: Path, *options: object) -> Charter:
    run_json("found", folder, "--name=r", *options)
    return files.read(folder / "charter.toml").charter


def train_in_cluster(folder: Path, model: Model, base_N: np.ndarray, steps: int) -> None:
    """Apply to `base_N` the updates of a job that moves only the bias, in rounds of one step."""
    with weightless():
        tensors = CheckpointTensors.of_model(build(model.config_json))
    job_weights = {tensor.name: torch.zeros(tensor.shape) for tensor in tensors.shared}
    # The job's real model is a placeholder. Its engine presents `job_weights` as one layer instead.
    job = ThreadedJob(torch.nn.Linear(1, 1), step=lambda: job_weights[BIAS_NAME].add_(CHANGE_PER_STEP))
    job.engine.layers = lambda: {"": Layer(read=job_weights.copy, trained=job_weights.keys() - {BIAS_NAME})}

    with ScriptedNode(folder, tensors, Training(inner_steps=1), chunk_elements=1024) as node, job.running(folder):
        node.base_N = base_N
        for _ in range(steps):
            node.begin_round()
            base_N -= node.wait_for_update()


def load_in_built_in_trainer(model: Model, base_N: np.ndarray) -> Any:
    """Return the built-in trainer's model, after its node has sent it this base."""
    module = model_for(model.config_json)
    with closing(FakeNode(base_N.size)) as node:
        node.send_base(1, base_N)
        named, buffers = vector_by_config(module, model)
        inner = torch.optim.SGD(module.parameters())
        SwarmOptimizer(module, inner, node.trainer, node.shared, Training(), named=named, buffers=buffers)
        assert node.receive() == TrainerHello(model.schema_digest)
    return module


@LONG
@pytest.mark.parametrize("is_adopted", [False, True], ids=["new model", "adopted model"])
def test_the_bias_that_a_job_moves_reaches_other_trainers_and_the_export(tmp_path: Path, is_adopted: bool) -> None:
    if is_adopted:
        checkpoint = write_tiny_checkpoint("deepseek_v3", tmp_path / "model")
        model_options = ("--adopt", checkpoint)
        cluster_options = MEMBER_OPTIONS
        initial_bias = load_file(checkpoint / "model.safetensors")[BIAS_NAME]
    else:
        config = tmp_path / "config.json"
        config.write_text(json.dumps({"model_type": "deepseek_v3"} | TINY_CONFIGS["deepseek_v3"]))
        model_options = ("--config", config)
        cluster_options = ("--tflops=1000",)
        initial_bias = 0

    # Only the run that expects clusters has the bias in its vector.
    charter = found_run(tmp_path / "run", *model_options, *cluster_options)
    plain_charter = found_run(tmp_path / "other", *model_options)
    assert charter.model.parameters == plain_charter.model.parameters + len(CHANGE_PER_STEP)
    assert needs_without_governance(charter) == "0.11", "the oldest release that can join"

    base_N = load_file(tmp_path / "run/charter.state0.safetensors")["base"].numpy()
    train_in_cluster(tmp_path, charter.model, base_N, steps=2)
    expected_bias = initial_bias + 2 * CHANGE_PER_STEP

    trainer_model = load_in_built_in_trainer(charter.model, base_N)
    torch.testing.assert_close(trainer_model.get_buffer(BIAS_NAME), expected_bias)

    export = tmp_path / "out"
    save_model(charter.model, base_N, files=None, folder=export)
    torch.testing.assert_close(AutoModelForCausalLM.from_pretrained(export).get_buffer(BIAS_NAME), expected_bias)
    assert is_base(export, base_N)
    assert np.array_equal(flatten_parameters(load_model(export)), base_N)


@LONG
@pytest.mark.parametrize("members", [(), MEMBER_OPTIONS], ids=["bias outside the vector", "bias in the vector"])
def test_newcomer_derives_the_initial_weights_from_its_own_copy(
    tmp_path: Path, members: tuple[str, ...], forked_python: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def forked_program(command: list[str], stdout: int, stderr: int) -> Program:
        module_and_arguments = command[command.index("-m") + 1 :]
        return Program([*forked_python, *module_and_arguments], stdout=stdout, stderr=stderr)

    monkeypatch.setattr("peers.models.initial_state_file.Program", forked_program)
    checkpoint = write_tiny_checkpoint("deepseek_v3", tmp_path / "model")
    charter = found_run(tmp_path / "run", "--adopt", checkpoint, *members)
    state_folder = tmp_path / "state"
    state_folder.mkdir()

    write_initial_state_from_weights(checkpoint, charter.model, state_folder, print)

    founders_base = load_file(tmp_path / "run/charter.state0.safetensors")["base"]
    assert torch.equal(load_file(state_folder / LOCAL_WEIGHTS_NAME)["base"], founders_base)
