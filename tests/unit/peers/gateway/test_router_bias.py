"""DeepSeek's routing bias, from `found` through a job and the built-in trainer's model to the export."""

import json
from contextlib import closing
from pathlib import Path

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
from swarm.charter.manifest import Training
from swarm.diloco.buffers import vector_by_config
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.node.lifecycle.paths import LOCAL_WEIGHTS_NAME
from swarm.node.training.messages import TrainerHello
from tests.long import LONG
from tests.processes.commands import run_json
from tests.unit.diloco.fake_node import FakeNode
from tests.unit.peers.gateway.scripted_node import ScriptedNode, ThreadedJob
from tests.unit.peers.models.architectures import TINY_CONFIGS, write_tiny_checkpoint

BIAS = "model.layers.1.mlp.gate.e_score_correction_bias"
CHANGE = torch.tensor([1.0, -1, 0, 1]) / 8
MEMBERS = "--member=a=DE", "--member=b=FR", "--member=c=ES"


@LONG
@pytest.mark.parametrize("is_adopted", [False, True])
def test_the_bias_that_a_job_moves_reaches_other_trainers_and_the_export(tmp_path: Path, is_adopted: bool) -> None:
    (config := tmp_path / "config.json").write_text(
        json.dumps({"model_type": "deepseek_v3"} | TINY_CONFIGS["deepseek_v3"])
    )
    source = (
        ("--adopt", write_tiny_checkpoint("deepseek_v3", tmp_path / "model")) if is_adopted else ("--config", config)
    )
    run_json("found", tmp_path / "run", "--name=r", *source, *(MEMBERS if is_adopted else ["--tflops=1000"]))
    run_json("found", tmp_path / "other", "--name=r", *source)
    charter, other = (files.read(tmp_path / name / "charter.toml").charter for name in ("run", "other"))
    model = charter.model
    base_N = load_file(tmp_path / "run/charter.state0.safetensors")["base"].numpy()
    assert (model.parameters - other.model.parameters, charter.needs) == (len(CHANGE), "0.10")
    first = load_file(tmp_path / "model/model.safetensors")[BIAS] if is_adopted else 0

    with weightless():
        tensors = CheckpointTensors.of_model(build(model.config_json))
    held = {each.name: torch.zeros(each.shape) for each in tensors.shared}
    job = ThreadedJob(torch.nn.Linear(1, 1), lambda: held[BIAS].add_(CHANGE))
    job._engine.layers = lambda: {"": Layer(held.copy, held.keys() - {BIAS})}
    with ScriptedNode(tmp_path, tensors, Training(inner_steps=1), 1024) as site, job.on(tmp_path):
        site.base_N = base_N
        for _ in range(2):
            site.begin_round()
            base_N -= site.wait_for_update()

    trained = model_for(model.config_json)
    with closing(FakeNode(base_N.size)) as node:
        node.send_base(1, base_N)
        named, buffers = vector_by_config(trained, model)
        inner = torch.optim.SGD(trained.parameters())
        SwarmOptimizer(trained, inner, node.trainer, node.shared, Training(), named=named, buffers=buffers)
        assert node.receive() == TrainerHello(model.schema_digest)
    save_model(model, base_N, None, out := tmp_path / "out")
    for each in (trained, AutoModelForCausalLM.from_pretrained(out)):
        torch.testing.assert_close(each.get_buffer(BIAS), first + 2 * CHANGE)
    assert is_base(out, base_N)
    assert np.array_equal(flatten_parameters(load_model(out)), base_N)


@LONG
@pytest.mark.parametrize("members", [(), MEMBERS])
def test_newcomer_derives_the_initial_weights_from_its_own_copy(tmp_path: Path, members: tuple[str, ...]) -> None:
    weights = write_tiny_checkpoint("deepseek_v3", tmp_path / "model")
    run_json("found", tmp_path / "run", "--name=r", "--adopt", weights, *members)
    (state := tmp_path / "state").mkdir()
    write_initial_state_from_weights(weights, files.read(tmp_path / "run/charter.toml").charter.model, state, print)
    founded = load_file(tmp_path / "run/charter.state0.safetensors")
    assert torch.equal(load_file(state / LOCAL_WEIGHTS_NAME)["base"], founded["base"])
