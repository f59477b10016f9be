"""A peer summarises the run and asks for consent once. It reports if its vectors will be stored in files."""

import io
import shutil
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from rich.cells import cell_len
from rich.console import Console
from typer.testing import CliRunner

from peers.cli.app import app
from peers.machine.accelerator import Device
from peers.machine.fit import hypothetical_peer
from peers.machine.resources import Resources
from peers.machine.sandbox_level import HIGHEST
from peers.running.options import PeerOptions
from peers.running.run import ask_to_take_part
from peers.running.run_summary import summarise_run
from peers.running.screen import Screen
from peers.running.totals import Totals
from swarm import events
from swarm.charter import passport as passports
from swarm.charter.manifest import Training
from swarm.charter.needs import with_needs
from swarm.clock import unix_s
from swarm.node.lifecycle.preflight_process import Findings
from swarm.storage.placement import IN_FILES, IN_MEMORY
from tests.simulated.acceptance.gated_peer import dataset_table, write_data_folder
from tests.unit.charter import samples
from tests.unit.peers.machine.charters import large_charter, write_signed_charter
from tests.unit.peers.running.command_lines import BOOTSTRAP_ADDRESS, PEER
from tests.unit.peers.running.samples import INVITE

CHARTER = with_needs(msgspec.structs.replace(large_charter(), training=Training(waits=False, round_seconds=300.0)))
WAYS_IN = pytest.mark.parametrize("way_in", [INVITE, f"--join {BOOTSTRAP_ADDRESS}"], ids=["invite", "address"])


@pytest.fixture
def pc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Runs command lines on a PC with a card of 12 GB. Its node gets the charter, and ends."""
    monkeypatch.chdir(tmp_path)
    write_data_folder(tmp_path / "data", dataset_table())
    charter = write_signed_charter(tmp_path, CHARTER)
    PEER.save(tmp_path / "key")
    signed = passports.issue(samples.ADA, CHARTER, PEER.peer_id, "FR", unix_s() + 86_400, unix_s())
    Path("pass").write_bytes(passports.encode(signed))
    seen = SimpleNamespace(started=[], is_terminal=False, card=Device("cuda", "a card", 12 * 10**9, ("bf16",)))
    seen.found = Findings(peer_id=PEER.peer_id)
    begin = "join --data data --identity key --passport pass --state state"
    seen.type = lambda line, answer=None: CliRunner().invoke(
        app, f"{begin} {line}", input=answer, catch_exceptions=False
    )

    def scout(config: Any, *_: object) -> object:
        shutil.copy(charter, config.state)
        return nullcontext(SimpleNamespace(found=lambda: seen.found))

    def run(peer: Any) -> None:
        path = shutil.copy(charter, peer.settings.state)
        peer._on_event(
            events.Stamped(at=0, event=events.CharterReady(path=path, run_id="", parameters=1, trust="pinned"))
        )
        seen.started.append(
            (peer.settings.placement, peer._training.options.memory_mode, peer._training.options.devices)
        )

    def screen(*given: Any, may_ask: bool, **named: Any) -> Screen:
        made = Screen(*given, **named)
        made.can_ask = may_ask and seen.is_terminal
        return made

    def room(_: Path, device: Device, granted_bytes: int) -> Resources:
        return Resources(memory_bytes=granted_bytes, is_user_limit=True, accelerator_bytes=device.memory_bytes)

    for name, stand_in in {
        "by_invite.PreflightProcess": scout,
        "supervisor.Peer.run": run,
        "run.stop_on_signals": lambda stop: None,
        "configs.find": lambda *_: seen.card,
        "configs.measure_resources": room,
        "configs.choose_level": lambda _, ranks, *__, **___: replace(HIGHEST, ranks=ranks),
        "screen.Screen": screen,
    }.items():
        monkeypatch.setattr(f"peers.running.{name}", stand_in)
    return seen


def test_a_shared_machine_watches_only_the_cards_of_its_ranks(pc: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    watched = Mock(return_value=Mock(reason="", has_stepped=False))
    monkeypatch.setattr("peers.running.run.Contention", watched)
    pc.card = replace(pc.card, count=2, uuids=("fast", "slow"))
    assert pc.type(f"{INVITE} --memory-gb 64 --machine shared --devices 1").exit_code == 0
    card_bytes, uuids, rests_anyway = watched.call_args.args
    assert (card_bytes, uuids, rests_anyway()) == (pc.card.memory_bytes, ("fast",), False)


@WAYS_IN
def test_summary_names_the_memory_mode_if_memory_suffices(pc: Any, way_in: str) -> None:
    output = pc.type(f"{way_in} --memory-gb 64 --verbose").stdout
    assert "in lean mode" in output
    assert "its vectors are kept in memory" in output
    assert pc.started == [(IN_MEMORY, "auto", 1)]


@WAYS_IN
@pytest.mark.parametrize(("is_terminal", "option"), [(False, ""), (True, "--yes")])
def test_unattended_peer_reports_the_disk_writes_and_continues(
    pc: Any, way_in: str, is_terminal: bool, option: str
) -> None:
    pc.is_terminal = is_terminal
    for starts in (1, 2):  # the second start knows the charter
        output = pc.type(f"{way_in} --memory-gb 6 {option}").stdout
        assert output.count("TB of writes a day") == 1
        assert "of memory for the peer, none is kept in a file" in output
        assert pc.started == [(IN_FILES, "auto", 1)] * starts
        assert "Take part" not in output


@WAYS_IN
def test_terminal_prompt_defaults_to_no(pc: Any, way_in: str) -> None:
    pc.is_terminal = True
    declined = pc.type(f"{way_in} --memory-gb 6", "\n")
    assert "a day to this disk? [y/N]" in declined.stdout
    assert declined.exit_code == 0
    assert not pc.started
    assert pc.type(f"{way_in} --memory-gb 6", "y\n").exit_code == 0
    assert pc.started == [(IN_FILES, "auto", 1)]


def test_consent_has_six_lines_and_is_asked_again_only_for_new_terms(pc: Any) -> None:
    pc.is_terminal, line = True, f"{INVITE} --memory-gb 64"
    lines = pc.type(f"{line} --name {'塔' * 40}", "n\n").stdout.splitlines()
    assert len(lines) == 6
    assert max(map(cell_len, lines)) < 80
    assert "can reveal" in lines[2]
    assert not pc.started
    shutil.copytree("data", "letters")
    for more in ("", "--data letters", "--memory-gb 6"):
        assert "Take part" in pc.type(f"{line} {more}", "y\n").stdout
        again = pc.type(f"{line} {more}").stdout
        assert "Take part" not in again
        assert "A month" not in again
    assert len(pc.started) == 6


@WAYS_IN
def test_files_that_are_left_out_are_named_once_before_the_question(pc: Any, way_in: str) -> None:
    Path("data/report.odt").write_bytes(bytes(10**6))
    pc.is_terminal = True
    before, after = pc.type(f"{way_in} --memory-gb 6", "y\n").stdout.split("Take part")
    assert before.count("most of the data is left out") == 1
    assert "report.odt" in before
    assert "report.odt" not in after
    assert len(pc.started) == 1


def test_service_reports_left_out_files_before_the_question(pc: Any, capsys: pytest.CaptureFixture[str]) -> None:
    Path("data/report.odt").write_bytes(bytes(10**6))
    credentials = {"identity": Path("key"), "passport": Path("pass"), "state": Path("state")}
    options = PeerOptions(invite=INVITE, data=Path("data"), memory_gb=64, **credentials)
    ask_to_take_part(options, Screen(Console(width=500), Totals(Path("state")), is_detailed=False))
    before, _ = capsys.readouterr().out.split("A month")
    assert "report.odt" in before


def test_weak_sandbox_and_wrong_clock_are_reported_before_the_question(
    pc: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    pc.type(line := f"{INVITE} --memory-gb 64")
    weak = replace(HIGHEST, level="system call filter")
    monkeypatch.setattr("peers.running.configs.choose_level", lambda *_, **__: weak)
    wrong = Findings(peer_id=PEER.peer_id, clock=events.ClockWrong(ahead_s=600.0, peers=1))
    pc.is_terminal, pc.found = True, msgspec.json.decode(msgspec.json.encode(wrong), type=Findings)
    before, _ = pc.type(line, "n\n").stdout.split("Take part")
    assert weak.sentence in before
    assert "clock is 10.0 minutes ahead" in before


@pytest.mark.parametrize(("gpu_gb", "batch", "verdict"), [(12, 32, "can help"), (0, 1, "little"), (0, 32, "too slow")])
def test_the_summary_judges_the_machine_and_follows_its_limits(gpu_gb: int, batch: int, verdict: str) -> None:
    change = msgspec.structs.replace
    found = Findings(peer_id=PEER.peer_id, peers=50, tokens_per_s=1500.0)
    training = change(CHARTER.training, batch_size=batch, sequence_length=2048)
    charter = change(CHARTER, training=training, run=change(CHARTER.run, name="長" * 60))
    (always, is_of_use), (night, _), (capped, _), (_, helps_as_auxiliary) = (
        summarise_run(options, charter, found, hypothetical_peer(gpu_gb, 64))
        for options in (
            PeerOptions(),
            PeerOptions(hours="22-7"),
            PeerOptions(monthly_gb=500),
            PeerOptions(no_trainer=True),
        )
    )
    assert is_of_use == (verdict != "too slow")
    assert helps_as_auxiliary
    assert verdict in always[1]
    assert max(map(cell_len, always)) < 80
    assert "500 GB of traffic" in capped[3]
    assert float(night[3].split()[3]) == pytest.approx(float(always[3].split()[3]) * 9 / 24, abs=0.1)


@WAYS_IN
def test_one_of_several_small_cards_trains_in_streamed_mode(pc: Any, way_in: str) -> None:
    pc.card = replace(pc.card, memory_bytes=4 * 10**9, count=2)
    assert "in streamed mode" in pc.type(f"{way_in} --memory-gb 64 --verbose").stdout
    assert pc.started == [(IN_MEMORY, "streamed", 1)]


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("--memory-mode lean --split parts", "shards float32 weights"),
        ("--memory-mode streamed --device cpu", "through an accelerator"),
        ("--memory-mode streamed --devices 2", "uses one accelerator"),
        ("--memory-mode lean --trainer python", "for the built-in trainer"),
        ("--memory-gb nan", "--memory-gb nan: give"),
        ("--memory-gb -1", "--memory-gb -1: give"),
    ],
)
def test_options_that_cannot_work_are_refused_at_once(pc: Any, line: str, cause: str) -> None:
    result = pc.type(f"{INVITE} {line}")
    assert result.exit_code == 2
    assert cause in result.stderr
    assert not Path("state").exists()


def test_memory_mode_fallback_is_shown_once(tmp_path: Path) -> None:
    output = io.StringIO()
    screen = Screen(Console(file=output, width=200), Totals(tmp_path), is_detailed=False)
    screen.memory_mode = "lean"
    for memory_mode in ("lean", "streamed", "streamed"):
        card = {"device": "cuda", "name": "a card", "memory_bytes": 10**10, "precision": "bf16"}
        event = events.TrainerSetUp(**card, batch=2, micro_batch=1, rung=memory_mode, reason=f"in {memory_mode} mode")
        screen.see(events.Stamped(at=1e9, event=event))
    assert output.getvalue() == "the trainer is now in streamed mode\n"
