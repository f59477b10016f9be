"""Several ranks act as one trainer: they make the update of a single process, however they share the model.

A *rank* is one process of a `torch.distributed` job. These tests start real ones, which run `rank_loop.py`, and play
the node for them. Only the first rank talks to the node, but all of them use its shared memory.
"""

import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import Mock

import msgspec
import numpy as np
import pytest
from safetensors.numpy import load_file

from swarm.charter import files
from swarm.charter.manifest import Training
from swarm.charter.needs import with_needs
from swarm.diloco.ranked_end import RankedEnd
from swarm.diloco.ranks import ALONE, discover_ranks
from swarm.errors import NetworkError
from swarm.node.training.messages import Base, Begin
from swarm.sandbox.start import CONTROL_VARIABLE, SCRATCH_NAME, SCRATCH_VARIABLE, SHARED_VARIABLE
from swarm.storage.local_folder import PARAMETERS_NAME, local_folder
from swarm.vector.grid import Fragments, Grid
from tests.legacy_charters import legacy_charter
from tests.long import LAB, LONG
from tests.unit.charter import samples
from tests.unit.diloco.fake_node import FakeNode, flatten_weights
from tests.unit.diloco.rank_loop import BATCH_ROWS, make_model

ELEMENTS = flatten_weights(make_model()).size
INITIAL_BASE_N = np.linspace(-0.5, 0.5, ELEMENTS, dtype=np.float32)
CHUNK_ELEMENTS = 4
ROUNDS = 4
ROUND_STEPS = 3


def encode_charter(training: Training, elements: int) -> str:
    charter = legacy_charter(2, elements=elements, chunk_elements=CHUNK_ELEMENTS)
    charter = with_needs(msgspec.structs.replace(charter, training=training))
    return files.encode_toml(samples.signed_charter(charter))


def find_free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


@pytest.fixture
def loop(forked_python: list[str]) -> list[str]:
    """The command that runs `rank_loop.py`."""
    return [*forked_python, "tests.unit.diloco.rank_loop"]


def start_rank(node: FakeNode, command: list[str], *, rank: int, world_size: int, port: int) -> subprocess.Popen:
    environment = os.environ | {
        SHARED_VARIABLE: str(node._shared_fd),
        "RANK": str(rank),
        "WORLD_SIZE": str(world_size),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "GLOO_SOCKET_IFNAME": "lo",
    }
    descriptors = [node._shared_fd]
    if rank == 0:
        control_fd = node._trainer_socket.fileno()
        environment[CONTROL_VARIABLE] = str(control_fd)
        descriptors.append(control_fd)

    return subprocess.Popen(command, env=environment, pass_fds=descriptors)


@contextmanager
def run_ranks(
    training: Training, command: list[str], *, world_size: int, elements: int = ELEMENTS
) -> Iterator[FakeNode]:
    """Start the command for each rank, and yield their node. Afterwards, every rank must exit successfully."""
    node = FakeNode(elements)
    node.send(Begin(encode_charter(training, elements)))
    port = find_free_port()
    ranks = [start_rank(node, command, rank=rank, world_size=world_size, port=port) for rank in range(world_size)]
    node._trainer_socket.close()  # otherwise the node would not notice if the first rank died
    try:
        yield node
        assert [rank.wait(timeout=60) for rank in ranks] == [0] * world_size
    finally:
        for rank in ranks:
            rank.kill()
        node.close()


@dataclass
class RoundResults:
    updates: list[np.ndarray]
    tokens: list[int]


def train_rounds(training: Training, command: list[str], *, world_size: int) -> RoundResults:
    """Play a swarm of one for `ROUNDS` rounds, in each of which one fragment of the base moves by the update."""
    fragments = Fragments(Grid(ELEMENTS, CHUNK_ELEMENTS), training.fragments)
    base_N = INITIAL_BASE_N.copy()
    updates: list[np.ndarray] = []

    with run_ranks(training, command, world_size=world_size) as node:
        node.receive_hello()
        for round_number in range(1, ROUNDS + 1):
            node.store_base(base_N)
            node.send(Base(round_number, keeps_steps=round_number > 1))

            fragment = fragments.of_round(round_number)
            update_F = node.receive_update()[: fragments.grid(fragment).elements]
            updates.append(update_F)
            for in_vector, in_fragment in fragments.chunk_slices(fragment):
                base_N[in_vector] -= update_F[in_fragment]
        node.stop(base_N, ROUNDS)

    return RoundResults(updates, node.tokens)


def test_processes_without_a_process_group_are_separate_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    """This is true even if a launcher has set the variables of a distributed job."""
    monkeypatch.setenv("WORLD_SIZE", "8")
    monkeypatch.setenv("RANK", "3")

    assert discover_ranks() is ALONE


def test_all_ranks_learn_why_the_node_has_ended() -> None:
    sent: list[bytes] = []
    dead_link = Mock(receive=Mock(side_effect=NetworkError("the disk is full")))
    first = RankedEnd(dead_link, Mock(broadcast_bytes=lambda make: sent.append(make())))
    second = RankedEnd(None, Mock(broadcast_bytes=lambda _: sent.pop()))

    for link in (first, second):
        with pytest.raises(NetworkError, match=r"^the disk is full$"):
            link.receive()


def test_ranks_that_no_launcher_has_announced_are_told_how_to_form_one_peer(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """`mp.spawn` sets no variables."""
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    monkeypatch.setattr("torch.distributed.is_initialized", lambda: True)
    monkeypatch.setattr("torch.distributed.get_world_size", lambda: 4)

    assert discover_ranks() is ALONE
    assert 'os.environ["WORLD_SIZE"] = "4"' in caplog.text


@LONG
@pytest.mark.parametrize(
    "training",
    [
        pytest.param(Training(inner_steps=2 * ROUND_STEPS, fragments=2), id="two fragments"),
        pytest.param(Training(inner_steps=ROUND_STEPS), id="one fragment", marks=LAB),
    ],
)
def test_ranks_make_the_update_of_one_process(loop: list[str], training: Training) -> None:
    one_process = train_rounds(training, [*loop, "whole"], world_size=1)
    assert one_process.tokens == [ROUND_STEPS * BATCH_ROWS] * ROUNDS

    for parallelism in ("replicas", "shards"):
        two_ranks = train_rounds(training, [*loop, parallelism], world_size=2)

        assert two_ranks.tokens == one_process.tokens
        for update_F, expected_F in zip(two_ranks.updates, one_process.updates, strict=True):
            np.testing.assert_allclose(update_F, expected_F, rtol=1e-5, atol=1e-7)


@LONG
def test_ranks_that_end_by_themselves_hand_over_their_last_step(loop: list[str]) -> None:
    loop_steps = ROUND_STEPS + 1

    with run_ranks(Training(inner_steps=ROUND_STEPS), [*loop, "shards", str(loop_steps)], world_size=2) as node:
        bases = node.serve(INITIAL_BASE_N)

    assert node.tokens == [ROUND_STEPS * BATCH_ROWS, BATCH_ROWS]
    assert np.all(bases[2] != bases[1]), "each rank has written its part of the last update"


@LAB
def test_local_parameters_pass_between_replicas_shards_and_one_process(
    loop: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first layer is local, and its five rows are sharded unevenly."""
    monkeypatch.setenv("LOCAL_PATTERN", "0")
    shared_N = flatten_weights(make_model()[2])

    def train_in_turn(state: Path, *starts: tuple[str, int]) -> dict[str, np.ndarray]:
        monkeypatch.setenv(SCRATCH_VARIABLE, str(state / SCRATCH_NAME))
        for round_number, (parallelism, world_size) in enumerate(starts, 1):
            training = Training(inner_steps=ROUND_STEPS)
            with run_ranks(training, [*loop, parallelism], world_size=world_size, elements=shared_N.size) as node:
                node.receive_hello()
                node.send_base(round_number, shared_N)
                node.receive_update()
                node.stop(shared_N, round_number)
        return load_file(local_folder(state) / PARAMETERS_NAME)

    expected = train_in_turn(tmp_path / "alone", ("whole", 1), ("whole", 1), ("whole", 1))
    stored = train_in_turn(tmp_path / "ranks", ("whole", 1), ("shards", 2), ("replicas", 2))

    assert stored.keys() == {"0.weight", "0.bias"}
    for name, values in stored.items():
        np.testing.assert_allclose(values, expected[name], atol=1e-5)
