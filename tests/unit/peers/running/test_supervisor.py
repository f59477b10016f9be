"""The supervisor stores the tokenizer and the exported Shared Base in the state folder, and limits a stop's time."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import cast

import pytest
from msgspec.structs import replace
from rich.console import Console

from peers.data.handover import TrainerData
from peers.data.tokenizer import tokenizer_digest_of
from peers.provenance.subjects import STATEMENT_NAME
from peers.running.options import PeerOptions
from peers.running.run import run
from peers.running.screen import Screen
from peers.running.supervisor import Peer, take_export
from peers.running.totals import Totals
from peers.running.trainer_launch import TrainerLaunch
from swarm import events
from swarm.charter import files
from swarm.charter.signing import SignedCharter
from swarm.clock import process_s
from swarm.errors import StateError
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.spawn import CUT_OFF, NodeProcess
from swarm.node.lifecycle.state_lock import StateLock
from tests.simulation import make_charter


def wrote(scratch: Path, text: str) -> None:
    """Writes a Shared Base as a trainer would export it."""
    (scratch / "shared-base").mkdir(parents=True)
    (scratch / "shared-base" / "model.safetensors").write_text(text)


@pytest.fixture
def scratch(tmp_path: Path) -> Path:
    return tmp_path / "state" / "trainer"


def test_a_signed_base_stays_when_the_peer_ends_again(scratch: Path) -> None:
    state = scratch.parent
    kept: list[str] = []
    for text in ("first", "second", "third"):
        wrote(scratch, text)
        assert take_export(scratch, state) == state / "shared-base"
        assert (state / "shared-base" / "model.safetensors").read_text() == text
        assert not (state / "shared-base" / STATEMENT_NAME).exists()
        kept = [path.read_text() for path in sorted(state.glob(f"shared-base.before-*/{STATEMENT_NAME}"))]
        (state / "shared-base" / STATEMENT_NAME).write_text(f"says {text}")
    assert kept == ["says first", "says second"]
    weights = sorted(state.glob("shared-base.before-*/model.safetensors"))
    assert [path.read_text() for path in weights] == ["first", "second"]


def test_unsigned_base_is_replaced(scratch: Path) -> None:
    state = scratch.parent
    for text in ("first", "second"):
        wrote(scratch, text)
        take_export(scratch, state)
    assert {path.name for path in state.iterdir()} == {"trainer", "shared-base"}
    assert (state / "shared-base" / "model.safetensors").read_text() == "second"


def test_older_base_stays_if_no_new_one_was_exported(scratch: Path) -> None:
    state = scratch.parent
    wrote(scratch, "first")
    take_export(scratch, state)
    assert take_export(scratch, state) is None
    assert (state / "shared-base" / "model.safetensors").read_text() == "first"


def test_a_second_start_leaves_the_running_peers_files_alone(tmp_path: Path) -> None:
    writing = tmp_path / "trainer" / "tmp" / "mine"
    writing.parent.mkdir(parents=True)
    writing.write_text("what the first one's trainer writes")
    with StateLock(tmp_path), pytest.raises(StateError, match="another peer is using the state folder"):
        run(PeerOptions(state=tmp_path), Screen(Console(quiet=True), Totals(tmp_path), is_detailed=True), ())
    assert writing.read_text() == "what the first one's trainer writes"


class Node:
    """A node process that sends one message and ends."""

    def __init__(self, event: events.CharterReady) -> None:
        self._left: Iterator[events.CharterReady] = iter([event])
        self.ended = False

    def next_event(self, timeout_s: float) -> events.Stamped | None:
        event = next(self._left, None)
        self.ended = event is None
        return None if event is None else events.Stamped(at=0.0, event=event)


class Trainer:
    def poll(self) -> None:
        """The process is still at work."""


@pytest.mark.parametrize("is_the_runs", [True, False])
def test_an_adopted_tokenizer_is_kept_as_soon_as_the_charter_is_known(is_the_runs: bool, tmp_path: Path) -> None:
    adopted = tmp_path / "adopted"
    state = tmp_path / "state"
    adopted.mkdir()
    state.mkdir()
    (adopted / "tokenizer.json").write_text('{"of": "the run"}')
    charter = make_charter(3)
    charter = replace(charter, model=replace(charter.model, tokenizer_digest=tokenizer_digest_of(adopted)))
    files.write(state / "charter.toml", SignedCharter(charter=charter))
    if not is_the_runs:
        (adopted / "tokenizer.json").write_text('{"of": "another"}')
    ready = events.CharterReady(path=str(state / "charter.toml"), run_id="", parameters=1, trust="first use")
    seen: list[events.Stamped] = []
    peer = Peer(
        NodeConfig(join=(), state=str(state)),
        TrainerLaunch(data_files=TrainerData(trained=()), data=tmp_path, adopted=adopted),
        seen.append,
    )
    peer._follow(cast(NodeProcess, Node(ready)), cast("subprocess.Popen[bytes]", Trainer()))
    assert [stamped.event for stamped in seen] == [ready]
    assert (tokenizer_digest_of(state / "tokenizer") == charter.model.tokenizer_digest) == is_the_runs


def test_the_output_of_a_script_keeps_its_newest_lines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.running.supervisor.MAX_OUTPUT_BYTES", 1000)
    training = TrainerLaunch(data_files=TrainerData(trained=()), data=tmp_path)
    peer = Peer(NodeConfig(join=(), state=str(tmp_path)), training, lambda _: None)
    with (tmp_path / "output.log").open("a+b", buffering=0) as output:
        output.write(b"".join(b"%d\n" % number for number in range(1000)))
        peer._output_fd = output.fileno()
        peer._follow(cast(NodeProcess, Node(events.Note(text=""))), cast("subprocess.Popen[bytes]", Trainer()))
        output.write(b"1000\n")
    assert list(map(int, (tmp_path / "output.log").read_bytes().split())) == list(range(876, 1001))


@pytest.mark.parametrize(("is_hurried", "killed_at"), [(False, 5), (True, 1)])
def test_a_node_that_saves_is_not_ended_unless_the_user_hurries(
    tmp_path: Path, is_hurried: bool, killed_at: int
) -> None:
    class Saving:
        looks = 0
        ended = False
        is_handing_over = False
        hand_over_s = 0.0

        @property
        def is_saving(self) -> bool:
            return self.looks < 5

        def next_event(self, timeout_s: float) -> None:
            self.looks += 1

        def kill(self) -> None:
            self.ended = True

    training = TrainerLaunch(data_files=TrainerData(trained=()), data=tmp_path)
    peer = Peer(NodeConfig(join=(), state=str(tmp_path)), training, lambda _: None)
    node = Saving()
    peer._node_asked_s, peer._is_hurried = process_s() - 60, is_hurried
    peer._follow(cast(NodeProcess, node), None)
    assert node.looks == killed_at


class VotingNode:
    """A node whose hand-over does not end by itself."""

    ended = False
    is_saving = False
    is_handing_over = True
    hand_over_s = 900.0

    def next_event(self, timeout_s: float) -> None:
        """It has nothing to report."""

    def ask_to_stop(self) -> None:
        """Ignores the request, like a node that is still voting."""

    def kill(self) -> None:
        self.ended = True


def test_the_earliest_limit_of_a_stop_cuts_a_hand_over_off(tmp_path: Path) -> None:
    seen: list[events.Stamped] = []
    training = TrainerLaunch(data_files=TrainerData(trained=()), data=tmp_path)
    peer = Peer(NodeConfig(join=(), state=str(tmp_path)), training, seen.append)
    peer.set_stop_timeouts(0.0, 0.0)
    assert not peer._is_trainer_overdue, "a limit alone stops nothing"
    peer.set_stop_timeouts(900.0, 900.0)
    peer.stop(900.0)
    assert peer._is_trainer_overdue
    peer._follow(cast(NodeProcess, VotingNode()), None)
    assert [stamped.event for stamped in seen] == [CUT_OFF]
