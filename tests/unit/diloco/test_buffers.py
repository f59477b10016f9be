"""A model with buffers, from `found --adopt FILE` through a loop's rounds to its export."""

import asyncio
import json
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load_file, load_model, save_file, save_model
from torch import Tensor, nn
from transformers import AutoModelForCausalLM

from peers.models.model import build
from peers.tools.lineage.weights import holds_base, write_model
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.manifest import Training
from swarm.charter.rules import check_charter
from swarm.corpora import model_files
from swarm.diloco.buffers import Buffers, vector_by_layout
from swarm.diloco.layout import Layout
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.errors import CharterError, ModelError
from swarm.identity.peer_id import PeerId
from swarm.node.training.messages import Base, TrainerHello
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.judge import Judge
from swarm.storage.residual import Residual
from swarm.vector.grid import Fragments, Grid
from swarm.vector.secure_codes import SecureCodes
from tests.processes.commands import run_in_process, run_json
from tests.unit.diloco.fake_node import FakeNode
from tests.unit.peers.models.architectures import TINY_CONFIGS


class Net(nn.Module):
    """Has each kind of tensor. Its statistics are those of the last batch."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(4, momentum=1.0)
        self.router = nn.Linear(4, 4)
        self.tied = nn.Linear(4, 4)
        self.tied.weight = self.router.weight
        self.routing_bias: Tensor = nn.Buffer(torch.zeros(4))
        self.order = nn.Buffer(torch.randperm(20))
        self.mask = nn.Buffer(torch.full((3, 3), -torch.inf).triu(1))

    def forward(self, x: Tensor) -> Tensor:
        self.routing_bias = self.routing_bias + x.mean(0).sign() / 8  # a new tensor in each step
        return self.tied(self.router(self.norm(x)) + self.routing_bias)


class Founded:
    def __init__(self, place: Path, model: nn.Module) -> None:
        self.place = place
        self.model = model
        save_model(model, str(place / "net.safetensors"))
        run_json("found", place / "run", "--name", "net", "--adopt", place / "net.safetensors")
        self.charter = files.read(place / "run/charter.toml").charter
        state0 = place / "run/charter.state0.safetensors"
        model_files.unpack(state0, self.charter.model.files_digest, place)
        self.layout = Layout.read(place / model_files.FOLDER_NAME, self.charter.model)
        self.base_N = load_file(state0)["base"].numpy()

    def exported(self, base_N: np.ndarray, folder: Path) -> Path:
        write_model(Run(self.charter), base_N, self.place, folder, self.charter.model.dtype)
        assert holds_base(folder, Run(self.charter), base_N, self.place)
        assert not holds_base(folder, Run(self.charter), base_N + 1, self.place)
        return folder / "model.safetensors"


class Loop:
    """A training loop that hands over an update after every second step, and does not wait for the round."""

    def __init__(self, run: Founded, model: nn.Module | None = None, training: Training | None = None) -> None:
        self.node = FakeNode(run.base_N.size)
        self.model = model or Net()
        named, buffers = vector_by_layout(self.model, run.layout)
        self.node.send_base(1, run.base_N)
        inner = torch.optim.SGD(self.model.parameters())
        training = training or Training(inner_steps=2, waits=False)
        self.optimizer = SwarmOptimizer(
            self.model, inner, self.node.trainer, self.node.shared, training, 8, named=named, buffers=buffers
        )
        assert self.node.receive() == TrainerHello(run.charter.model.schema_digest)

    def step(self, mean: float, deviation: float) -> None:
        self.model(mean + deviation * torch.tensor([[-1.0], [0.0], [1.0]]).expand(3, 4))
        self.optimizer.step()

    def update(self, mean: float, deviation: float) -> np.ndarray:
        self.step(mean, deviation)
        self.step(mean, deviation)
        return self.node.receive_update()


def _buffers(model: Any) -> Any:
    held = (model.norm.running_mean, model.norm.running_var, model.routing_bias)
    return pytest.approx([float(each[0]) for each in held], rel=1e-4, abs=1e-6)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Founded:
    return Founded(tmp_path_factory.mktemp("own"), Net())


@pytest.fixture
def loop(run: Founded) -> Iterator[Loop]:
    with closing((made := Loop(run)).node):
        yield made


def test_buffers_are_averaged_and_exported(run: Founded, loop: Loop, tmp_path: Path) -> None:
    with closing((other := Loop(run)).node):
        updates = loop.update(100, 60), other.update(0, 20)
    assert np.abs(updates).max() < run.charter.reduce.max_rms  # even with the variance of raw pixels
    assert run.charter.model.statistics == 8
    assert updates[0][:8].all()
    loop.node.stop(base_N := run.base_N - np.mean(updates, axis=0), 1)
    loop.step(7, 7)
    load_model(exported := Net(), run.exported(base_N, tmp_path / "out"))
    for model in (loop.model, exported):
        assert _buffers(model) == [50, 40**2, 1 / 8]
        assert model.order.equal(run.model.get_buffer("order"))


def test_loops_that_balance_a_transformers_moe_export_the_mean_of_their_biases(tmp_path: Path) -> None:
    config = json.dumps({"model_type": "deepseek_v3"} | TINY_CONFIGS["deepseek_v3"])
    run = Founded(tmp_path, build(config))
    name = "model.layers.1.mlp.gate.e_score_correction_bias"
    updates = []
    for change in ([1.0, -1, 0, 1], [1.0, 0, -1, -1]):
        with closing((loop := Loop(run, build(config, seed=1))).node):
            for _ in range(2):
                loop.model.get_buffer(name).add_(torch.tensor(change) / 8)
                loop.optimizer.step()
            updates.append(loop.node.receive_update())
    folder = run.exported(run.base_N - np.mean(updates, axis=0), tmp_path / "out").parent
    (folder / "config.json").write_text(config)
    exported = AutoModelForCausalLM.from_pretrained(folder).state_dict()
    torch.testing.assert_close(exported, run.model.state_dict() | {name: torch.tensor([2.0, -1, -1, 0]) / 8})


def test_waiting_trainer_drops_the_statistics_of_a_discarded_update(run: Founded) -> None:
    with closing((loop := Loop(run, training=Training(inner_steps=2, fragments=2))).node):
        loop.optimizer.handed_over = lambda: loop.node.send(Base(1, keeps_steps=True))
        loop.step(100, 60)
    assert (loop.model.norm.running_mean[0], loop.model.norm.running_var[0]) == (0, 1)


def test_an_outer_step_that_overshoots_leaves_no_negative_variance(run: Founded, loop: Loop) -> None:
    loop.node.stop(run.base_N - 2 * loop.update(0, 0.25), 1)
    loop.step(0, 1)
    assert _buffers(loop.model) == [0, 0.25, 0]


def test_a_late_peer_adds_its_bias_to_the_new_base_but_not_its_statistics(run: Founded, loop: Loop) -> None:
    with closing((other := Loop(run)).node):
        loop.node.store_base(run.base_N - other.update(3, 0.1))
    loop.node.send(Base(2, keeps_steps=True))
    loop.step(4, 0.2)
    assert loop.optimizer.evaluate_base(_buffers) == [3, 0.01, 2 / 8]
    assert _buffers(loop.model) == [4, 0.04, 3 / 8]
    loop.step(3, 0.1)
    assert np.abs(loop.node.receive_update()[:8]).max() < 1e-6


@pytest.mark.parametrize(("fragment", "statistics"), [(0, 130), (1, 128)])
def test_statistics_get_no_error_feedback(fragment: int, statistics: int) -> None:
    residual = Residual(Fragments(Grid(512, 128), 2))
    x_F = np.ones(256, np.float32)
    residual.statistics = 258
    asyncio.run(residual.keep(fragment, x_F))
    asyncio.run(residual.add_to(fragment, x_F, 2.0))
    assert x_F.round().tolist() == [1] * statistics + [3] * (256 - statistics)


@pytest.mark.parametrize("has_statistics", [False, True])
def test_guards_keep_a_peer_whose_statistics_pull_the_other_way(run: Founded, has_statistics: bool) -> None:
    codec = Run(run.charter).codec
    pull_n = np.random.default_rng(0).standard_normal(256, np.float32)
    guarded = GuardedSum(codec, Judge(), 3, np.empty_like(pull_n))
    for name, times in (("ada", 1), ("bo", 1), ("dark", -2)):
        guarded.add_part(PeerId(name), codec.encode(times * pull_n), 1)
    assert guarded.merge(has_statistics=has_statistics).left_out == (set() if has_statistics else {"dark"})


def test_secure_sum_range_grows_for_one_large_statistic() -> None:
    codes = SecureCodes(8, 4096)
    left_N = np.zeros(8192, np.float32)
    ranges_K = np.full(2, 1e-3, np.float32)
    left_N[5] = 1.0
    for _ in range(10):
        mean_N = left_N.clip(-ranges_K[0], ranges_K[0])
        left_N -= mean_N
        ranges_K = codes.next_ranges(mean_N, 8, kappa=8.0, floor_rms=1e-5)
    assert not left_N.any()
    assert ranges_K[1] < 1e-4


def test_an_export_has_the_dtypes_of_the_adopted_file(tmp_path: Path) -> None:
    run = Founded(tmp_path, nn.Sequential(nn.Linear(8, 8).bfloat16(), nn.BatchNorm1d(8)))
    exported = load_file(run.exported(run.base_N, tmp_path / "out"))
    torch.testing.assert_close(exported, run.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda net: delattr(net, "routing_bias"), "has the tensor routing_bias, and this model does not"),
        (lambda net: setattr(net, "norm", nn.BatchNorm1d(5)), r"norm.bias has the shape \(5,\) in this model"),
        (lambda net: setattr(net, "head", nn.Linear(1, 1)), "trains head.weight, which the run does not share"),
        (lambda net: setattr(net.tied, "bias", net.router.bias), "ties tied.bias to router.bias"),
    ],
)
def test_another_model_is_refused_by_name(run: Founded, change: Callable[[Net], None], words: str) -> None:
    change(model := Net())
    with pytest.raises(ModelError, match=words):
        vector_by_layout(model, run.layout)


def test_unshared_buffer_that_training_changes_is_warned_about_once(caplog: pytest.LogCaptureFixture) -> None:
    Buffers(model := Net()).warn_of_unshared()
    buffers = Buffers(model)
    model(torch.rand(3, 4))
    buffers.warn_of_unshared()
    buffers.warn_of_unshared()
    (reported,) = caplog.messages
    assert "routing_bias, which this run neither averages nor exports (3 such" in reported


@pytest.mark.parametrize(
    ("tensors", "more", "words"),
    [
        ({"steps": torch.tensor(1)}, (), "no floating-point tensor"),
        ({"weight": torch.tensor([1, -torch.inf])}, (), "NaN or an infinity"),
        ({"a.running_var": -torch.ones(2)}, (), "negative variance"),
        ({"weight": torch.ones(2)}, ("--lora", 4), "Hugging Face id or their folder"),
    ],
)
def test_found_refuses_unsuitable_tensors_and_writes_nothing(
    tmp_path: Path, tensors: dict[str, Tensor], more: tuple[object, ...], words: str
) -> None:
    save_file(tensors, file := tmp_path / "net.safetensors")
    assert words in run_in_process("found", tmp_path / "run", "--name", "x", "--adopt", file, *more).stderr
    assert list(tmp_path.iterdir()) == [file]


def test_tensor_list_and_statistics_count_must_match_the_charter(run: Founded, tmp_path: Path) -> None:
    for text in ("[", json.dumps({"weight": {"dtype": "float32", "shape": [2**40]}})):
        for name, data in (run.layout.files() | {"tensors.json": text.encode()}).items():
            (tmp_path / name).write_bytes(data)
        with pytest.raises(ModelError, match="tell its founder"):
            Layout.read(tmp_path, run.charter.model)
    for wrong in ({"statistics": 10**6}, {"named_tensors": False}, {"files_digest": ""}):
        with pytest.raises(CharterError, match=r"model\.(statistics|named_tensors)"):
            check_charter(replace(run.charter, model=replace(run.charter.model, **wrong)))
