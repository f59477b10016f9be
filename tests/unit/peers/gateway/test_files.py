"""How a checkpoint's tensors map to the parameter vector, and how the gateway validates a job's files."""

import json
import os
import random
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from peers.gateway.contract import Answer, HandOverError, RefusedError, read_json, read_rows
from peers.gateway.folder import Job
from peers.gateway.probe import Probe
from peers.gateway.tensors import CheckpointTensors, TensorRows
from peers.models.model import build
from peers.models.outline import weightless
from peers.models.weights import flatten_parameters
from swarm.charter.manifest import Deadlines
from tests.processes.credentials import TINY_MODEL

ROWS = [TensorRows.all_of("w", (4, 4))]
MOE = {"model_type": "qwen3_moe", "num_experts": 11, "num_experts_per_tok": 2, "moe_intermediate_size": 8}


@pytest.mark.parametrize("changes", [{}, MOE, {"model_type": "gpt_neox", "tie_word_embeddings": False}])
def test_tensor_names_offsets_and_losses_match_transformers(tmp_path: Path, changes: dict[str, object]) -> None:
    model = build(config := json.dumps(TINY_MODEL | changes)).eval()
    model.save_pretrained(tmp_path)
    with weightless():
        made = build(config)
    tensors = CheckpointTensors.of_model(made)
    base_N = flatten_parameters(model)
    saved = load_file(tmp_path / "model.safetensors")
    assert {each.name for each in tensors.shared} == saved.keys()
    batches = [[saved[each.name][each.start : each.stop].flatten() for each in one] for one in tensors.in_batches(999)]
    assert np.array_equal(torch.cat([torch.cat(each) for each in batches]), base_N)
    assert max(len(torch.cat(each)) for each in batches) <= 999
    row = torch.tensor((probe := Probe(made, 32)).tokens)
    losses = torch.nn.functional.cross_entropy(model(row[None, :-1]).logits[0], row[1:], reduction="none")
    assert probe.losses(base_N) == pytest.approx(losses.tolist(), abs=2e-6)


def box(path: Path, values: torch.Tensor, offsets: list[int], name: str = "w") -> Path:
    save_file({name: values}, path, {"DCP_SHARDING_INFO": json.dumps({name: {"saved_offsets": offsets}})})
    return path


@pytest.mark.parametrize(
    ("values", "offsets", "name", "cause"),
    [
        (torch.ones(4, 3), [0, 0], "w", "overlaps"),
        (torch.ones(4, 3), [0, 2], "w", "outside"),
        (torch.ones(4, 3, 1), [0, 1, 0], "w", "outside"),
        (torch.ones(3, 3), [0, 1], "w", "not saved all of w"),
        (torch.ones(4, 3), [0, 1], "secret", "not ordered"),
        (torch.ones(4, 3).bfloat16(), [0, 1], "w", "float32"),
        (torch.full((4, 3), torch.nan), [0, 1], "w", "NaN.* in second"),
    ],
)
def test_invalid_tensor_slices_are_reported(
    tmp_path: Path, values: torch.Tensor, offsets: list[int], name: str, cause: str
) -> None:
    paths = [box(tmp_path / "first", torch.ones(4, 1), [0, 0]), box(tmp_path / "second", values, offsets, name)]
    with pytest.raises((RefusedError, HandOverError), match=cause):
        list(read_rows(paths, ROWS))


def test_truncated_file_is_never_read(tmp_path: Path) -> None:
    path = box(tmp_path / "w", torch.ones(4, 4), [0, 0])
    for length in reversed(range(path.stat().st_size)):
        os.truncate(path, length)
        with pytest.raises(HandOverError):
            list(read_rows([path], ROWS))


def test_damaged_files_raise_only_the_contracts_errors(tmp_path: Path) -> None:
    draws = random.Random(0)
    path = box(tmp_path / "w", torch.ones(4, 4), [0, 0])
    for whole in (path.read_bytes(), b'{"steps": 1, "files": {"a.safetensors": 12}, "losses": [1.5], "error": "x"}'):
        for _ in range(500):
            damaged = bytearray(whole)
            for _ in range(draws.randint(1, 3)):
                damaged[draws.randrange(len(whole))] = draws.choice(b'019-,[]{}"e \x00\xff')
            path.write_bytes(damaged)
            with suppress(RefusedError, HandOverError):
                assert all(values.size == 16 and np.isfinite(values).all() for _, values in read_rows([path], ROWS))
            with suppress(RefusedError):
                assert (read_json(path, Answer) or Answer()).steps >= 0


def test_only_plain_files_of_the_orders_folder_are_read(tmp_path: Path) -> None:
    (path := tmp_path / "answer").write_text('{"files": {"../x.safetensors": 1}}')
    with pytest.raises(RefusedError, match="contract"):
        read_json(path, Answer)
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "link").symlink_to(path)
    assert read_json(tmp_path / "pipe", Answer) is read_json(tmp_path / "link", Answer) is None


def test_job_with_rarely_seen_heartbeats_gets_a_longer_timeout(tmp_path: Path) -> None:
    (job := Job(tmp_path, 0.0)).pauses_s.extend([0.25, 20.0, 0.25])
    assert job.silence_limit_s <= Deadlines().floor_s / 2
    job.pauses_s.extend([20.0] * 4)
    assert job.silence_limit_s > 20
