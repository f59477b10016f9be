"""A cluster's training job obeys the orders of its gateway, and refuses wrong ones with their cause.

The job here is a single rank on a thread. Its `Engine` holds the model and the optimizers, and its `Gateway` object
reads *orders* from a shared folder, such as `train`, `set` and `give` for weights, or `reset` for the optimizers'
state. The test writes those orders through a `ScriptedGateway`.
"""

import ast
import errno
import math
import os
import runpy
import shutil
import stat
import sys
import threading
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load, save_file
from torch import nn

from peers.cluster import job, shared_files
from peers.cluster.boxes import encode_boxes, map_safetensors
from peers.cluster.inventory import TensorInfo, check_tensors
from peers.cluster.job import Engine, Gateway, GatewayError
from peers.cluster.ranks import OrderError
from peers.models.mapped import DTYPE_NAMES
from swarm.diloco.hyperparameters import apply_outer_step_limits
from tests.source_files import read
from tests.unit.peers.cluster.scripted_gateway import ScriptedGateway, assert_same_bits
from tests.unit.peers.cluster.toy_model import ToyModel

SHAPES = {name: tensor.shape for name, tensor in ToyModel().checkpoint().items()}
TRAIN_FIELDS = {"first_step": 0, "weight_decay_share": 1.0, "most_lag": None}
"""The fields of a `train` order, apart from its learning rates, of which there is one for each step."""
TOKENS_PER_STEP = 7
TENSORS_OF_EVERY_DTYPE = {str(dtype): torch.arange(15).view(5, 3).to(dtype) for dtype in reversed(DTYPE_NAMES)}


def toy_engine() -> Engine:
    return Engine(ToyModel(), optimizer=[])


@contextmanager
def run_job(folder: Path, engine: Engine, step: Callable[[], Any] = lambda: 1.0) -> Generator[ScriptedGateway]:
    """Run a job on a thread, and yield its gateway. `step` makes a training step and returns the loss.

    At the end the job is stopped, and any exception of its thread is raised here.
    """

    def train() -> None:
        with Gateway(folder, engine) as gateway:
            while gateway.next_step():
                gateway.count_step(TOKENS_PER_STEP, loss=step())

    has_ended = threading.Event()
    gateway = ScriptedGateway(folder, is_alive=lambda: not has_ended.is_set())
    with patch.object(job, "_BEAT_S", 0.02), ThreadPoolExecutor() as pool:
        training = pool.submit(train)
        training.add_done_callback(lambda _: has_ended.set())
        try:
            yield gateway
        finally:
            if gateway.job_folder.exists():
                gateway.order("stop", error=None)
            training.result()


def permissions_of(paths: Iterable[Path]) -> set[int]:
    return {stat.S_IMODE(path.stat().st_mode) & 0o777 for path in paths}


def test_cluster_package_imports_only_torch() -> None:
    """Users copy this package into their cluster's own environment."""
    for path in Path(job.__file__).parent.glob("*.py"):
        allowed = {"torch", "torchtitan"} if path.stem.startswith("titan") else {"torch"}
        assert read(path).imports - sys.stdlib_module_names <= allowed


def test_an_old_python_is_told_which_one_the_job_needs() -> None:
    """No installer checks the Python for a copied folder, and the other modules would raise a bare SyntaxError."""
    path = Path(job.__file__).with_name("__init__.py")
    ast.parse(path.read_text("utf-8"), feature_version=(3, 7))

    with (
        patch.object(sys, "version_info", (3, 13, 0)),
        pytest.raises(ImportError, match=r"needs Python 3\.14 or later, but .* is Python 3\.13: "),
    ):
        runpy.run_path(str(path))


def test_job_reads_files_of_the_safetensors_library(tmp_path: Path) -> None:
    save_file(TENSORS_OF_EVERY_DTYPE, tmp_path / "file")

    torch.testing.assert_close(map_safetensors(tmp_path / "file"), TENSORS_OF_EVERY_DTYPE)


def test_safetensors_library_reads_files_of_the_job() -> None:
    offsets = [0, 0]
    content = encode_boxes([(name, tensor, offsets) for name, tensor in TENSORS_OF_EVERY_DTYPE.items()])

    torch.testing.assert_close(load(bytes(content)), TENSORS_OF_EVERY_DTYPE)


def test_tensor_file_that_is_cut_at_any_length_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "file"
    save_file(TENSORS_OF_EVERY_DTYPE, path)

    for length in reversed(range(path.stat().st_size)):
        os.truncate(path, length)
        with pytest.raises(ValueError, match=r"damaged|empty"):
            map_safetensors(path)


def test_weight_transfers_are_exact_and_group_readable(tmp_path: Path) -> None:
    model = ToyModel()
    weights = ToyModel().checkpoint()

    # Even a umask that shuts out the group must not hide the job's files from the gateway.
    old_umask = os.umask(0o077)
    try:
        with run_job(tmp_path, Engine(model, optimizer=[])) as gateway:
            gateway.assert_exact_transfers(weights)
    finally:
        os.umask(old_umask)

    assert_same_bits(model.checkpoint(), weights)
    assert gateway.status["ended"]
    assert not gateway.status["has_held_out"]
    assert permissions_of([gateway.job_folder, gateway.job_folder.parent]) == {0o770}
    for pattern in ("status.json", "*.done.json", "*/layer-*"):
        assert permissions_of(gateway.job_folder.glob(pattern)) == {0o640}


def test_optimizers_follow_the_run_like_the_built_in_trainers(tmp_path: Path) -> None:
    model = nn.Linear(2, 2)
    adamw = torch.optim.AdamW([model.bias])
    muon = torch.optim.Muon([model.weight])
    groups = [adamw.param_groups[0], muon.param_groups[0]]
    expected_groups = [group | {"lr": 0.2} for group in groups]
    used_rates: list[float] = []

    def step() -> None:
        used_rates.append(muon.param_groups[0]["lr"])

    with run_job(tmp_path, Engine(model, [adamw, muon]), step) as gateway:
        # The run's limits on weight decay and momentum have the same effect as in the built-in trainer.
        for share, max_lag in ((0.25, 2.0), (0.5, 100.0), (1.0, None)):
            gateway.train(0.1, 0.2, weight_decay_share=share, max_lag=max_lag)
            apply_outer_step_limits(expected_groups, SimpleNamespace(weight_decay_share=share, max_inner_lag=max_lag))
            for group, expected in zip(groups, expected_groups, strict=True):
                assert group.items() <= expected.items()

        # The steps 0 to 5 are done, so of an order for the steps 5 and 6 only the second is left to make.
        gateway.ask("train", **TRAIN_FIELDS | {"first_step": 5}, rates=[0.3, 0.4])
        gateway.wait_for(lambda: gateway.status["steps"] == 7)

        # A reset clears the optimizers' state, but not the job's counters.
        adamw.state[model.bias]["step"] = 7
        assert gateway.ask("reset") == {"steps": 7, "tokens": 7 * TOKENS_PER_STEP, "loss": None}

    assert used_rates == [0.1, 0.2] * 3 + [0.4]
    assert not adamw.state


def test_heartbeat_continues_during_a_step_and_an_error_stops_training(tmp_path: Path) -> None:
    step_began = threading.Event()
    step_may_end = threading.Event()

    def slow_step() -> float:
        step_began.set()
        assert step_may_end.wait(60)
        return math.nan

    with run_job(tmp_path, toy_engine(), slow_step) as gateway:
        gateway.ask("train", **TRAIN_FIELDS, rates=[0.1] * 9)
        assert step_began.wait(60)
        gateway.order("dance")
        beat = gateway.status["beat"]
        gateway.wait_for(lambda: gateway.status["beat"] > beat + 2)
        step_may_end.set()

        assert "no `dance`" in gateway.wait_for_answer()["error"]
        # The wrong order has cancelled the other eight steps, and a loss of NaN is reported as none.
        assert gateway.ask("reset") == {"steps": 1, "tokens": TOKENS_PER_STEP, "loss": None}


@pytest.mark.parametrize(
    ("verb", "fields", "cause"),
    [
        ("check", {"shapes": SHAPES | {"more": [1]}}, "lacks 1 of the run's tensors, such as more"),
        ("check", {"shapes": SHAPES | {"embed.weight": [8, 3]}}, "shape [9, 3], and the run's has [8, 3]"),
        ("check", {"shapes": SHAPES | {"head.weight": [9, 3]}}, "ties embed.weight to head.weight"),
        ("check", {"shapes": {"embed.weight": [9, 3]}}, "trains layers.0.up.weight"),
        ("check", {"shapes": SHAPES, "fixed": ["embed.weight"]}, "trains embed.weight"),
        ("give", {"rows": {"embed.weight": [3, 10]}}, "no rows 3 to 10 of embed.weight"),
        ("give", {"rows": {"other": [0, 1]}}, "no rows 0 to 1 of other"),
        ("give", {}, "no `give` with these fields"),
        ("add", {"rows": {"embed.weight": [0, 2]}}, "no embed.weight of shape [2, 3]"),
        ("set", {"rows": {"scale": [0, 1]}}, "no scale of shape [1]"),
        ("train", TRAIN_FIELDS | {"rates": [math.nan]}, "not finite"),
        ("restore", {}, "nothing is stashed"),
        ("score", {"tokens": [1, 2]}, "pass token_losses"),
    ],
)
def test_a_wrong_order_is_refused_with_its_cause(tmp_path: Path, verb: str, fields: dict[str, Any], cause: str) -> None:
    """Each order comes with a file that holds only one of the embedding's nine rows."""
    with run_job(tmp_path, toy_engine()) as gateway:
        files = gateway.write_tensors({"embed.weight": torch.ones(1, 3)})

        assert cause in gateway.ask_for_error(verb, files=files, **fields)


def test_master_weights_in_bfloat16_are_refused(tmp_path: Path) -> None:
    with run_job(tmp_path, Engine(ToyModel().bfloat16(), optimizer=[])) as gateway:
        assert "embed.weight in torch.bfloat16" in gateway.ask_for_error("check", shapes=SHAPES, fixed=["scale"])


def test_scoring_does_not_update_batch_norm_statistics(tmp_path: Path) -> None:
    # With its initial statistics, this layer divides by sqrt(1 + eps) = 2.
    model = nn.BatchNorm1d(1, eps=3.0)

    def token_losses(tokens: torch.Tensor) -> torch.Tensor:
        return 1 / model(tokens[1:, None].float())

    with run_job(tmp_path, Engine(model, optimizer=[], token_losses=token_losses)) as gateway:
        losses = gateway.ask("score", tokens=[1, 4, 0])["losses"]

    # The token 0 has an infinite loss, which is reported as none.
    assert losses == [1 / (4 / 2), None]
    assert model.training
    assert model.num_batches_tracked == 0


def test_the_job_waits_for_a_late_file_and_says_so(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    model = ToyModel()
    with patch.object(shared_files, "_FIRST_NOTICE_S", 0.02), run_job(tmp_path, Engine(model, optimizer=[])) as gateway:
        gateway.wait_for(lambda: "for the gateway's order 0" in caplog.text)

        # The order arrives before the last byte of its file, as on a slow network file system.
        files = gateway.write_tensors({"scale": torch.tensor([5.0])})
        path = gateway.job_folder / "0/rows.safetensors"
        content = path.read_bytes()
        path.write_bytes(content[:-1])
        gateway.order("set", rows={"scale": [0, 1]}, files=files)
        gateway.wait_for(lambda: f"for {path}" in caplog.text)
        path.write_bytes(content)

        assert "error" not in gateway.wait_for_answer()
        assert model.scale == 5


def test_heartbeat_and_answers_survive_a_full_disk(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    has_stepped = threading.Event()
    with run_job(tmp_path, toy_engine(), step=has_stepped.set) as gateway:
        gateway.ask("reset")

        with patch.object(Path, "write_bytes", side_effect=OSError(errno.ENOSPC, "No space")) as failing_write:
            gateway.order("train", **TRAIN_FIELDS, rates=[0.1])
            gateway.wait_for(lambda: has_stepped.is_set() and failing_write.call_count > 5)

        # The answer from before the step arrives once the disk has space again.
        assert gateway.wait_for_answer()["steps"] == 0
    assert caplog.text.count("No space") == 1


def test_a_stop_with_an_error_is_answered_and_raised(tmp_path: Path) -> None:
    with pytest.raises(GatewayError, match="another model"), run_job(tmp_path, toy_engine()) as gateway:
        gateway.order("stop", error="it computes another model")

    assert (gateway.job_folder / "0.done.json").exists()
    assert gateway.status["ended"]


def test_a_job_whose_folder_is_removed_ends(tmp_path: Path) -> None:
    with pytest.raises(GatewayError, match="Start the job again"), run_job(tmp_path, toy_engine()) as gateway:
        shutil.move(gateway.job_folder, tmp_path / "removed")


def test_another_version_is_refused(tmp_path: Path) -> None:
    (tmp_path / "gateway.json").write_text('{"version": 2}')

    with pytest.raises(GatewayError, match=r"version 2 .* copy peers/cluster/"):
        Gateway(tmp_path, toy_engine()).__enter__()


@pytest.mark.parametrize(
    ("job_rows", "cause"),
    [
        pytest.param(258, "degree that divides 257", id="padded for tensor parallelism"),
        pytest.param(512, "compare its model", id="too large for padding"),
    ],
)
def test_a_padded_vocabulary_is_named_as_the_cause(job_rows: int, cause: str) -> None:
    name = "model.embed_tokens.weight"
    run_shapes = {name: [257, 8]}
    embedding = TensorInfo(
        layer="", name=name, first_name=name, shape=(job_rows, 8), dtype=torch.float32, is_trained=True
    )

    with pytest.raises(OrderError, match=cause):
        check_tensors([embedding], run_shapes, set())
