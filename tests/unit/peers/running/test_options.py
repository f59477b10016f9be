"""The options of `tapestry join` reach the node and the trainer, and so do those of its older twin, `tapestry peer`.

A *shared* machine is one that its owner also uses, so that the peer makes way for games. A *part-time* peer is one that
has hours or a data cap, and so is expected to leave the run.
"""

import json
import re
from pathlib import Path

import pytest

from peers.machine.resources import Resources
from peers.running import state_folders
from peers.running.options import PeerOptions
from swarm.sovereignty.policy import read_policy
from tests.simulated.acceptance.gated_peer import dataset_table, write_data_folder
from tests.unit.charter import samples
from tests.unit.peers.cli.invoking import USAGE_ERROR
from tests.unit.peers.running.command_lines import BOOTSTRAP_ADDRESS, BY_INVITE_AND_BY_ADDRESS, INVITE, RUN_ID
from tests.unit.peers.running.members_machine import PASSPORT_FILE, MembersMachine

POLICY = Path("data/policy.toml")


@pytest.fixture(params=["join", "peer"])
def command(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def machine(command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MembersMachine:
    """A machine that trains on its CPU, with a folder of text and the default state folder."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    write_data_folder(POLICY.parent, dataset_table())
    return MembersMachine(monkeypatch, samples.charter(), command=f"{command} --data data --device cpu")


def relabel_data(label: str) -> None:
    POLICY.write_text(re.sub("label = .*", f'label = "{label}"', POLICY.read_text()))


@BY_INVITE_AND_BY_ADDRESS
def test_options_reach_node_and_trainer(machine: MembersMachine, command: str, run_locator: str) -> None:
    node_options = (
        "--checkpoints 3 --archive --upload-limit 50 --max-rounds 7 --listen /ip4/127.0.0.1/tcp/0 --monthly-gb 1.5"
    )
    trainer_options = "--inner-state 8bit --threads 2 --devices 2 --split whole --precision fp32"

    outcome = machine.run(f"{run_locator} {node_options} {trainer_options} --json")

    assert outcome.exit_code == 0, outcome
    (peer,) = machine.started
    assert peer.node.checkpoints == 3
    assert peer.node.archive is True
    assert peer.node.upload_bps == 50_000_000
    assert peer.node.max_rounds == 7
    assert peer.node.listen == ("/ip4/127.0.0.1/tcp/0",)
    assert peer.node.monthly_bytes == 1_500_000_000
    assert peer.node.is_part_time
    assert peer.node.passport == str(PASSPORT_FILE.absolute())

    assert peer.trainer.options.inner_state == "8bit"
    assert peer.trainer.options.precision == "fp32"
    assert peer.trainer.options.threads == 2
    assert peer.trainer.options.devices == 2
    assert peer.trainer.options.split == "whole"

    # Only `join` reports the peer's total contribution, under the key "given".
    assert ("given" in json.loads(outcome.stdout)) == (command == "join")

    # An invite names its run, so the peer gets a folder for that run. `tapestry pause` looks in both places.
    state = Path(peer.node.state)
    assert state.name == (f"run-{RUN_ID[:16]}" if run_locator == INVITE else "default")
    assert state_folders.default_folders() == [state]


def test_hours_make_a_part_time_peer(machine: MembersMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.running.pausing.Hours.includes", lambda *_: True)  # whenever this test runs

    assert machine.start(f"{INVITE} --hours 22-7").node.is_part_time


def test_a_peer_without_a_trainer_takes_no_data(machine: MembersMachine) -> None:
    assert "leave out --data, --device" in machine.run(f"{INVITE} --no-trainer").stderr


def test_anyway_starts_a_machine_that_is_too_small(machine: MembersMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.running.configs.measure_resources", lambda *_: Resources(memory_bytes=1000))

    refused = machine.run(INVITE)
    forced = machine.run(f"{INVITE} --anyway --trainer 'python train.py'")

    assert refused.exit_code == 1
    assert "--anyway" in refused.stderr
    assert "of free memory" in forced.stdout
    (peer,) = machine.started
    assert peer.trainer.command[1:] == ("train.py",)


@pytest.mark.parametrize(
    ("options", "ineffective"),
    [
        pytest.param("--data-disk 5 --trainer python", "--data-disk", id="space for the run's text beside a script"),
        pytest.param(
            "--inner-state 8bit --trainer python", "--inner-state", id="built-in trainer's option for a script"
        ),
    ],
)
def test_an_option_without_effect_is_named(machine: MembersMachine, options: str, ineffective: str) -> None:
    by_invite = machine.run(f"{INVITE} {options}")
    by_address = machine.run(f"--join {BOOTSTRAP_ADDRESS} {options}")

    assert f"{ineffective} has no effect" in by_invite.stderr
    assert by_invite.exit_code == USAGE_ERROR
    # An earlier release accepted this command line, so it only gets a warning.
    assert f"{ineffective} has no effect" in by_address.stdout
    assert by_address.exit_code == 0


@pytest.mark.parametrize(("label", "min_level"), [("open", "none"), ("controlled", "system call filter")])
def test_the_datas_label_sets_the_weakest_sandbox_allowed(machine: MembersMachine, label: str, min_level: str) -> None:
    relabel_data(label)

    assert machine.start(INVITE).trainer.sandbox.min_level == min_level


def test_the_user_may_waive_the_sandbox_that_a_label_suggests(machine: MembersMachine) -> None:
    relabel_data("controlled")

    outcome = machine.run(f"{INVITE} --sandbox NONE")

    assert "the trainer has no sandbox" in outcome.stdout
    (peer,) = machine.started
    assert peer.trainer.sandbox.requested_level == "none"


def test_an_unknown_sandbox_level_is_refused_with_the_known_ones(machine: MembersMachine) -> None:
    outcome = machine.run(f"{INVITE} --sandbox off")

    assert outcome.exit_code == USAGE_ERROR
    assert "none, system-call-filter, network-namespace" in outcome.stderr


def test_policy_changed_while_the_peer_waits_takes_effect(
    machine: MembersMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    old_digest = read_policy(POLICY).digest

    def edit_policy_instead_of_asking(_options: object, node: object, *_: object) -> object:
        POLICY.write_text(f'isolation = "confined"\n{POLICY.read_text()}')
        return node

    monkeypatch.setattr("peers.running.by_invite.ask_to_join", edit_policy_instead_of_asking)

    peer = machine.start(INVITE)

    assert peer.node.policy == read_policy(POLICY).digest
    assert peer.node.policy != old_digest
    assert peer.trainer.sandbox.min_level == "confined"


@pytest.mark.parametrize(
    ("options", "is_shared", "threads"),
    [("", False, 5), ("--machine shared", True, 5), ("--machine shared --threads 1", True, 1)],
)
def test_the_built_in_trainer_takes_the_spare_cores_of_any_cpu(
    machine: MembersMachine, monkeypatch: pytest.MonkeyPatch, options: str, is_shared: bool, threads: int
) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "5")  # this stands for the spare cores
    monkeypatch.setattr("peers.running.run.Contention.watch", lambda *_: None)  # it would watch for games for ever

    trainer = machine.start(f"{INVITE} {options}").trainer

    assert trainer.options.is_shared == is_shared
    assert trainer.options.threads == threads


def test_a_users_script_cannot_train_on_a_shared_machine(machine: MembersMachine) -> None:
    assert "for the built-in trainer" in machine.run(f"{INVITE} --machine shared --trainer python").stderr


def test_only_a_volunteers_machine_is_shared_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TAPESTRY_DEDICATED")  # which is set for all other tests

    assert PeerOptions().is_shared
    assert PeerOptions(data=Path()).is_shared
    assert not PeerOptions(data=Path(), trainer="python train.py").is_shared
    assert not PeerOptions(data=Path(), passport=Path()).is_shared
    assert not PeerOptions(passport=Path()).is_shared
    assert not PeerOptions(cluster=Path()).is_shared
    assert not PeerOptions(no_trainer=True).is_shared
    assert not PeerOptions(machine="dedicated").is_shared
