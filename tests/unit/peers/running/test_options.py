"""The options of `tapestry join` and `tapestry peer` reach node and trainer, whichever command is typed."""

import json
import re
import shutil
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from peers.machine.resources import Resources
from peers.running import state_folders
from peers.running.options import PeerOptions
from swarm.charter import passport as passports
from swarm.clock import unix_s
from swarm.node.lifecycle.preflight_process import Findings
from swarm.sovereignty.policy import read_policy
from tests.simulated.acceptance.gated_peer import dataset_table, write_data_folder
from tests.unit.charter import samples
from tests.unit.peers.machine.charters import write_signed_charter
from tests.unit.peers.running.command_lines import PEER
from tests.unit.peers.running.samples import INVITE
from tests.unit.peers.running.ways_to_start import WAYS_IN


@pytest.fixture(params=["join", "peer"])
def machine(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Runs command lines for a member's peer, and keeps the settings that its processes would have received."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    write_data_folder(tmp_path / "data", dataset_table())
    charter = write_signed_charter(tmp_path, samples.charter())
    PEER.save(tmp_path / "key")
    signed = passports.issue(samples.ADA, samples.charter(), PEER.peer_id, "FR", unix_s() + 86_400, unix_s())
    Path("pass").write_bytes(passports.encode(signed))
    begin = f"{request.param} --data data --identity key --passport pass --device cpu"
    seen = SimpleNamespace(command=request.param, type=lambda line: CliRunner().invoke(app, f"{begin} {line}"))

    def scout(config: Any, *_: object) -> object:
        assert config.identity == str(tmp_path / "key")
        shutil.copy(charter, config.state)
        return nullcontext(SimpleNamespace(found=lambda: Findings(peer_id=PEER.peer_id)))

    def run(peer: Any) -> None:
        seen.node, seen.training = peer.settings, peer._training

    monkeypatch.setattr("peers.running.by_invite.PreflightProcess", scout)
    monkeypatch.setattr("peers.running.supervisor.Peer.run", run)
    monkeypatch.setattr("peers.running.run.stop_on_signals", lambda stop: None)
    return seen


@WAYS_IN
def test_options_reach_node_and_trainer(machine: Any, way_in: str) -> None:
    result = machine.type(
        f"{way_in} --checkpoints 3 --archive --upload-limit 50 --max-rounds 7 --listen /ip4/127.0.0.1/tcp/0 "
        "--inner-state 8bit --threads 2 --devices 2 --split whole --json --monthly-gb 1.5"
    )
    assert result.exit_code == 0, result.output
    node = machine.node
    training = machine.training.options
    assert node.monthly_bytes == 1_500_000_000
    assert node.is_part_time
    assert (node.checkpoints, node.archive, node.upload_bps, node.max_rounds) == (3, True, 50_000_000, 7)
    assert node.listen == ("/ip4/127.0.0.1/tcp/0",)
    assert node.passport == str(Path("pass").absolute())
    assert (training.inner_state, training.threads, training.devices, training.split) == ("8bit", 2, 2, "whole")
    assert ("given" in json.loads(result.stdout)) == (machine.command == "join")
    assert Path(node.state).name == (f"run-{'ab' * 8}" if way_in == INVITE else "default")
    assert state_folders.default_folders() == [Path(node.state)], "`tapestry pause` finds it"


def test_hours_make_a_part_time_peer(machine: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.running.pausing.Hours.includes", lambda *_: True)
    assert machine.type(f"{INVITE} --hours 22-7").exit_code == 0
    assert machine.node.is_part_time


def test_an_auxiliary_peer_takes_no_data(machine: Any) -> None:
    assert "leave out --data, --device" in machine.type(f"{INVITE} --no-trainer").stderr


def test_anyway_starts_a_machine_that_is_too_small(machine: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.running.configs.measure_resources", lambda *_: Resources(memory_bytes=1000))
    refused = machine.type(INVITE)
    assert refused.exit_code == 1
    assert "--anyway" in refused.stderr
    started = machine.type(f"{INVITE} --anyway --trainer 'python train.py'")
    assert "of free memory" in started.stdout
    assert machine.training.command[1:] == ("train.py",)


@WAYS_IN
@pytest.mark.parametrize("line", ["--data-disk 5", "--inner-state 8bit --trainer python"])
def test_an_option_without_effect_is_named(machine: Any, way_in: str, line: str) -> None:
    result = machine.type(f"{way_in} {line}")
    assert f"{line.split()[0]} has no effect" in result.output
    assert result.exit_code == (2 if way_in == INVITE else 0), "lines that a release took still start"


def test_the_labels_and_the_typed_level_reach_the_trainer(machine: Any) -> None:
    policy = Path("data/policy.toml")
    policy.write_text(re.sub("label = .*", 'label = "open"', policy.read_text()))
    assert machine.type(INVITE).exit_code == 0
    assert machine.training.sandbox.min_level == "none"
    policy.write_text(policy.read_text().replace('"open"', '"controlled"'))
    assert machine.type(INVITE).exit_code == 0
    assert machine.training.sandbox.min_level == "system call filter"
    agreed = machine.type(f"{INVITE} --sandbox NONE")
    assert "the trainer has no sandbox" in agreed.stdout
    assert machine.training.sandbox.requested_level == "none"
    refused = machine.type(f"{INVITE} --sandbox off")
    assert refused.exit_code == 2
    assert "none, system-call-filter, network-namespace" in refused.stderr


def test_policy_changed_while_the_peer_waits_takes_effect(machine: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    policy = Path("data/policy.toml")
    before = read_policy(policy).digest

    def wait(_options: object, node: object, *_: object) -> object:
        policy.write_text(f'isolation = "confined"\n{policy.read_text()}')
        return node

    monkeypatch.setattr("peers.running.by_invite.ask_to_join", wait)
    assert machine.type(INVITE).exit_code == 0
    assert machine.node.policy == read_policy(policy).digest != before
    assert machine.training.sandbox.min_level == "confined"


def test_only_a_shared_machine_takes_more_threads_by_itself(machine: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "5")
    monkeypatch.setattr("peers.running.run.Contention.watch", lambda *_: None)
    for words, threads in (("", 1), ("--machine shared", 5), ("--machine shared --threads 1", 1)):
        assert machine.type(f"{INVITE} {words}").exit_code == 0
        assert (machine.training.options.threads, machine.training.options.is_shared) == (threads, bool(words))
    assert "for the built-in trainer" in machine.type(f"{INVITE} --machine shared --trainer python").stderr


def test_only_a_volunteers_machine_is_shared_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TAPESTRY_DEDICATED")
    others = {"data": Path(), "passport": Path(), "cluster": Path(), "no_trainer": True, "machine": "dedicated"}
    assert PeerOptions().is_shared
    assert not any(PeerOptions(**{name: value}).is_shared for name, value in others.items())
