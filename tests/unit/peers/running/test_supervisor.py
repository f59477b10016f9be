"""The supervisor keeps the tokenizer and the exported Shared Base in the state folder, and limits a stop's time.

The trainer exports into its own scratch folder, from which `take_export` moves the model. A *signed* export has a
statement of its origin beside it. `Peer._follow` is the supervisor's loop, which runs until the node process ends.
"""

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from peers.data.handover import TrainerData
from peers.data.tokenizer import tokenizer_digest_of
from peers.provenance.subjects import STATEMENT_NAME
from peers.running.options import PeerOptions
from peers.running.run import run
from peers.running.supervisor import Peer, take_export
from peers.running.totals import describe_saved_model
from peers.running.trainer_launch import TrainerLaunch
from swarm import events
from swarm.charter import files
from swarm.charter.signing import SignedCharter
from swarm.clock import process_s
from swarm.errors import StateError
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.spawn import CUT_OFF
from swarm.node.lifecycle.state_lock import StateLock
from swarm.storage.local_folder import LOCAL_MODEL, local_folder
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.unit.peers.running.recorded_screen import RecordedScreen

WEIGHTS = "model.safetensors"


@pytest.fixture
def state(tmp_path: Path) -> Path:
    folder = tmp_path / "state"
    folder.mkdir()
    return folder


def export_and_take(state: Path, weights: str, *, is_script: bool = False) -> Path | None:
    """Write a Shared Base as a trainer would export it, and let the supervisor take it."""
    scratch = state / "trainer"
    (scratch / "shared-base").mkdir(parents=True)
    (scratch / "shared-base" / WEIGHTS).write_text(weights)
    return take_export(scratch, state, is_script=is_script)


def test_a_signed_base_is_set_aside_when_the_peer_ends_again(state: Path) -> None:
    newest = state / "shared-base"

    for weights in ("first", "second", "third"):
        assert export_and_take(state, weights) == newest
        assert (newest / WEIGHTS).read_text() == weights
        assert not (newest / STATEMENT_NAME).exists()
        (newest / STATEMENT_NAME).write_text(f"about {weights}")

    earlier_exports = sorted(state.glob("shared-base.before-*"))
    assert [(folder / WEIGHTS).read_text() for folder in earlier_exports] == ["first", "second"]
    assert [(folder / STATEMENT_NAME).read_text() for folder in earlier_exports] == ["about first", "about second"]


def test_unsigned_base_is_replaced(state: Path) -> None:
    export_and_take(state, "first")

    export_and_take(state, "second")

    assert {path.name for path in state.iterdir()} == {"trainer", "shared-base"}
    assert (state / "shared-base" / WEIGHTS).read_text() == "second"


def test_a_model_with_local_parameters_does_not_pass_for_the_shared_base(
    state: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    local_folder(state).mkdir(parents=True)
    monkeypatch.setattr("peers.running.totals.snapshot_rounds", lambda _: [3])

    assert export_and_take(state, "with a head", is_script=True) is None

    assert not (state / "shared-base").exists()
    assert (state / LOCAL_MODEL / WEIGHTS).read_text() == "with a head"
    assert f"local parameters: {state / LOCAL_MODEL}" in describe_saved_model(state, 3, None)


def test_the_built_in_trainer_exports_the_shared_base_beside_stored_local_parameters(state: Path) -> None:
    local_folder(state).mkdir(parents=True)
    export_and_take(state, "with a head", is_script=True)

    assert export_and_take(state, "shared") == state / "shared-base"
    assert (state / LOCAL_MODEL / WEIGHTS).read_text() == "with a head"


def test_older_base_stays_if_no_new_one_was_exported(state: Path) -> None:
    export_and_take(state, "first")

    assert take_export(state / "trainer", state, is_script=False) is None
    assert (state / "shared-base" / WEIGHTS).read_text() == "first"


def test_a_second_start_leaves_the_running_peers_files_alone(state: Path) -> None:
    trainers_file = state / "trainer" / "tmp" / "mine"
    trainers_file.parent.mkdir(parents=True)
    trainers_file.write_text("work in progress")

    with StateLock(state), pytest.raises(StateError, match="another peer is using the state folder"):
        run(PeerOptions(state=state), RecordedScreen(state, is_detailed=True).screen, listeners=())

    assert trainers_file.read_text() == "work in progress"


def make_supervisor(state: Path, emitted: list[events.AnyEvent], *, adopted: Path | None = None) -> Peer:
    """Return a supervisor that has started no process, and adds the events that it passes on to `emitted`."""
    trainer = TrainerLaunch(data_files=TrainerData(trained=()), data=state.parent, adopted=adopted)
    return Peer(NodeConfig(join=(), state=str(state)), trainer, on_event=lambda stamped: emitted.append(stamped.event))


def follow(supervisor: Peer, node: Any, *, with_trainer: bool = False) -> None:
    """Run the supervisor's loop over a stand-in for the node, and perhaps one for a trainer that keeps running."""
    running_trainer = Mock(poll=Mock(return_value=None))
    supervisor._follow(node, running_trainer if with_trainer else None)


class NodeWithOneEvent:
    """A node process that sends one event and ends."""

    def __init__(self, event: events.AnyEvent) -> None:
        self._unsent = [event]
        self.ended = False

    def next_event(self, timeout_s: float) -> events.Stamped | None:
        if self._unsent:
            return events.Stamped(at=0.0, event=self._unsent.pop())
        self.ended = True
        return None


@pytest.mark.parametrize("matches_charter", [True, False])
def test_an_adopted_tokenizer_is_kept_as_soon_as_the_charter_confirms_it(
    matches_charter: bool, state: Path, tmp_path: Path
) -> None:
    adopted = tmp_path / "adopted"  # the folder that `--adopt` names
    adopted.mkdir()
    (adopted / "tokenizer.json").write_text('{"of": "the run"}')
    runs_digest = tokenizer_digest_of(adopted)
    charter = change_charter(legacy_charter(3), model={"tokenizer_digest": runs_digest})
    files.write(state / "charter.toml", SignedCharter(charter=charter))
    if not matches_charter:
        (adopted / "tokenizer.json").write_text('{"of": "another"}')
    charter_ready = events.CharterReady(path=str(state / "charter.toml"), run_id="", parameters=1, trust="first use")
    emitted: list[events.AnyEvent] = []

    follow(make_supervisor(state, emitted, adopted=adopted), NodeWithOneEvent(charter_ready), with_trainer=True)

    assert emitted == [charter_ready]
    has_runs_tokenizer = tokenizer_digest_of(state / "tokenizer") == runs_digest
    assert has_runs_tokenizer == matches_charter


def test_the_log_of_a_users_script_keeps_its_newest_lines(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.running.supervisor.MAX_OUTPUT_BYTES", 1000)
    supervisor = make_supervisor(state, emitted=[])
    log_path = state / "output.log"

    with log_path.open("a+b", buffering=0) as log:
        log.write(b"".join(b"%d\n" % number for number in range(1000)))
        supervisor._output_fd = log.fileno()
        follow(supervisor, NodeWithOneEvent(events.Note(text="")), with_trainer=True)
        log.write(b"1000\n")

    # The log is trimmed to the whole lines within half of its limit, which are 124 of four bytes each.
    numbers = [int(line) for line in log_path.read_bytes().split()]
    assert numbers == list(range(1000 - 124, 1001))


class SavingNode:
    """A node that is saving its checkpoint until it has been polled five times, and never ends by itself."""

    is_handing_over = False
    hand_over_s = 0.0

    def __init__(self) -> None:
        self.polls = 0
        self.ended = False

    @property
    def is_saving(self) -> bool:
        return self.polls < 5

    def next_event(self, timeout_s: float) -> None:
        self.polls += 1

    def kill(self) -> None:
        self.ended = True


@pytest.mark.parametrize(("is_hurried", "killed_at_poll"), [(False, 5), (True, 1)], ids=["one Ctrl+C", "two"])
def test_a_node_that_saves_is_not_killed_unless_the_user_hurries(
    state: Path, is_hurried: bool, killed_at_poll: int
) -> None:
    supervisor = make_supervisor(state, emitted=[])
    supervisor._node_asked_s = process_s() - 60  # it was asked to stop a minute ago, so it is overdue
    supervisor._is_hurried = is_hurried
    node = SavingNode()

    follow(supervisor, node)

    assert node.polls == killed_at_poll


class VotingNode:
    """A node that never finishes handing its vote over to other peers."""

    ended = False
    is_saving = False
    is_handing_over = True
    hand_over_s = 900.0

    def next_event(self, timeout_s: float) -> None:
        """It has nothing to report."""

    def ask_to_stop(self) -> None:
        """It ignores the request, like a node that is still voting."""

    def kill(self) -> None:
        self.ended = True


def test_the_earliest_limit_of_a_stop_cuts_a_hand_over_off(state: Path) -> None:
    emitted: list[events.AnyEvent] = []
    supervisor = make_supervisor(state, emitted)
    supervisor.set_stop_timeouts(trainer_limit_s=0.0, node_limit_s=0.0)
    assert not supervisor._is_trainer_overdue, "a limit alone stops nothing"

    # Later, more generous limits do not replace the first.
    supervisor.set_stop_timeouts(trainer_limit_s=900.0, node_limit_s=900.0)
    supervisor.stop(trainer_limit_s=900.0)
    assert supervisor._is_trainer_overdue

    follow(supervisor, VotingNode())
    assert emitted == [CUT_OFF]
