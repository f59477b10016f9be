"""Loops with peft models in adapter runs of real processes: examples/peft_lora.py, a Trainer, and several ranks."""

import hashlib
import json
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from peers.tools.lineage.base import verify_base
from peers.tools.lineage.weights import holds_base
from swarm import events
from tests.command_line import tapestry
from tests.long import LAB, LONG
from tests.processes.commands import Peer, RunningCommand, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import write_labelled_text
from tests.unit.peers.models.checkpoints import write_llama_checkpoint

EXAMPLE = Path(__file__).parents[2] / "examples" / "peft_lora.py"
LOOP = Path(__file__).with_name("peft_loop.py")
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")


class Run:
    """An adapter run with its bootstrap node."""

    def __init__(self, place: Path, stack: ExitStack) -> None:
        self._place = place
        self._stack = stack
        self.text = write_labelled_text(place / "text", "ada")
        self.model = write_llama_checkpoint(place / "model")
        small = ("--sequence-length", 32, "--batch-size", 2, "--round-seconds", 1)
        tapestry("found", place / "run", "--name", "x", "--open", "--adopt", self.model, "--lora", 4, *small)
        credentials = ("--charter", place / "run/charter.toml", "--state", place / "b")
        node = RunningCommand("bootstrap", *credentials, "--listen", LOOPBACK, "--json")
        stack.callback(node.kill)
        wait_for("the bootstrap node", lambda: not node.is_running or "\n" in node.stdout)
        self.address: str = json.loads(node.stdout)["join"]

    def peer(self, name: str, *more: object) -> Peer:
        argv = ("--join", self.address, "--listen", LOOPBACK, "--jurisdiction", "DE", "--data", self.text)
        peer = Peer(self._place / name, *argv, *more)
        self._stack.callback(peer.kill)
        return peer

    def example(self, *more: object) -> Peer:
        return self.peer("example", "--trainer", f"python {EXAMPLE} --text {self.text} --nf4", *more)


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    with ExitStack() as stack:
        yield Run(tmp_path, stack)


@LONG
def test_the_example_trains_on_nf4_in_a_sandbox_and_leaves_the_shared_adapter(run: Run) -> None:
    peer = run.example("--max-rounds", 2)
    assert peer.end() == 0, peer.stderr
    assert peer.round == 2, peer.stderr
    verified = verify_base(peer.state, None)
    assert holds_base(peer.state / "shared-base", verified.run, verified.base_N, peer.state)
    assert (verified.base_N[:] != verify_base(peer.state, 1).base_N[:]).any()


@LAB
def test_the_example_and_the_built_in_trainer_share_a_run(run: Run) -> None:
    peers = (run.example(), run.peer("built-in"))

    def shared() -> set[int]:
        assert all(peer.is_running for peer in peers), [peer.stderr for peer in peers]
        rounds = [
            {each.round for each in peer.events_of(events.RoundCommitted) if len(each.contributors) == 2}
            for peer in peers
        ]
        return rounds[0] & rounds[1]

    wait_for("rounds with updates of both", lambda: len(shared()) >= 2)
    first, second = (
        {each.round: each.state_digest for each in peer.events_of(events.RoundCommitted)} for peer in peers
    )
    assert all(first[number] == second[number] for number in first.keys() & second.keys())


@LAB
@pytest.mark.parametrize("kind", ["trainer", "ddp", "fsdp"])
def test_a_loop_in_its_own_process_ends_with_the_shared_adapter(run: Run, kind: str, tmp_path: Path) -> None:
    """The Trainer brings its own weights, and the ranks get theirs from the bootstrap node."""
    state = tmp_path / "state"
    is_alone = kind == "trainer"
    command = (sys.executable,) if is_alone else TORCHRUN
    loop = RunningCommand(LOOP, kind, run.address, state, 2, *([run.model] if is_alone else []), command=command)
    try:
        assert loop.end() == 0, loop.stderr
    finally:
        loop.kill()
    assert loop.stdout.count(hashlib.sha256(verify_base(state, 2).base_N[:]).hexdigest()) == (1 if is_alone else 2)
    assert (state / "frozen" / "config.json").exists() != is_alone


@LAB
def test_a_peer_shows_why_its_script_s_adapter_is_refused(run: Run, tmp_path: Path) -> None:
    script = tmp_path / "script" / "other_rank.py"
    script.parent.mkdir()
    other = '__import__("dataclasses").replace(swarm.lora_config(run), r=8)'
    script.write_text(EXAMPLE.read_text().replace("swarm.lora_config(run)", other))
    peer = run.peer("state", "--trainer", f"python {script} --text {run.text}")
    assert peer.end() == 1
    assert "has rank 8, and the charter 4: set r=4" in " ".join(peer.stderr.split())
