"""The built-in trainer gives the same updates on several devices as on one, and resumes on fewer or more of them.

Each device has a process, called a *rank*. With the split "whole", every rank has the whole model, and with "parts"
the model is sharded among them. These tests start real trainer processes on the CPU, and play their node.
"""

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np
import pytest

from peers.data.handover import hand_over
from peers.machine.accelerator import Device, Split, devices_for, devices_to_use
from peers.machine.trainer_memory import TrainerSetup
from peers.models.initial_state import initial_state
from peers.models.model import build
from peers.training.config import TrainerConfig
from peers.training.launcher import Launch
from swarm.charter import files
from swarm.charter.manifest import Recipe, Training
from swarm.charter.model import Model
from swarm.charter.needs import with_needs
from swarm.errors import DeviceError
from swarm.node.training.messages import Begin, FromTrainer, HeldOut, Imported, Measured, SetUp
from swarm.sandbox.start import CONTROL_VARIABLE, SHARED_VARIABLE
from tests.legacy_charters import legacy_charter
from tests.long import LAB, LONG, lab_after
from tests.unit.charter import samples
from tests.unit.diloco.fake_node import FakeNode, flatten_weights, play_rounds
from tests.unit.peers.data.own_text import PRIVATE_TEXT_POLICY, make_trainer_data
from tests.unit.peers.training.small_trainer import SMALL_MODEL_CONFIG

CONFIG_JSON = json.dumps(json.loads(SMALL_MODEL_CONFIG) | {"tie_word_embeddings": True})
TRAINING = Training(inner_steps=3, batch_size=4, sequence_length=24, recipe=Recipe(max_grad_norm=0.5))


class ReportCollectingNode(FakeNode):
    """A node that skips the messages in which a trainer describes itself, and keeps those about its set-up."""

    def __init__(self, elements: int) -> None:
        super().__init__(elements)
        self.set_up_reports: list[str] = []

    def receive(self) -> FromTrainer:
        while True:
            message = super().receive()
            if isinstance(message, SetUp):
                self.set_up_reports.append(message.event.reason)
            elif not isinstance(message, Imported | HeldOut | Measured):
                return message


@dataclass
class TrainingResult:
    updates: list[np.ndarray]
    tokens: list[int]
    """The number of tokens in each update."""
    set_up_reports: str


def make_charter_toml() -> str:
    charter = legacy_charter(2, elements=100, chunk_elements=1024)
    state = initial_state(CONFIG_JSON, seed=0, outer=charter.outer, reduce=charter.reduce)
    model = Model(
        parameters=state.parameters,
        schema_digest=state.schema_digest,
        state_digest=state.state_digest,
        config_json=CONFIG_JSON,
    )
    charter = with_needs(msgspec.structs.replace(charter, model=model, training=TRAINING))
    return files.encode_toml(samples.signed_charter(charter))


def prepare_trainer(folder: Path, node: FakeNode, split: Split, export: Path) -> TrainerConfig:
    """Write a text of random letters, and return the configuration that a supervisor would give the trainer."""
    data = folder / "data"
    scratch = folder / "scratch"
    packed = folder / "packed"
    for subfolder in (data, scratch, packed):
        subfolder.mkdir(exist_ok=True)
    (data / "policy.toml").write_text(PRIVATE_TEXT_POLICY)
    letters = np.random.default_rng(1).integers(ord("a"), ord("z") + 1, 9_000, dtype=np.uint8)
    (data / "a.txt").write_bytes(bytes(letters))
    return TrainerConfig(
        control_fd=node._trainer_socket.fileno(),
        shared_fd=node._shared_fd,
        data=str(hand_over(make_trainer_data(data, scratch), scratch)),
        packed=str(packed),
        options=TrainerSetup(seed=1, found_kind="cpu", split=split),
        scratch=str(scratch),
        export=str(export),
    )


def start_trainer(python: list[str], config: TrainerConfig, ranks: int) -> subprocess.Popen[bytes]:
    command = [*python, "peers.training.trainer", msgspec.json.encode(config).decode()]
    if ranks > 1:
        launch = Launch(ranks=ranks, threads=1, control_fd=config.control_fd, shared_fd=config.shared_fd)
        command = [sys.executable, "-m", "peers.training.launcher", msgspec.json.encode(launch).decode(), *command]
    environment = {**os.environ, CONTROL_VARIABLE: str(config.control_fd), SHARED_VARIABLE: str(config.shared_fd)}
    return subprocess.Popen(command, env=environment, pass_fds=(config.control_fd, config.shared_fd))


def train(
    python: list[str], folder: Path, *, ranks: int, split: Split = "auto", round_count: int = 1
) -> TrainingResult:
    """Run a trainer until it has exported the model. A later call with the same folder is a restart."""
    base_N = flatten_weights(build(CONFIG_JSON, seed=3))
    node = ReportCollectingNode(base_N.size)
    node.send(Begin(make_charter_toml()))
    export = folder / f"export-{ranks}-{split}"
    process = start_trainer(python, prepare_trainer(folder, node, split, export), ranks)
    node._trainer_socket.close()  # otherwise the node would not notice if the trainer died
    try:
        updates = play_rounds(node, base_N, round_count, lambda base_N, update_N, _: base_N - update_N)
        assert process.wait(timeout=240) == 0
    finally:
        process.kill()
        node.close()

    assert (export / "model.safetensors").stat().st_size > base_N.nbytes
    return TrainingResult(updates, node.tokens, "\n".join(node.set_up_reports))


def assert_same_updates(actual: TrainingResult, expected: TrainingResult) -> None:
    """Assert that the updates have the same numbers of tokens, and differ only by rounding."""
    assert actual.tokens == expected.tokens
    for actual_N, expected_N in zip(actual.updates, expected.updates, strict=True):
        assert np.linalg.norm(actual_N - expected_N) <= 1e-5 * np.linalg.norm(expected_N)


class OneRank(NamedTuple):
    first_start: TrainingResult
    restart: TrainingResult


@pytest.fixture(scope="module")
def one_rank(forked_python: list[str], tmp_path_factory: pytest.TempPathFactory) -> OneRank:
    folder = tmp_path_factory.mktemp("one_rank")
    return OneRank(first_start=train(forked_python, folder, ranks=1), restart=train(forked_python, folder, ranks=1))


@LONG
def test_two_ranks_train_as_one_process(forked_python: list[str], tmp_path_factory: pytest.TempPathFactory) -> None:
    """The second round shows that no rank keeps any weights of the previous base."""
    expected = train(forked_python, tmp_path_factory.mktemp("one"), ranks=1, round_count=2)

    for split in ("whole", "parts"):
        assert_same_updates(
            train(forked_python, tmp_path_factory.mktemp(split), ranks=2, split=split, round_count=2), expected
        )


@LONG
@pytest.mark.parametrize(("split", "share"), lab_after(1, [("parts", "a part"), ("whole", "all")]))
def test_state_saved_by_two_ranks_resumes_on_one_device(
    forked_python: list[str], tmp_path: Path, split: Split, share: str, one_rank: OneRank
) -> None:
    first_start = train(forked_python, tmp_path, ranks=2, split=split)
    assert f"2 ranks with {share} of the model" in first_start.set_up_reports
    assert_same_updates(first_start, one_rank.first_start)

    restart = train(forked_python, tmp_path, ranks=1)
    assert "resumes from round 1" in restart.set_up_reports
    assert_same_updates(restart, one_rank.restart)


@LAB
def test_restart_resumes_on_more_devices(forked_python: list[str], tmp_path: Path, one_rank: OneRank) -> None:
    train(forked_python, tmp_path, ranks=1)

    restart = train(forked_python, tmp_path, ranks=2, split="parts")

    assert "resumes from round 1" in restart.set_up_reports
    assert_same_updates(restart, one_rank.restart)


EIGHT_GPUS = Device("cuda", "Accelerator 9", memory_bytes=2**34, precisions=("fp32", "bf16"), count=8)


@pytest.mark.parametrize(("requested", "expected"), [(None, 8), (1, 1), (8, 8)])
def test_all_accelerators_train_by_default(requested: int | None, expected: int) -> None:
    assert devices_to_use(EIGHT_GPUS, requested) == expected


def test_users_own_script_gets_one_accelerator_by_default() -> None:
    """A script that was written for an earlier release does not expect other ranks."""
    assert devices_to_use(EIGHT_GPUS, None, is_own_script=True) == 1


def test_asking_for_more_accelerators_than_there_are_is_an_error() -> None:
    with pytest.raises(DeviceError, match="--devices 9: this machine has 8 of Accelerator 9"):
        devices_to_use(EIGHT_GPUS, 9)


@pytest.mark.parametrize(("batch_size", "devices"), [(1, 1), (4, 4), (6, 6), (7, 7), (12, 6), (64, 8)])
def test_only_as_many_devices_train_as_share_a_batch_evenly(batch_size: int, devices: int) -> None:
    assert devices_for(batch_size, max_devices=8) == devices
