"""A job without a process group, on a thread, obeys a scripted gateway."""

import errno
import math
import os
import shutil
import sys
import threading
from collections.abc import Callable, Generator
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
from tests.unit.peers.cluster.toy_model import Toy

SHAPES = {name: each.shape for name, each in Toy().checkpoint().items()}
TRAIN = {"first_step": 0, "weight_decay_share": 1.0, "most_lag": None}


@contextmanager
def running(folder: Path, engine: Engine, step: Callable[[], Any] = lambda: 1.0) -> Generator[ScriptedGateway]:
    def train() -> None:
        with Gateway(folder, engine) as gateway:
            while gateway.next_step():
                gateway.count_step(7, step())

    scripted = ScriptedGateway(folder, lambda: not ended.done())
    with patch.object(job, "_BEAT_S", 0.02), ThreadPoolExecutor() as pool:
        ended = pool.submit(train)
        try:
            yield scripted
        finally:
            if scripted.job.exists():
                scripted.order("stop", error=None)
            ended.result()


def test_cluster_package_imports_only_torch() -> None:
    for path in Path(job.__file__).parent.glob("*.py"):
        allowed = {"torch", "torchtitan"} if path.stem.startswith("titan") else {"torch"}
        assert read(path).imports - sys.stdlib_module_names <= allowed


def test_tensor_files_are_compatible_with_the_safetensors_library(tmp_path: Path) -> None:
    tensors = {str(dtype): torch.arange(15).view(5, 3).to(dtype) for dtype in reversed(DTYPE_NAMES)}
    save_file(tensors, path := tmp_path / "file")
    torch.testing.assert_close(map_safetensors(path), tensors)
    torch.testing.assert_close(
        load(bytes(encode_boxes([(name, each, [0, 0]) for name, each in tensors.items()]))), tensors
    )
    for length in reversed(range(path.stat().st_size)):
        os.truncate(path, length)
        with pytest.raises(ValueError, match=r"damaged|empty"):
            map_safetensors(path)


def test_weight_transfers_are_exact_and_group_readable(tmp_path: Path) -> None:
    model = Toy()
    weights = Toy().checkpoint()
    umask = os.umask(0o077)
    try:
        with running(tmp_path, Engine(model, [])) as gateway:
            gateway.assert_exact_transfers(weights)
    finally:
        os.umask(umask)
    assert_same_bits(model.checkpoint(), weights)
    assert gateway.status["ended"]
    assert not gateway.status["has_held_out"]
    assert {path.stat().st_mode & 0o777 for path in (gateway.job, gateway.job.parent)} == {0o770}
    for pattern in ("status.json", "*.done.json", "*/layer-*"):
        assert {path.stat().st_mode & 0o777 for path in gateway.job.glob(pattern)} == {0o640}


def test_optimizers_follow_the_run_like_the_built_in_trainers(tmp_path: Path) -> None:
    model = nn.Linear(2, 2)
    rates = []
    optimizers = [torch.optim.AdamW([model.bias]), torch.optim.Muon([model.weight])]
    groups = [each.param_groups[0] for each in optimizers]
    expected = [group | {"lr": 0.2} for group in groups]
    with running(tmp_path, Engine(model, optimizers), lambda: rates.append(groups[1]["lr"])) as gateway:
        for share, lag in ((0.25, 2.0), (0.5, 100.0), (1.0, None)):
            gateway.train(0.1, 0.2, share=share, lag=lag)
            apply_outer_step_limits(expected, SimpleNamespace(weight_decay_share=share, max_inner_lag=lag))
            assert all(group.items() <= other.items() for group, other in zip(groups, expected, strict=True))
        gateway.ask("train", **TRAIN | {"first_step": 5}, rates=[0.3, 0.4])
        gateway.wait_for(lambda: gateway.status["steps"] == 7)
        optimizers[0].state[model.bias]["step"] = 7
        assert gateway.ask("reset") == {"steps": 7, "tokens": 49, "loss": None}
    assert rates == [0.1, 0.2] * 3 + [0.4]
    assert not optimizers[0].state


def test_heartbeat_continues_during_a_step_and_an_error_stops_training(tmp_path: Path) -> None:
    meeting = threading.Barrier(2, timeout=60)
    with running(tmp_path, Engine(Toy(), []), lambda: meeting.wait() + meeting.wait() + math.nan) as gateway:
        gateway.ask("train", **TRAIN, rates=[0.1] * 9)
        meeting.wait()
        gateway.order("dance")
        beat = gateway.status["beat"]
        gateway.wait_for(lambda: gateway.status["beat"] > beat + 2)
        meeting.wait()
        assert "no `dance`" in gateway.answer()["error"]
        assert gateway.ask("reset") == {"steps": 1, "tokens": 7, "loss": None}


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
        ("train", TRAIN | {"rates": [math.nan]}, "not finite"),
        ("restore", {}, "nothing is stashed"),
        ("score", {"tokens": [1, 2]}, "pass token_losses"),
    ],
)
def test_a_wrong_order_is_refused_with_its_cause(tmp_path: Path, verb: str, fields: dict[str, Any], cause: str) -> None:
    with running(tmp_path, Engine(Toy(), [])) as gateway:
        assert cause in gateway.ask_for_error(verb, files=gateway.files({"embed.weight": torch.ones(1, 3)}), **fields)


def test_master_weights_in_bfloat16_are_refused(tmp_path: Path) -> None:
    with running(tmp_path, Engine(Toy().bfloat16(), [])) as gateway:
        assert "embed.weight in torch.bfloat16" in gateway.ask_for_error("check", shapes=SHAPES, fixed=["scale"])


def test_scoring_does_not_update_batch_norm_statistics(tmp_path: Path) -> None:
    model = nn.BatchNorm1d(1, eps=3.0)
    with running(tmp_path, Engine(model, [], token_losses=lambda tokens: 1 / model(1.0 * tokens[1:, None]))) as gateway:
        assert gateway.ask("score", tokens=[1, 4, 0])["losses"] == [0.5, None]
    assert model.training
    assert model.num_batches_tracked == 0


def test_the_job_waits_for_a_late_file_and_says_so(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with patch.object(shared_files, "_FIRST_NOTICE_S", 0.02), running(tmp_path, Engine(model := Toy(), [])) as gateway:
        gateway.wait_for(lambda: "for the gateway's order 0" in caplog.text)
        files = gateway.files({"scale": torch.tensor([5.0])})
        path = gateway.job / "0/rows.safetensors"
        path.write_bytes((content := path.read_bytes())[:-1])
        gateway.order("set", rows={"scale": [0, 1]}, files=files)
        gateway.wait_for(lambda: f"for {path}" in caplog.text)
        path.write_bytes(content)
        assert "error" not in gateway.answer()
        assert model.scale == 5


def test_heartbeat_and_answers_survive_a_full_disk(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    stepped = threading.Event()
    with running(tmp_path, Engine(Toy(), []), stepped.set) as gateway:
        gateway.ask("reset")
        with patch.object(Path, "write_bytes", side_effect=OSError(errno.ENOSPC, "No space")) as write:
            gateway.order("train", **TRAIN, rates=[0.1])
            gateway.wait_for(lambda: stepped.is_set() and write.call_count > 5)
        assert gateway.answer()["steps"] == 0
    assert caplog.text.count("No space") == 1


def test_a_stop_with_an_error_is_answered_and_raised(tmp_path: Path) -> None:
    with pytest.raises(GatewayError, match="another model"), running(tmp_path, Engine(Toy(), [])) as gateway:
        gateway.order("stop", error="it computes another model")
    assert (gateway.job / "0.done.json").exists()
    assert gateway.status["ended"]


def test_a_job_whose_folder_is_removed_ends(tmp_path: Path) -> None:
    with pytest.raises(GatewayError, match="Start the job again"), running(tmp_path, Engine(Toy(), [])) as gateway:
        shutil.move(gateway.job, tmp_path / "removed")


def test_another_version_is_refused(tmp_path: Path) -> None:
    (tmp_path / "gateway.json").write_text('{"version": 2}')
    with pytest.raises(GatewayError, match=r"version 2 .* copy peers/cluster/"):
        Gateway(tmp_path, Engine(Toy(), [])).__enter__()


@pytest.mark.parametrize(("rows", "cause"), [(258, "degree that divides 257"), (512, "compare its model")])
def test_a_padded_vocabulary_is_named_as_the_cause(rows: int, cause: str) -> None:
    name = "model.embed_tokens.weight"
    held = TensorInfo("", name, name, (rows, 8), torch.float32, True)
    with pytest.raises(OrderError, match=cause):
        check_tensors([held], {name: [257, 8]}, set())
