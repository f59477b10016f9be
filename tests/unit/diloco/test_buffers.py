"""A model with buffers, from `tapestry found --adopt FILE` through a loop's rounds to its export.

*Buffers* are tensors that change without a gradient. A run averages them together with the parameters, in one flat
vector. Batch norm's running means and variances, the *statistics*, come first in that vector and are treated
specially, because they measure a peer's data and do not add up from step to step.
"""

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

FEATURES = 4
STATISTICS = 2 * FEATURES
"""A running mean and a running variance for each feature."""
BIAS_STEP = 1 / 8


class ModelWithBuffers(nn.Module):
    """A model with each kind of tensor: parameters, tied weights, statistics, a changing buffer and constant ones.

    Its statistics are those of the last batch, and each batch with a positive mean adds `BIAS_STEP` to its bias.
    """

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(FEATURES, momentum=1.0)
        self.router = nn.Linear(FEATURES, FEATURES)
        self.tied = nn.Linear(FEATURES, FEATURES)
        self.tied.weight = self.router.weight
        self.routing_bias: Tensor = nn.Buffer(torch.zeros(FEATURES))
        self.order = nn.Buffer(torch.randperm(20))
        self.mask = nn.Buffer(torch.full((3, 3), -torch.inf).triu(1))

    def forward(self, x: Tensor) -> Tensor:
        self.routing_bias = self.routing_bias + x.mean(0).sign() * BIAS_STEP  # a new tensor in each step
        return self.tied(self.router(self.norm(x)) + self.routing_bias)


class FoundedRun:
    """A run that `tapestry found` has created in `folder`, by adopting a file with the tensors of `model`."""

    def __init__(self, folder: Path, model: nn.Module) -> None:
        self.folder = folder
        self.model = model
        save_model(model, str(folder / "net.safetensors"))
        run_json("found", folder / "run", "--name", "net", "--adopt", folder / "net.safetensors")

        self.charter = files.read(folder / "run/charter.toml").charter
        initial_weights = folder / "run/charter.state0.safetensors"
        model_files.unpack(initial_weights, self.charter.model.files_digest, folder)
        self.layout = Layout.read(folder / model_files.FOLDER_NAME, self.charter.model)
        self.base_N = load_file(initial_weights)["base"].numpy()

    def export(self, base_N: np.ndarray, out: Path) -> Path:
        """Export a base, check that the export is recognised as that base only, and return its file of weights."""
        run = Run(self.charter)
        write_model(run, base_N, self.folder, out, self.charter.model.dtype)
        assert holds_base(out, run, base_N, self.folder)
        assert not holds_base(out, run, base_N + 1, self.folder)
        return out / "model.safetensors"


class TrainingLoop:
    """A peer's loop and its fake node. By default it sends an update every two steps, and does not wait for rounds."""

    def __init__(self, run: FoundedRun, model: nn.Module | None = None, training: Training | None = None) -> None:
        self.model = model or ModelWithBuffers()
        self.node = FakeNode(run.base_N.size)
        self.node.send_base(1, run.base_N)

        named, buffers = vector_by_layout(self.model, run.layout)
        self.optimizer = SwarmOptimizer(
            self.model,
            torch.optim.SGD(self.model.parameters()),
            self.node.trainer,
            self.node.shared,
            training or Training(inner_steps=2, waits=False),
            chunk_elements=8,
            named=named,
            buffers=buffers,
        )
        assert self.node.receive() == TrainerHello(run.charter.model.schema_digest)

    def step(self, *, mean: float, deviation: float) -> None:
        """Make a step on a batch with this mean and standard deviation in every feature."""
        standard_batch = torch.tensor([[-1.0], [0.0], [1.0]]).expand(3, FEATURES)
        self.model(mean + deviation * standard_batch)
        self.optimizer.step()

    def make_update(self, *, mean: float, deviation: float) -> np.ndarray:
        """Make a round's two steps, and return the update."""
        self.step(mean=mean, deviation=deviation)
        self.step(mean=mean, deviation=deviation)
        return self.node.receive_update()

    def close(self) -> None:
        self.node.close()


def read_buffers(model: Any) -> dict[str, float]:
    """Return the first feature's value in each buffer that changes."""
    return {
        "mean": float(model.norm.running_mean[0]),
        "variance": float(model.norm.running_var[0]),
        "bias": float(model.routing_bias[0]),
    }


def approx_buffers(*, mean: float, variance: float, bias: float) -> Any:
    return pytest.approx({"mean": mean, "variance": variance, "bias": bias}, rel=1e-4, abs=1e-6)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> FoundedRun:
    return FoundedRun(tmp_path_factory.mktemp("own"), ModelWithBuffers())


@pytest.fixture
def loop(run: FoundedRun) -> Iterator[TrainingLoop]:
    with closing(TrainingLoop(run)) as loop:
        yield loop


def test_buffers_are_averaged_and_exported(run: FoundedRun, loop: TrainingLoop, tmp_path: Path) -> None:
    with closing(TrainingLoop(run)) as other_loop:
        updates = [loop.make_update(mean=100, deviation=60), other_loop.make_update(mean=0, deviation=20)]

    # Even statistics as large as those of raw pixels stay within the run's limit on updates.
    assert np.abs(updates).max() < run.charter.reduce.max_rms
    assert run.charter.model.statistics == STATISTICS
    assert updates[0][:STATISTICS].all()

    final_N = run.base_N - np.mean(updates, axis=0)
    loop.node.stop(final_N, round_number=1)
    loop.step(mean=7, deviation=7)  # this step notices the end, and loads the final base
    exported = ModelWithBuffers()
    load_model(exported, run.export(final_N, tmp_path / "out"))

    # Deviations are averaged, not variances. One of the two loops has moved its bias, by two steps.
    for model in (loop.model, exported):
        assert read_buffers(model) == approx_buffers(mean=50, variance=40**2, bias=BIAS_STEP)
        assert model.order.equal(run.model.get_buffer("order"))


def test_loops_that_balance_a_transformers_moe_export_the_mean_of_their_biases(tmp_path: Path) -> None:
    config = json.dumps({"model_type": "deepseek_v3"} | TINY_CONFIGS["deepseek_v3"])
    run = FoundedRun(tmp_path, build(config))
    bias_name = "model.layers.1.mlp.gate.e_score_correction_bias"
    first_change = torch.tensor([1.0, -1, 0, 1]) * BIAS_STEP
    second_change = torch.tensor([1.0, 0, -1, -1]) * BIAS_STEP

    updates = []
    for change in (first_change, second_change):
        with closing(TrainingLoop(run, build(config, seed=1))) as loop:
            for _ in range(2):
                loop.model.get_buffer(bias_name).add_(change)
                loop.optimizer.step()
            updates.append(loop.node.receive_update())
    run.export(run.base_N - np.mean(updates, axis=0), tmp_path / "out")
    (tmp_path / "out/config.json").write_text(config)
    exported = AutoModelForCausalLM.from_pretrained(tmp_path / "out").state_dict()

    mean_bias = (2 * first_change + 2 * second_change) / 2
    torch.testing.assert_close(exported, run.model.state_dict() | {bias_name: mean_bias})


def test_waiting_trainer_drops_the_statistics_of_a_discarded_update(run: FoundedRun) -> None:
    with closing(TrainingLoop(run, training=Training(inner_steps=2, fragments=2))) as loop:
        # The node discards the update, by asking for round 1 again.
        loop.optimizer.handed_over = lambda: loop.node.send(Base(1, keeps_steps=True))
        loop.step(mean=100, deviation=60)

    # These are batch norm's initial values.
    assert loop.model.norm.running_mean[0] == 0
    assert loop.model.norm.running_var[0] == 1


def test_statistics_of_one_secure_sum_are_not_in_the_next(run: FoundedRun, loop: TrainingLoop) -> None:
    loop.node.send(Base(1, keeps_steps=True, is_secure=True))

    update_N = loop.make_update(mean=100, deviation=60)

    assert update_N[:STATISTICS].all()
    assert read_buffers(loop.model) == approx_buffers(mean=0, variance=1, bias=2 * BIAS_STEP)


def test_an_outer_step_that_overshoots_leaves_no_negative_variance(run: FoundedRun, loop: TrainingLoop) -> None:
    update_N = loop.make_update(mean=0, deviation=0.25)

    # Twice the way from a deviation of 1 to one of 0.25 ends at -0.5, whose square is the variance.
    loop.node.stop(run.base_N - 2 * update_N, round_number=1)
    loop.step(mean=0, deviation=1)

    assert read_buffers(loop.model) == approx_buffers(mean=0, variance=(-0.5) ** 2, bias=0)


def test_a_late_peer_adds_its_bias_to_the_new_base_but_not_its_statistics(run: FoundedRun, loop: TrainingLoop) -> None:
    with closing(TrainingLoop(run)) as other_loop:
        loop.node.store_base(run.base_N - other_loop.make_update(mean=3, deviation=0.1))
    loop.node.send(Base(2, keeps_steps=True))

    loop.step(mean=4, deviation=0.2)

    assert loop.optimizer.evaluate_base(read_buffers) == approx_buffers(mean=3, variance=0.1**2, bias=2 * BIAS_STEP)
    assert read_buffers(loop.model) == approx_buffers(mean=4, variance=0.2**2, bias=3 * BIAS_STEP)

    # If its last batch has the base's statistics, its update does not change them.
    loop.step(mean=3, deviation=0.1)

    assert np.abs(loop.node.receive_update()[:STATISTICS]).max() < 1e-6


@pytest.mark.parametrize(("fragment", "statistics_in_fragment"), [(0, 128 + 2), (1, 128)])
def test_statistics_get_no_error_feedback(fragment: int, statistics_in_fragment: int) -> None:
    """Error feedback adds the *residual*, what quantisation has lost of earlier updates, to the next update."""
    # Four chunks go to two fragments in turn. The statistics fill two chunks, and two elements of the third.
    residual = Residual(Fragments(Grid(elements=512, chunk_elements=128), 2))
    residual.statistics = 2 * 128 + 2
    update_F = np.ones(256, np.float32)
    asyncio.run(residual.keep(fragment, update_F))

    asyncio.run(residual.add_to(fragment, update_F, scale=2.0))

    # Statistics stay as they are, while all other elements are doubled and get their residual of 1.
    other_elements = update_F.size - statistics_in_fragment
    assert update_F.round().tolist() == [1] * statistics_in_fragment + [2 + 1] * other_elements


@pytest.mark.parametrize(("has_statistics", "left_out"), [(False, {"opposed"}), (True, set())])
def test_guards_keep_a_peer_whose_statistics_point_the_other_way(
    run: FoundedRun, has_statistics: bool, left_out: set[str]
) -> None:
    """The *guards* leave implausible updates out of a chunk's mean, but unusual data has unusual statistics."""
    codec = Run(run.charter).codec
    usual_update = np.random.default_rng(0).standard_normal(256, np.float32)
    guarded_sum = GuardedSum(codec, Judge(), weight=3, elements=usual_update.size)

    for name, factor in {"ada": 1, "bo": 1, "opposed": -2}.items():
        guarded_sum.add_part(PeerId(name), codec.encode(factor * usual_update), weight=1)

    assert guarded_sum.merge(has_statistics=has_statistics).left_out == left_out


def test_secure_sum_range_grows_for_one_large_statistic() -> None:
    """A secure sum clips each block of values to a range, which follows from the previous round's mean."""
    block_elements = 4096
    codes = SecureCodes(8, block_elements)
    block_ranges = np.full(2, 1e-3, np.float32)
    unsent_N = np.zeros(2 * block_elements, np.float32)
    unsent_N[5] = 1.0  # a statistic in the first block, a thousand times its range

    for _ in range(10):
        mean_N = unsent_N.clip(-block_ranges[0], block_ranges[0])
        unsent_N -= mean_N
        block_ranges = codes.next_ranges(mean_N, statistics=STATISTICS, kappa=8.0, floor_rms=1e-5)

    assert not unsent_N.any()
    assert block_ranges[1] < 1e-4, "the other block's range does not grow with it"


def test_an_export_has_the_dtypes_of_the_adopted_file(tmp_path: Path) -> None:
    run = FoundedRun(tmp_path, nn.Sequential(nn.Linear(8, 8).bfloat16(), nn.BatchNorm1d(8)))

    exported = load_file(run.export(run.base_N, tmp_path / "out"))

    torch.testing.assert_close(exported, run.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda model: delattr(model, "routing_bias"), "has the tensor routing_bias, and this model does not"),
        (lambda model: setattr(model, "norm", nn.BatchNorm1d(5)), r"norm.bias has the shape \(5,\) in this model"),
        (lambda model: setattr(model, "head", nn.Linear(1, 1)), "trains head.weight, which the run does not share"),
        (lambda model: setattr(model.tied, "bias", model.router.bias), "ties tied.bias to router.bias"),
    ],
    ids=["missing buffer", "other shape", "extra layer", "extra tie"],
)
def test_another_model_is_refused_by_name(run: FoundedRun, change: Callable[[nn.Module], None], message: str) -> None:
    model = ModelWithBuffers()
    change(model)

    with pytest.raises(ModelError, match=message):
        vector_by_layout(model, run.layout)


def test_unshared_buffer_that_training_changes_is_warned_about_once(caplog: pytest.LogCaptureFixture) -> None:
    model = ModelWithBuffers()
    Buffers(model).warn_of_unshared()  # nothing has changed yet, so this is silent
    buffers = Buffers(model)

    model(torch.rand(3, FEATURES))
    buffers.warn_of_unshared()
    buffers.warn_of_unshared()

    (warning,) = caplog.messages
    assert "routing_bias, which this run neither averages nor exports (3 such" in warning


@pytest.mark.parametrize(
    ("tensors", "options", "message"),
    [
        ({"steps": torch.tensor(1)}, [], "no floating-point tensor"),
        ({"weight": torch.tensor([1, -torch.inf])}, [], "NaN or an infinity"),
        ({"a.running_var": -torch.ones(2)}, [], "negative variance"),
        ({"weight": torch.ones(2)}, ["--lora", "4"], "Hugging Face id or their folder"),
    ],
)
def test_found_refuses_unsuitable_tensors_and_writes_nothing(
    tmp_path: Path, tensors: dict[str, Tensor], options: list[str], message: str
) -> None:
    adopted_file = tmp_path / "net.safetensors"
    save_file(tensors, adopted_file)

    result = run_in_process("found", tmp_path / "run", "--name", "x", "--adopt", adopted_file, *options)

    assert message in result.stderr
    assert list(tmp_path.iterdir()) == [adopted_file]


@pytest.mark.parametrize(
    "tensor_list", ["[", json.dumps({"weight": {"dtype": "float32", "shape": [2**40]}})], ids=["no JSON", "other model"]
)
def test_tensor_list_must_match_the_charter(run: FoundedRun, tmp_path: Path, tensor_list: str) -> None:
    for name, content in run.layout.files().items():
        (tmp_path / name).write_bytes(content)
    (tmp_path / "tensors.json").write_text(tensor_list)

    with pytest.raises(ModelError, match="tell its founder"):
        Layout.read(tmp_path, run.charter.model)


@pytest.mark.parametrize("changes", [{"statistics": 10**6}, {"named_tensors": False}, {"files_digest": ""}], ids=str)
def test_charter_with_too_many_statistics_or_no_tensor_list_is_refused(run: FoundedRun, changes: dict) -> None:
    model = replace(run.charter.model, **changes)

    with pytest.raises(CharterError, match=r"model\.(statistics|named_tensors)"):
        check_charter(replace(run.charter, model=model))
