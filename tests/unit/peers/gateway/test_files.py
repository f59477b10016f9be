"""How a gateway maps a checkpoint's tensors to the flat parameter vector, and how it validates a cluster job's files.

The job hands over its weights as safetensors files, in which each rank saves *blocks* of tensors with their offsets,
and it answers the gateway's orders in JSON files. The gateway trusts none of these files.
"""

import json
import os
import random
from contextlib import closing, suppress
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from peers.gateway import folder
from peers.gateway.contract import Answer, HandOverError, RefusedError, read_json, read_rows
from peers.gateway.folder import Job, SharedFolder
from peers.gateway.probe import Probe
from peers.gateway.tensors import CheckpointTensors, TensorRows
from peers.models.model import build
from peers.models.outline import weightless
from peers.models.weights import flatten_parameters
from swarm.charter.manifest import Deadlines
from tests.processes.credentials import TINY_MODEL

ORDERED_ROWS = [TensorRows.all_of("w", (4, 4))]
"""What the gateway has asked the job for: the whole of a 4 x 4 tensor called "w"."""
EXPERTS = {"model_type": "qwen3_moe", "num_experts": 11, "num_experts_per_tok": 2, "moe_intermediate_size": 8}
GPT_NEOX = {"model_type": "gpt_neox", "tie_word_embeddings": False}


@pytest.mark.parametrize("changes", [{}, EXPERTS, GPT_NEOX], ids=["llama", "experts", "gpt_neox"])
def test_tensor_names_offsets_and_losses_match_transformers(tmp_path: Path, changes: dict[str, object]) -> None:
    config_json = json.dumps(TINY_MODEL | changes)
    model = build(config_json).eval()
    base_N = flatten_parameters(model)
    model.save_pretrained(tmp_path)
    checkpoint = load_file(tmp_path / "model.safetensors")

    # The gateway knows the tensors' names from a model without weights.
    with weightless():
        empty_model = build(config_json)
    tensors = CheckpointTensors.of_model(empty_model)
    assert {tensor.name for tensor in tensors.shared} == checkpoint.keys()

    # Its batches of rows keep to their size limit, and together make up the parameter vector.
    max_batch_elements = 999
    batches: list[torch.Tensor] = []
    for batch in tensors.in_batches(max_batch_elements):
        batches.append(torch.cat([checkpoint[rows.name][rows.start : rows.stop].flatten() for rows in batch]))
    assert np.array_equal(torch.cat(batches), base_N)
    assert max(len(batch) for batch in batches) <= max_batch_elements

    # Its probe, with which it checks that a job computes the run's model, gets the losses of transformers.
    probe = Probe(empty_model, sequence_length=32)
    tokens = torch.tensor(probe.tokens)
    logits = model(tokens[None, :-1]).logits[0]
    expected_losses = torch.nn.functional.cross_entropy(logits, tokens[1:], reduction="none")
    assert probe.losses(base_N) == pytest.approx(expected_losses.tolist(), abs=2e-6)


def write_block(path: Path, values: torch.Tensor, offsets: list[int], name: str = "w") -> Path:
    """Write a block of the tensor `name`, as one rank of a job would."""
    metadata = {"DCP_SHARDING_INFO": json.dumps({name: {"saved_offsets": offsets}})}
    save_file({name: values}, path, metadata)
    return path


@pytest.mark.parametrize(
    ("values", "offsets", "name", "cause"),
    [
        pytest.param(torch.ones(4, 3), [0, 0], "w", "overlaps", id="too far left"),
        pytest.param(torch.ones(4, 3), [0, 2], "w", "outside", id="too far right"),
        pytest.param(torch.ones(4, 3, 1), [0, 1, 0], "w", "outside", id="extra dimension"),
        pytest.param(torch.ones(3, 3), [0, 1], "w", "not saved all of w", id="missing row"),
        pytest.param(torch.ones(4, 3), [0, 1], "secret", "not ordered", id="other tensor"),
        pytest.param(torch.ones(4, 3).bfloat16(), [0, 1], "w", "float32", id="wrong dtype"),
        pytest.param(torch.full((4, 3), torch.nan), [0, 1], "w", "NaN.* in second", id="NaN"),
    ],
)
def test_invalid_tensor_slices_are_reported(
    tmp_path: Path, values: torch.Tensor, offsets: list[int], name: str, cause: str
) -> None:
    """The first block is the tensor's first column, so a valid second block would be 4 x 3, at the offsets [0, 1]."""
    first = write_block(tmp_path / "first", torch.ones(4, 1), offsets=[0, 0])
    second = write_block(tmp_path / "second", values, offsets, name)

    with pytest.raises((RefusedError, HandOverError), match=cause):
        list(read_rows([first, second], ORDERED_ROWS))


def test_truncated_file_is_never_read(tmp_path: Path) -> None:
    path = write_block(tmp_path / "w", torch.ones(4, 4), offsets=[0, 0])

    for length in reversed(range(path.stat().st_size)):
        os.truncate(path, length)
        with pytest.raises(HandOverError):
            list(read_rows([path], ORDERED_ROWS))


def damage(content: bytes, generator: random.Random) -> bytearray:
    """Overwrite one to three bytes, mostly with characters that have a meaning in JSON."""
    damaged = bytearray(content)
    for _ in range(generator.randint(1, 3)):
        damaged[generator.randrange(len(content))] = generator.choice(b'019-,[]{}"e \x00\xff')
    return damaged


def test_damaged_files_raise_only_the_contracts_errors(tmp_path: Path) -> None:
    """Each reader either refuses a damaged file with an error that the gateway handles, or returns valid values."""
    generator = random.Random(0)
    path = write_block(tmp_path / "w", torch.ones(4, 4), offsets=[0, 0])
    valid_tensor_file = path.read_bytes()
    valid_answer = b'{"steps": 1, "files": {"a.safetensors": 12}, "losses": [1.5], "error": "x"}'

    for content in (valid_tensor_file, valid_answer):
        for _ in range(500):
            path.write_bytes(damage(content, generator))

            with suppress(RefusedError, HandOverError):
                for _, values in read_rows([path], ORDERED_ROWS):
                    assert values.size == 4 * 4
                    assert np.isfinite(values).all()
            with suppress(RefusedError):
                answer = read_json(path, Answer)
                assert answer is None or answer.steps >= 0


def test_answer_that_names_a_file_outside_its_folder_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "answer"
    path.write_text('{"files": {"../x.safetensors": 1}}')

    with pytest.raises(RefusedError, match="contract"):
        read_json(path, Answer)


def test_pipes_and_symbolic_links_are_not_read(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "answer").write_text('{"files": {"../x.safetensors": 1}}')
    (tmp_path / "link").symlink_to(tmp_path / "answer")

    assert read_json(tmp_path / "pipe", Answer) is None
    assert read_json(tmp_path / "link", Answer) is None


def test_job_with_rarely_seen_heartbeats_gets_a_longer_timeout(tmp_path: Path) -> None:
    job = Job(tmp_path, last_beat_s=0.0)
    usual_pause_s = 0.25
    long_pause_s = 20.0

    # After a single long pause between heartbeats, a silent job is still noticed well within a round's deadline.
    job.pauses_s.extend([usual_pause_s, long_pause_s, usual_pause_s])
    assert job.silence_limit_s <= Deadlines().floor_s / 2

    job.pauses_s.extend([long_pause_s] * 4)
    assert job.silence_limit_s > long_pause_s


@pytest.mark.parametrize("written_bytes", [10, 6], ids=["slowly", "until it stalls"])
def test_the_gateway_waits_for_a_file_as_long_as_it_grows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written_bytes: int
) -> None:
    path = tmp_path / "order" / "weights"
    path.parent.mkdir()
    partial_path = path.with_name(".weights.new")
    partial_path.touch()
    now_s = 0.0

    def write_a_byte_a_minute(seconds: float) -> None:
        nonlocal now_s
        now_s += seconds
        size = min(int(now_s / 60), written_bytes)
        partial_path.write_bytes(bytes(size))
        if size == 10:
            partial_path.replace(path)

    monkeypatch.setattr(folder, "process_s", lambda: now_s)
    with closing(SharedFolder(tmp_path, "run", write_a_byte_a_minute, print)) as shared_folder:
        if written_bytes == 10:
            shared_folder.await_files({path: 10})
        else:
            with pytest.raises(HandOverError, match="has not shown its files"):
                shared_folder.await_files({path: 10})

    assert 60 * written_bytes <= now_s <= 60 * written_bytes + 2 * folder.LATE_FILES_S
