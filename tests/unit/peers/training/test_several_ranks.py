"""The built-in trainer on several devices matches a single process, and resumes on fewer or more devices."""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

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
from swarm.node.training.messages import Begin, FromTrainer, HeldOut, Imported, SetUp, UpdateMade
from swarm.sandbox.start import CONTROL_VARIABLE, SHARED_VARIABLE
from tests.long import LAB, LONG, lab_after
from tests.simulation import make_charter
from tests.unit.charter import samples
from tests.unit.diloco.fake_node import FakeNode, flatten_weights, play_rounds
from tests.unit.peers.data.own_text import PRIVATE_TEXT_POLICY, make_trainer_data
from tests.unit.peers.training.small_trainer import SMALL_MODEL_CONFIG as UNTIED

CONFIG = json.dumps(json.loads(UNTIED) | {"tie_word_embeddings": True})
TRAINING = Training(inner_steps=3, batch_size=4, sequence_length=24, recipe=Recipe(max_grad_norm=0.5))


class Node(FakeNode):
    """Keeps the trainer's reports about itself apart from its other messages."""

    said: list[str]

    def receive(self) -> FromTrainer:
        while isinstance(message := super().receive(), SetUp | Imported | HeldOut):
            if isinstance(message, SetUp):
                self.said.append(message.event.reason)
        return message


@dataclass
class Trained:
    updates: list[np.ndarray]
    tokens: list[int]
    said: list[str]


def charter_text() -> str:
    charter = make_charter(2, elements=100, chunk_elements=1024)
    made = initial_state(CONFIG, 0, charter.outer, charter.reduce)
    model = Model(
        parameters=made.parameters,
        schema_digest=made.schema_digest,
        state_digest=made.state_digest,
        config_json=CONFIG,
    )
    return files.encode_toml(
        samples.signed_charter(with_needs(msgspec.structs.replace(charter, model=model, training=TRAINING)))
    )


def train(folder: Path, ranks: int, split: Split = "auto", count: int = 1) -> Trained:
    """Trains for some rounds, with this process acting as the node. The trainer keeps `folder` across restarts."""
    data = folder / "data"
    scratch = folder / "scratch"
    for each in (data, scratch, folder / "packed"):
        each.mkdir(exist_ok=True)
    (data / "policy.toml").write_text(PRIVATE_TEXT_POLICY)
    (data / "a.txt").write_bytes(bytes(np.random.default_rng(1).integers(97, 123, 9_000, dtype=np.uint8)))
    base_N = flatten_weights(build(CONFIG, 3))
    node = Node(base_N.size)
    node.said = []
    node.send(Begin(charter_text()))
    control_fd = node._trainer_socket.fileno()
    shared_fd = node._shared_fd
    config = TrainerConfig(
        control_fd=control_fd,
        shared_fd=shared_fd,
        data=str(hand_over(make_trainer_data(data, scratch), scratch)),
        packed=str(folder / "packed"),
        options=TrainerSetup(seed=1, found_kind="cpu", split=split),
        scratch=str(scratch),
        export=str(folder / f"export-{ranks}-{split}"),
    )
    command = [sys.executable, "-m", "peers.training.trainer", msgspec.json.encode(config).decode()]
    if ranks > 1:
        launch = Launch(ranks=ranks, threads=1, control_fd=control_fd, shared_fd=shared_fd)
        command = [sys.executable, "-m", "peers.training.launcher", msgspec.json.encode(launch).decode(), *command]
    environment = {**os.environ, CONTROL_VARIABLE: str(control_fd), SHARED_VARIABLE: str(shared_fd)}
    process = subprocess.Popen(command, env=environment, pass_fds=(control_fd, shared_fd))
    node._trainer_socket.close()  # otherwise the trainer's end would go unnoticed
    try:
        updates = play_rounds(node, base_N, count, lambda base_N, update_N, number: base_N - update_N)
        assert process.wait(240) == 0
    finally:
        process.kill()
        node.close()
    assert (Path(config.export) / "model.safetensors").stat().st_size > 4 * base_N.size
    return Trained(updates, [said.tokens for said in node.received if isinstance(said, UpdateMade)], node.said)


def alike(ours: Sequence[np.ndarray], theirs: Sequence[np.ndarray]) -> bool:
    """The difference is within 1e-5 of the update's length."""
    return all(
        float(np.linalg.norm(a_N - b_N)) <= 1e-5 * float(np.linalg.norm(b_N))
        for a_N, b_N in zip(ours, theirs, strict=True)
    )


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> list[Trained]:
    """The updates of one process, and of its restart."""
    folder = tmp_path_factory.mktemp("alone")
    return [train(folder, 1), train(folder, 1)]


@LONG
def test_two_ranks_train_as_one_process(tmp_path_factory: pytest.TempPathFactory) -> None:
    """This holds in the second round as well: no device keeps any of the last base."""
    alone = train(tmp_path_factory.mktemp("one"), 1, count=2)
    for split in ("whole", "parts"):
        together = train(tmp_path_factory.mktemp(split), 2, split, count=2)
        assert together.tokens == alone.tokens, split
        assert alike(together.updates, alone.updates), split


@LONG
@pytest.mark.parametrize("split", lab_after(1, ["parts", "whole"]))
def test_state_saved_by_two_ranks_resumes_on_one_device(tmp_path: Path, split: Split, alone: list[Trained]) -> None:
    first = train(tmp_path, 2, split)
    assert first.tokens == alone[0].tokens
    assert alike(first.updates, alone[0].updates)
    assert any(f"2 ranks with {'all' if split == 'whole' else 'a part'} of the model" in said for said in first.said)
    then = train(tmp_path, 1)
    assert any("resumes from round 1" in said for said in then.said)
    assert alike(then.updates, alone[1].updates)


@LAB
def test_restart_resumes_on_more_devices(tmp_path: Path, alone: list[Trained]) -> None:
    train(tmp_path, 1)
    then = train(tmp_path, 2, "parts")
    assert any("resumes from round 1" in said for said in then.said)
    assert alike(then.updates, alone[1].updates)


def test_all_accelerators_train_by_default() -> None:
    eight = Device("cuda", "Accelerator 9", 2**34, ("fp32", "bf16"), 8)
    assert [devices_to_use(eight, wanted) for wanted in (None, 1, 8)] == [8, 1, 8]
    assert devices_to_use(eight, None, is_own_script=True) == 1, "a script of an earlier release knows of no other"
    with pytest.raises(DeviceError, match="--devices 9: this machine has 8 of Accelerator 9"):
        devices_to_use(eight, 9)


def test_devices_share_a_batch_evenly() -> None:
    assert [devices_for(batch, 8) for batch in (1, 4, 6, 7, 12, 64)] == [1, 4, 6, 7, 6, 8]
