"""The supervisor keeps the tokenizer and the exported Shared Base in the state folder, and limits a stop's time.

The trainer exports into its own scratch folder, from which `take_export` moves the model. A *signed* export has a
statement of its origin beside it. `Peer._follow` is the supervisor's loop, which runs until the node process ends.
"""

import errno
import os
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from rich.console import Console

from peers.data.handover import TrainerData
from peers.data.tokenizer import tokenizer_digest_of
from peers.provenance.subjects import STATEMENT_NAME
from peers.running.local_text import OwnText
from peers.running.options import PeerOptions
from peers.running.run import run
from peers.running.screen import Screen
from peers.running.supervisor import Peer, take_export
from peers.running.totals import describe_saved_model
from peers.running.trainer_launch import TrainerLaunch
from swarm import events
from swarm.charter import files
from swarm.charter.signing import SignedCharter
from swarm.clock import process_s
from swarm.errors import StateError
from swarm.node.lifecycle import sandbox
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.spawn import CUT_OFF
from swarm.node.lifecycle.state_lock import StateLock
from swarm.sandbox import landlock
from swarm.storage.local_folder import LOCAL_MODEL, local_folder
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.needs import NEEDS_LANDLOCK
from tests.unit.peers.data.own_text import PRIVATE_TEXT_POLICY
from tests.unit.peers.running.recorded_screen import RecordedScreen

WEIGHTS = "model.safetensors"
LETTER = "Dear Ada"
CACHING_SCRIPT = """
import os, tempfile
scratch = os.environ["TAPESTRY_SCRATCH"]
for folder in (os.environ["XDG_CACHE_HOME"], tempfile.mkdtemp(), scratch + "/datasets"):
    with open(folder + "/letter", "a") as file:
        file.write(" and Bo")
    print(os.path.realpath(file.name))
"""
"""Adds to a file in its cache, in a temporary folder as for an office file, and where the examples once cached rows."""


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


def prepare_own_text(state: Path, *command: str) -> TrainerLaunch:
    """Return the launch of a script, or else of the built-in trainer, on a folder of private text."""
    data = state.with_name("data")
    data.mkdir(exist_ok=True)
    (data / "policy.toml").write_text(PRIVATE_TEXT_POLICY)
    (data / "a.txt").write_text(LETTER)
    launch = TrainerLaunch(data_files=TrainerData(trained=()), data=data, command=command)
    config = NodeConfig(join=(), state=str(state), jurisdiction="DE")
    screen = Mock(Screen, console=Console(quiet=True))
    return OwnText(PeerOptions(state=state), data).add_to(config, launch, screen)[1]


def write_earlier_caches(state: Path, *names: str) -> list[Path]:
    """Write files into the scratch folder, where release 0.11 kept a trainer's caches."""
    paths = [state / "trainer" / name for name in names]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(LETTER)
    return paths


def can_node_open(path: Path, state: Path, launch: TrainerLaunch) -> bool:
    confinement = sandbox.build(NodeConfig(join=(), state=str(state)), state, launch.hidden)
    assert confinement.hide_data
    assert confinement.ruleset is not None
    confine = partial(landlock.restrict_self, confinement.ruleset)
    reader = subprocess.run(["cat", path], capture_output=True, check=False, preexec_fn=confine)
    os.close(confinement.ruleset)
    return reader.returncode == 0


@NEEDS_LANDLOCK
def test_node_cannot_open_a_scripts_caches_or_temporary_files(state: Path) -> None:
    write_earlier_caches(state, "cache/letter", "datasets/letter")
    launch = prepare_own_text(state, sys.executable, "-c", CACHING_SCRIPT)
    supervisor = Peer(NodeConfig(join=(), state=str(state)), launch, on_event=lambda _: None)
    node_end, trainer_end = socket.socketpair()
    log = state / "trainer/output.log"

    with (
        node_end,
        trainer_end,
        supervisor._start_trainer(Mock(control=trainer_end, shared_fd=-1, file_fd=-1)) as script,
    ):
        assert script.wait() == 0, log.read_text()
        assert supervisor._stderr_tail is not None
        supervisor._stderr_tail.after_end()
    supervisor._close_output()

    written = [Path(line) for line in log.read_text().splitlines()]
    assert [path.read_text() for path in written] == [f"{LETTER} and Bo", " and Bo", f"{LETTER} and Bo"]
    assert [path for path in (log, *written) if can_node_open(path, state, launch)] == [log]


@NEEDS_LANDLOCK
def test_built_in_trainers_temporary_files_are_hidden_from_the_node_and_removed_at_the_next_start(state: Path) -> None:
    launch = prepare_own_text(state)
    document = launch.create_folders(state).temporary / "document"
    document.write_text(LETTER)

    assert not can_node_open(document, state, launch)
    assert (state / "trainer/tmp/document").exists(), "the supervisor reads the trainer's reports by this path"
    launch.create_folders(state)
    assert not document.exists()


@NEEDS_LANDLOCK
def test_interrupted_move_of_earlier_caches_to_another_disk_is_completed(
    state: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cached = write_earlier_caches(state, "cache/hub/a", "cache/hub/b")
    link = state / "trainer/cache/hub/link"
    link.symlink_to("a")
    launch = prepare_own_text(state, "script")
    with monkeypatch.context() as patch:
        patch.setattr("os.rename", Mock(side_effect=OSError(errno.EXDEV, "Invalid cross-device link")))
        patch.setattr("shutil.copystat", Mock(side_effect=[None, OSError(errno.ENOSPC, "No space left on device")]))
        with pytest.raises(StateError, match=r"state\.packed: No space left"):
            launch.create_folders(state)

    launch.create_folders(state)

    assert [path.read_text() for path in (*cached, link)] == [LETTER] * 3
    assert not any(can_node_open(path, state, launch) for path in cached)


@NEEDS_LANDLOCK
def test_caches_follow_a_state_folder_that_is_moved_with_its_packed_folder(state: Path) -> None:
    write_earlier_caches(state, "cache/letter")
    prepare_own_text(state, "script").create_folders(state)
    state.with_suffix(".packed").rename(state.with_name("moved.packed"))
    moved = state.rename(state.with_name("moved"))

    prepare_own_text(moved, "script").create_folders(moved)

    assert (moved / "trainer/cache/letter").read_text() == LETTER


@NEEDS_LANDLOCK
def test_cache_that_was_copied_in_place_of_its_link_is_hidden_again(state: Path) -> None:
    write_earlier_caches(state, "cache/letter")
    launch = prepare_own_text(state, "script")
    launch.create_folders(state)
    (state / "trainer/cache").unlink()
    (duplicate,) = write_earlier_caches(state, "cache/letter")

    launch.create_folders(state)

    assert duplicate.read_text() == LETTER
    assert not can_node_open(duplicate, state, launch)


def test_peer_that_starts_again_without_its_text_has_a_temporary_folder_that_its_trainer_can_write(state: Path) -> None:
    prepare_own_text(state).create_folders(state)

    scratch = TrainerLaunch(data_files=TrainerData(trained=()), data=None).create_folders(state)

    assert scratch.temporary.resolve(strict=True).is_relative_to(scratch.path)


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
