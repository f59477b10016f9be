"""Tests whole peers that train on simulated GPUs (tests/simulated_device).

A `Machine` has the simulated cards. `machine.fill(size)` lets another program, such as a game, hold that much of a
card's memory, and `machine.fill(0)` ends that program.
"""

import signal
from contextlib import ExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarm import events
from swarm.net.invite import Invite, encode
from tests.long import LAB
from tests.processes.commands import STAND_IN_TRAINER, Peer, assert_same_states, unwrap
from tests.processes.conftest import Bootstrap
from tests.processes.credentials import TINY_MODEL, TRAINING, Credentials
from tests.processes.slow_steps import SlowSteps
from tests.processes.starting import start_peer
from tests.simulated_device import KIND, Card, Machine


class Run:
    """A run whose bootstrap node is running, and whose peers can be started on simulated machines."""

    def __init__(self, credentials: Credentials, folder: Path, cleanup: ExitStack) -> None:
        self._credentials = credentials
        self._folder = folder
        self._cleanup = cleanup
        bootstrap = Bootstrap(credentials, folder / "bootstrap")
        cleanup.callback(bootstrap.kill)
        self._address = bootstrap.start()

    def ids_of(self, *names: str) -> list[str]:
        return [self._credentials.peers[name].peer_id for name in names]

    def start(self, name: str, *options: object, machine: Machine | None = None) -> Peer:
        """Start `tapestry peer`. Without a machine, it trains on the CPU."""
        arguments = ("--join", self._address, *self._credentials.of(name).options(), *options)
        environment = machine.environment if machine else None
        return start_peer(self._cleanup, self._folder / name, *arguments, environment=environment)

    def join(self, name: str, *options: object, machine: Machine) -> Peer:
        """Start `tapestry join`."""
        invite = encode(Invite(self._credentials.run_id, (self._address,)))
        arguments = (invite, *self._credentials.of(name).options(), *options)
        state = self._folder / name
        return start_peer(self._cleanup, state, *arguments, subcommand="join", environment=machine.environment)


def assert_learns_in(precision: str, peer: Peer) -> None:
    """Check that a peer trains on the simulated card in this precision, and learns without skipping a step."""
    assert {(event.device, event.precision) for event in peer.events_of(events.TrainerSetUp)} == {(KIND, precision)}
    first_loss = peer.events_of(events.UpdateReady)[0].loss
    peer.wait_for(events.UpdateReady, lambda event: event.loss < first_loss - 0.2)
    assert not peer.events_of(events.StepsSkipped)


def assert_uses_memory_mode(memory_mode: str, peer: Peer) -> None:
    """A memory mode says how a trainer saves memory. The event `TrainerSetUp` has it in the field `rung`."""
    assert {event.rung for event in peer.events_of(events.TrainerSetUp)} == {memory_mode}
    assert f"in {memory_mode} mode, as asked" in peer.stdout


def check_outlasts_a_game(peer: Peer, machine: Machine) -> None:
    """Check that a peer stays in the run without updates while a game fills its card, and then trains again."""
    round_before_game = peer.round
    machine.fill(Card().memory_bytes)
    peer.wait_for_note("the trainer waits", "programs hold")
    peer.wait_for(
        events.RoundCommitted, lambda event: event.round > round_before_game and peer.id not in event.contributors
    )

    machine.fill(0)
    peer.wait_for_note("has memory again")
    peer.wait_for_own_update(after_round=peer.round)
    assert "the trainer waits" in peer.stdout


def check_ends_when_its_driver_breaks(peer: Peer, machine: Machine) -> None:
    """Break the driver, and check that the peer ends and names the remedy."""
    machine.break_driver()

    assert peer.end() == 1
    assert "driver has stopped working" in unwrap(peer.stderr)
    assert "restart the machine" in unwrap(peer.stderr)


def check_saves_the_model_at_ctrl_c(peer: Peer) -> None:
    assert peer.end(signal.SIGINT) == 0, peer.stderr
    assert (peer.state / "shared-base" / "model.safetensors").exists()


def test_peers_in_all_precisions_and_memory_modes_train_one_model_through_faults(
    slow_steps: SlowSteps, cleanup: ExitStack, tmp_path: Path
) -> None:
    slow_steps.set_delay(0.4)
    run = Run(Credentials(tmp_path / "credentials", genesis=("ada", "bo")), tmp_path, cleanup)
    peer_ids = run.ids_of("ada", "bo")
    bf16_machine = Machine(tmp_path / "bf16", [Card(precisions=("bf16",), pinnable_bytes=0)], starts_like_cuda=True)
    fp16_machine = Machine(tmp_path / "fp16", [Card(precisions=("fp16",))], starts_like_cuda=True)
    ada = run.start("ada", "--memory-mode", "streamed", machine=bf16_machine)
    bo = run.join("bo", "--memory-mode", "float32", machine=fp16_machine)

    for peer, precision in ((ada, "bf16"), (bo, "fp16")):
        peer.wait_for_updates_of(peer_ids, after_round=2)
        with slow_steps.full_speed():
            assert_learns_in(precision, peer)
    assert_uses_memory_mode("streamed", ada)
    assert "pinned memory was refused" in ada.stdout
    assert {event.rung for event in bo.events_of(events.TrainerSetUp)} == {"float32"}
    assert "in float32 mode, as asked" in bo.events_of(events.TrainerSetUp)[0].reason  # `join` prints no such details
    check_outlasts_a_game(bo, fp16_machine)
    check_saves_the_model_at_ctrl_c(ada)

    # Ada moves to the CPU in a third mode, and keeps her optimizer's state.
    lean = run.start("ada", "--memory-mode", "lean")
    lean.wait_for_updates_of(peer_ids, after_round=bo.round + 1)
    assert_uses_memory_mode("lean", lean)
    (set_up,) = lean.events_of(events.TrainerSetUp)
    assert "the inner optimizer resumes from round" in set_up.reason
    untrained_loss = ada.events_of(events.UpdateReady)[0].loss
    lean.wait_for(events.UpdateReady, lambda event: event.loss < untrained_loss - 0.2)
    assert_same_states(ada, lean, bo)

    check_ends_when_its_driver_breaks(bo, fp16_machine)
    check_saves_the_model_at_ctrl_c(lean)


def wait_until_training_again(peer: Peer) -> None:
    """Wait until the peer has trained for a round that is clearly later than its current one, and committed it."""
    later_round = peer.round + 2
    update = peer.wait_for(events.UpdateReady, lambda event: event.round > later_round and event.tokens > 0)
    peer.wait_for_round(update.round)


@LAB
@pytest.mark.parametrize("split", ["parts", "whole"])
def test_a_peer_on_unequal_cards_outlasts_a_game_on_one(split: str, cleanup: ExitStack, tmp_path: Path) -> None:
    """Rounds are timed here, and trainers do not wait for their results."""
    training = replace(TRAINING, batch_size=4, waits=False, fragments=2, round_seconds=2.0)
    credentials = Credentials(tmp_path / "credentials", model=TINY_MODEL | {"vocab_size": 4096}, training=training)
    run = Run(credentials, tmp_path, cleanup)
    old_card = Card(name="Old", memory_bytes=2**32, precisions=("fp16",))
    machine = Machine(tmp_path, [Card(name="New"), old_card], starts_like_cuda=True)
    bo = run.start("bo", *STAND_IN_TRAINER)

    # A game fills the old card before the peer starts.
    machine.fill(old_card.memory_bytes, card=1)
    ada = run.start("ada", "--split", split, "--anyway", machine=machine)
    ada.wait_for_note("the trainer waits", "all of the accelerator's memory")
    machine.fill(0, card=1)
    wait_until_training_again(ada)

    # Another game begins while it trains.
    machine.fill(old_card.memory_bytes, card=1)
    ada.wait_for_note("the trainer waits", "does not fit into the memory of New / Old")
    machine.fill(0, card=1)
    wait_until_training_again(ada)

    # Both ranks work within the limits of the old card, each on half of a batch.
    set_up = ada.events_of(events.TrainerSetUp)[-1]
    assert set_up.precision == "fp16"
    assert set_up.memory_bytes == old_card.memory_bytes
    assert set_up.micro_batch == training.batch_size // 2
    assert_same_states(ada, bo)
    assert ada.end(signal.SIGINT) == 0, ada.stderr


@LAB
def test_a_slow_precision_is_used_only_on_request(cleanup: ExitStack, tmp_path: Path) -> None:
    run = Run(Credentials(tmp_path / "credentials", genesis=("ada", "bo")), tmp_path, cleanup)
    gtx_1660 = Card(precisions=("fp16",), slow_precisions=("fp16",))
    ada = run.join("ada", machine=Machine(tmp_path / "first", [gtx_1660]))
    bo = run.join("bo", "--precision", "fp16", machine=Machine(tmp_path / "second", [gtx_1660]))

    for peer, precision in ((ada, "fp32"), (bo, "fp16")):
        peer.wait_for(events.UpdateReady)
        assert_learns_in(precision, peer)

    notice = "computes in fp32, because Simulated GPU is slow in fp16"
    assert notice in unwrap(ada.stdout + ada.stderr)
    assert "is slow in" not in unwrap(bo.stdout + bo.stderr)
