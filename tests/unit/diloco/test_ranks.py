"""Several ranks act as one trainer: they make the update of a single process, however they share the model."""

import os
import socket
import subprocess
import sys
from dataclasses import dataclass

import msgspec
import numpy as np
import pytest

from swarm.charter import files
from swarm.charter.manifest import Training
from swarm.charter.needs import with_needs
from swarm.diloco.ranks import ALONE, discover_ranks
from swarm.node.training.messages import Base, Begin, TrainerHello, UpdateMade
from swarm.sandbox.start import CONTROL_VARIABLE, SHARED_VARIABLE
from swarm.vector.grid import Fragments, Grid
from tests.long import LONG, lab_after
from tests.simulation import make_charter
from tests.unit.charter import samples
from tests.unit.diloco.fake_node import FakeNode, flatten_weights
from tests.unit.diloco.rank_loop import ROWS, make_model

ELEMENTS = flatten_weights(make_model()).size
CHUNK_ELEMENTS = 4
ROUNDS = 4


def charter_text(training: Training) -> str:
    charter = make_charter(2, elements=ELEMENTS, chunk_elements=CHUNK_ELEMENTS)
    return files.encode_toml(samples.signed_charter(with_needs(msgspec.structs.replace(charter, training=training))))


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


@dataclass
class Played:
    updates: list[np.ndarray]
    tokens: list[int]


def converse(node: FakeNode, training: Training) -> list[np.ndarray]:
    """A swarm of one for some rounds: the base moves by each update, and later steps stay on top of it."""
    fragments = Fragments(Grid(ELEMENTS, CHUNK_ELEMENTS), training.fragments)
    base_N = np.linspace(-0.5, 0.5, ELEMENTS, dtype=np.float32)
    updates: list[np.ndarray] = []
    assert isinstance(node.receive(), TrainerHello)
    for number in range(1, ROUNDS + 1):
        node.store_base(base_N)
        node.send(Base(number, keeps_steps=number > 1))
        fragment = fragments.of_round(number)
        updates.append(node.receive_update()[: fragments.grid(fragment).elements])
        for there, here in fragments.chunk_slices(fragment):
            base_N[there] -= updates[-1][here]
    node.stop(base_N, ROUNDS)
    return updates


def play(how: str, count: int, training: Training, steps: int = -1) -> Played:
    """Play some rounds with a loop of `count` ranks. If `steps` is given, the loop ends by itself after that many."""
    node = FakeNode(ELEMENTS)
    port = free_port()
    node.send(Begin(charter_text(training)))
    control_fd = node._trainer_socket.fileno()
    shared_fd = node._shared_fd
    ranks = [
        subprocess.Popen(
            [sys.executable, "-m", "tests.unit.diloco.rank_loop", how, str(steps)],
            env={
                **os.environ,
                **({CONTROL_VARIABLE: str(control_fd)} if number == 0 else {}),
                SHARED_VARIABLE: str(shared_fd),
                "RANK": str(number),
                "WORLD_SIZE": str(count),
                "MASTER_ADDR": "127.0.0.1",
                "MASTER_PORT": str(port),
                "GLOO_SOCKET_IFNAME": "lo",
            },
            pass_fds=(shared_fd, *((control_fd,) if number == 0 else ())),
        )
        for number in range(count)
    ]
    node._trainer_socket.close()  # otherwise the first rank's end would go unnoticed
    try:
        if steps < 0:
            updates = converse(node, training)
        else:
            updates = list(np.diff(node.serve(np.linspace(-0.5, 0.5, ELEMENTS, dtype=np.float32)), axis=0))
        assert [rank.wait(60) for rank in ranks] == [0] * count
    finally:
        for rank in ranks:
            rank.kill()
        node.close()
    return Played(updates, [reported.tokens for reported in node.received if isinstance(reported, UpdateMade)])


def test_processes_without_a_process_group_are_separate_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    """This is true whatever program has started them."""
    monkeypatch.setenv("WORLD_SIZE", "8")
    monkeypatch.setenv("RANK", "3")
    assert discover_ranks() is ALONE


@LONG
@pytest.mark.parametrize("training", lab_after(1, [Training(inner_steps=6, fragments=2), Training(inner_steps=3)]))
def test_ranks_make_the_update_of_one_process(training: Training) -> None:
    alone = play("whole", 1, training)
    assert alone.tokens == [3 * ROWS] * ROUNDS
    for how in ("replicas", "shards"):
        together = play(how, 2, training)
        assert together.tokens == alone.tokens
        for ours_N, theirs_N in zip(together.updates, alone.updates, strict=True):
            np.testing.assert_allclose(ours_N, theirs_N, rtol=1e-5, atol=1e-7)


@LONG
def test_ranks_that_end_by_themselves_hand_over_their_last_step() -> None:
    played = play("shards", 2, Training(inner_steps=3), steps=4)
    assert played.tokens == [3 * ROWS, ROWS]
    assert np.all(played.updates[1] != 0), "each rank has written its part"
