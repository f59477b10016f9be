"""Tests users' own loops with peft models, as real processes in a run that trains a LoRA adapter.

The loops are examples/peft_lora.py, and `peft_loop.py` under the `Trainer` of transformers, DDP or FSDP.
"""

import hashlib
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from peers.tools.lineage.base import verify_base
from peers.tools.lineage.weights import holds_base
from swarm import events
from tests.command_line import tapestry
from tests.long import LAB, LONG
from tests.processes.charters import SHORT_ROUNDS
from tests.processes.commands import TORCHRUN_TWO_RANKS, Peer, assert_same_states, unwrap, wait_for, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.examples import PEFT_EXAMPLE
from tests.processes.starting import start_bootstrap, start_peer, start_script
from tests.unit.peers.models.checkpoints import write_llama_checkpoint

PEFT_LOOP = str(Path(__file__).with_name("peft_loop.py"))
ROUNDS = 2


class AdapterRun:
    """An open run that trains an adapter of rank 4, with its bootstrap node running."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self._folder = folder
        self._cleanup = cleanup
        self.text = write_labelled_text(folder / "text", "ada")
        self.model = write_llama_checkpoint(folder / "model")
        training = ("--lora", 4, "--keep-training", *SHORT_ROUNDS)
        tapestry("found", folder / "run", "--name", "x", "--open", "--adopt", self.model, *training)
        server = start_bootstrap(cleanup, folder / "server", folder / "run/charter.toml", "--json")
        self.address: str = wait_for_bootstrap(server)["join"]

    def start_peer(self, name: str, *options: object) -> Peer:
        joining = ("--join", self.address, "--jurisdiction", "DE", "--data", self.text)
        return start_peer(self._cleanup, self._folder / name, *joining, *options)

    def start_example(self, *options: object) -> Peer:
        """Start a peer whose trainer is the example, with the frozen weights quantised to NF4."""
        return self.start_peer("example", "--trainer", f"python {PEFT_EXAMPLE} --text {self.text} --nf4", *options)


@pytest.fixture
def run(cleanup: ExitStack, tmp_path: Path) -> AdapterRun:
    return AdapterRun(tmp_path, cleanup)


def rounds_with_two_updates(peer: Peer) -> set[int]:
    assert peer.is_running, peer.stderr
    return {event.round for event in peer.events_of(events.RoundCommitted) if len(event.contributors) == 2}


def adapter_digest(state: Path) -> str:
    """Return the digest of the run's final adapter, as `peft_loop.py` prints that of its own."""
    return hashlib.sha256(verify_base(state, ROUNDS).base_N[:]).hexdigest()


@LONG
@pytest.mark.usefixtures("slow_steps")
def test_the_example_trains_on_nf4_in_a_sandbox_and_leaves_the_shared_adapter(run: AdapterRun) -> None:
    peer = run.start_example("--max-rounds", ROUNDS)

    assert peer.end() == 0, peer.stderr
    assert peer.round == ROUNDS, peer.stderr
    latest = verify_base(peer.state, None)
    assert holds_base(peer.state / "shared-base", latest.run, latest.base_N, peer.state)
    after_first_round = verify_base(peer.state, 1)
    assert (latest.base_N[:] != after_first_round.base_N[:]).any()


@LAB
def test_the_example_and_the_built_in_trainer_share_a_run(run: AdapterRun) -> None:
    example = run.start_example()
    built_in = run.start_peer("built-in")

    wait_for(
        "two rounds with updates of both",
        lambda: len(rounds_with_two_updates(example) & rounds_with_two_updates(built_in)) >= 2,
    )

    assert_same_states(example, built_in)


@LAB
def test_a_trainer_with_its_own_frozen_weights_ends_with_the_shared_adapter(
    run: AdapterRun, cleanup: ExitStack, tmp_path: Path
) -> None:
    state = tmp_path / "state"

    loop = start_script(cleanup, (sys.executable, PEFT_LOOP), "trainer", run.address, state, ROUNDS, run.model)

    assert loop.end() == 0, loop.stderr
    assert loop.stdout.count(adapter_digest(state)) == 1
    assert not (state / "frozen" / "config.json").exists(), "it must not download the frozen weights"


@LAB
@pytest.mark.parametrize("parallelism", ["ddp", "fsdp"])
def test_two_ranks_download_the_frozen_weights_and_end_with_the_shared_adapter(
    run: AdapterRun, cleanup: ExitStack, tmp_path: Path, parallelism: str
) -> None:
    state = tmp_path / "state"

    loop = start_script(cleanup, (*TORCHRUN_TWO_RANKS, PEFT_LOOP), parallelism, run.address, state, ROUNDS)

    assert loop.end() == 0, loop.stderr
    assert loop.stdout.count(adapter_digest(state)) == 2, "each rank prints it"
    assert (state / "frozen" / "config.json").exists()


@LAB
def test_a_peer_shows_why_its_scripts_adapter_is_refused(run: AdapterRun, tmp_path: Path) -> None:
    script = tmp_path / "script" / "other_rank.py"
    script.parent.mkdir()
    config_of_rank_8 = '__import__("dataclasses").replace(swarm.lora_config(run), r=8)'
    script.write_text(PEFT_EXAMPLE.read_text().replace("swarm.lora_config(run)", config_of_rank_8))

    peer = run.start_peer("state", "--trainer", f"python {script} --text {run.text}")

    assert peer.end() == 1
    assert "has rank 8, and the charter 4: set r=4" in unwrap(peer.stderr)
