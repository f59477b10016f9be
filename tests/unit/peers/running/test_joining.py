"""`tapestry join`: guessing the country, checking the machine, estimating costs and showing progress."""

import io
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from rich.console import Console
from typer.testing import CliRunner

from peers.cli.app import app
from peers.machine.accelerator import Device
from peers.machine.fit import PlannedPeer, check_fit
from peers.machine.resources import Resources
from peers.machine.trainer_memory import TrainerSetup
from peers.running import jurisdiction, pausing, state_folders
from peers.running.options import PeerOptions
from peers.running.run_summary import estimate_lines
from peers.running.screen import Screen
from peers.running.totals import Contribution, Totals
from peers.terminal.figures import format_size
from swarm import events
from swarm.chain.run import Run
from swarm.charter.manifest import Region
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.errors import CharterError, DeviceError, StateError, UsageError
from swarm.node.lifecycle.preflight import check_not_ended
from swarm.node.lifecycle.preflight_process import Findings
from tests.unit.peers.machine.charters import write_signed_charter
from tests.unit.peers.running.samples import CHARTER, INVITE, ME, OTHER, committed, estimated, samples_started


def system(root: Path, zone: str) -> Path:
    zones = root / "usr/share/zoneinfo"
    (zones / "Asia").mkdir(parents=True)
    (zones / "Asia/Tokyo").touch()
    (zones / "UTC").touch()
    (zones / "zone.tab").write_text("# comment\nJP\t+353916+1394441\tAsia/Tokyo\n")
    (root / "etc").mkdir()
    (root / "etc/localtime").symlink_to(zones / zone)
    return root


@pytest.mark.parametrize(
    ("residency", "zone", "language", "code"),
    [
        (("FR", "FR"), "Asia/Tokyo", "de_DE.UTF-8", "FR"),
        (("FR", "DE"), "Asia/Tokyo", "de_DE.UTF-8", "JP"),
        ((), "UTC", "de_DE.UTF-8", "DE"),
        (("US",), "UTC", "en_US.UTF-8", None),
        ((), "UTC", "C.UTF-8", None),
    ],
)
def test_country_is_guessed_from_local_hints_and_the_charter(
    residency: tuple[str, ...], zone: str, language: str, code: str | None, tmp_path: Path
) -> None:
    found = jurisdiction.guess_jurisdiction(CHARTER, residency, system(tmp_path, zone), {"LANG": language})
    assert (found and found.code) == code


def test_worldwide_run_accepts_a_machine_with_no_known_country(tmp_path: Path) -> None:
    world = (*CHARTER.regions, Region(name="elsewhere", jurisdictions=(UNNAMED_JURISDICTION,)))
    charter = msgspec.structs.replace(CHARTER, regions=world)
    found = jurisdiction.guess_jurisdiction(charter, (), system(tmp_path, "UTC"), {"LANG": "C.UTF-8"})
    assert found is not None
    assert found.code == UNNAMED_JURISDICTION


def test_too_small_machine_is_refused_with_a_remedy(tmp_path: Path) -> None:
    plenty = Resources(memory_bytes=10**11, disk_bytes=10**11, link_bps=1e9)
    charter = write_signed_charter(tmp_path, CHARTER)
    assert check_fit(charter, PlannedPeer(resources=plenty)) == []
    with pytest.raises(UsageError, match="--upload-limit"):
        check_fit(charter, PlannedPeer(resources=plenty, upload_bps=10))
    for small, cause in (
        (replace(plenty, memory_bytes=10**8), "end other programs"),
        (replace(plenty, disk_bytes=1000), "--state on a larger disk"),
        (replace(plenty, link_bps=10.0), "link"),
    ):
        with pytest.raises(DeviceError, match=cause):
            check_fit(charter, PlannedPeer(resources=small))


def test_a_returning_machine_is_only_warned_of_its_link(tmp_path: Path) -> None:
    charter = write_signed_charter(tmp_path, CHARTER)
    slow = Resources(memory_bytes=10**11, link_bps=10.0)
    (warning,) = check_fit(charter, PlannedPeer(resources=slow, is_returning=True))
    assert "link speed" in warning
    assert "has taken part before" in warning
    with pytest.raises(DeviceError, match="memory"):
        check_fit(charter, PlannedPeer(resources=replace(slow, memory_bytes=10**8), is_returning=True))


def test_estimate_lists_what_taking_part_costs() -> None:
    text = estimated(Findings(peer_id=ME, peers=3, round=8, tokens_per_s=1e4, up_bps=2e7))
    for word in (
        "3 peers train it, at round 8",
        "of disk in /state",
        "24 hours",
        "20 Mbit/s up",
    ):
        assert word in text


@pytest.mark.parametrize(
    ("how", "no_trainer", "sent", "received"),
    [("behind NAT", False, 1, 1), ("direct", False, 5.5, 5), ("direct", True, 5, 5)],
)
def test_traffic_estimate_depends_on_role_peers_and_round_length(
    how: str, no_trainer: bool, sent: float, received: float
) -> None:
    """The run has nine trainers behind NAT and a server. A vector takes 10 MB, and a day has 240 rounds."""
    change = msgspec.structs.replace
    charter = change(
        CHARTER,
        model=change(CHARTER.model, parameters=2_500_000),
        reduce=change(CHARTER.reduce, codec="float32"),
        training=change(CHARTER.training, round_seconds=360.0),
    )
    reachable = events.Reachable(how=how, host="192.0.2.1", relays=(), asked=1, port=24_000)
    found = Findings(peer_id=ME, peers=9, auxiliary=1, dialable=1, reachable=reachable)
    device = Device("cpu", "", 10**10, ("fp32",))
    planned = PlannedPeer(resources=Resources(memory_bytes=10**11), setup=TrainerSetup(has_trainer=not no_trainer))
    text = " ".join(estimate_lines(PeerOptions(no_trainer=no_trainer), charter, found, device, planned))
    assert f"sends {format_size(sent * 1e7)} and receives {format_size(received * 1e7)} a round" in text
    traffic_gb = float(text.partition("its traffic is ")[2].partition(" GB")[0])
    assert 1 < traffic_gb * 1e9 / ((sent + received) * 240e7) < 1.1, "votes, records and the DHT come on top"
    assert ("may own chunks" in text, "owns no chunks" in text) == (how == "direct", how == "behind NAT")
    assert ("open TCP port 24000" in text) == (how == "behind NAT")


def test_contribution_is_counted_once_and_survives_restarts(tmp_path: Path) -> None:
    def node_life(tally: Totals, first: int) -> None:
        def see(event: events.AnyEvent) -> None:
            tally.see(events.Stamped(at=0.0, event=event))

        see(samples_started())
        see(events.UpdateReady(round=first, tokens=100, steps=1))
        see(committed(first, OTHER))  # the update is late, and carried into the next round
        see(events.UpdateReady(round=first + 1, tokens=10, steps=1))
        see(committed(first + 1, ME, OTHER))
        for total in (500, 700):
            see(events.BytesOut(round=first, by_kind={"update": total}, peers=2))

    node_life(Totals(tmp_path), 1)
    again = Totals(tmp_path)
    node_life(again, 5)
    assert again.contribution == Totals(tmp_path).contribution == Contribution(rounds=2, tokens=220, bytes=1400)
    (tmp_path / "given.json").write_text("torn")
    assert Totals(tmp_path).contribution == Contribution()


def shown(tmp_path: Path, *story: tuple[float, events.AnyEvent], is_terminal: bool = False) -> list[str]:
    """The lines that the screen prints for events at these times, followed by two identical pauses."""
    output = io.StringIO()
    screen = Screen(Console(file=output, width=200, force_terminal=is_terminal), Totals(tmp_path), is_detailed=False)
    for at, event in story:
        screen.see(events.Stamped(at=1e9 + at, event=event))
    screen.show_idle("paused")
    screen.show_idle("paused")
    return output.getvalue().splitlines()


def test_plain_output_prints_a_line_for_rounds_failures_and_peer_changes(tmp_path: Path) -> None:
    story = (
        (0, samples_started()),
        (1, events.TrainingProgress(round=1, step=1, loss=2.0, tokens=10, tokens_per_s=1.0)),
        (2, events.UpdateReady(round=1, tokens=10, steps=1, loss=2.5)),
        (3, events.RoundAborted(round=1, attempt=1, reason="the leader is gone")),
        (4, events.RoundAborted(round=1, attempt=2, reason="the leader is gone")),
        (5, committed(1, ME, OTHER)),
        (5, events.BytesOut(round=1, by_kind={}, peers=2)),
        (6, events.Note(text="something for an expert")),
        (7, events.CheckpointFailed(round=1, reason="no \x1b[2Jspace", newest=0)),
        (8, events.UpdateReady(round=2, tokens=10, steps=1)),
        (9, committed(2, ME, OTHER)),
        (9, events.BytesOut(round=2, by_kind={}, peers=3)),
    )
    assert shown(tmp_path, *story) == [
        "round 1, attempt 1: the leader is gone; trying again",
        "round 1 committed by 2 peers, 2 contributed, 1.0 s, base , loss 2.500",
        "the checkpoint of round 1 was not saved, that of round 0 stays: no ?[2Jspace",
        "round 2 committed by 2 peers, 2 contributed, 1.0 s, base ",
        "peers in the run: 3, before 2",
        "paused",
    ]
    assert len(shown(tmp_path, *story, is_terminal=True)) == 1, "the checkpoint's warning"


def test_plain_output_prints_progress_once_a_minute(tmp_path: Path) -> None:
    def trained(tokens: int) -> events.TrainingProgress:
        return events.TrainingProgress(round=1, step=1, tokens=tokens, tokens_per_s=1.0)

    assert shown(tmp_path, *((at, trained(at)) for at in range(0, 130, 5))) == [
        "round 1: training, 60 tokens so far; given so far: 0 rounds counted, 0 tokens, 0.0 MB sent",
        "round 1: training, 120 tokens so far; given so far: 0 rounds counted, 0 tokens, 0.0 MB sent",
        "paused",
    ]


def test_only_one_peer_can_use_a_state_folder(tmp_path: Path) -> None:
    with state_folders.lock(tmp_path):
        assert state_folders.is_in_use(tmp_path)
        with pytest.raises(StateError, match="takes part in this run already"):
            state_folders.lock(tmp_path)
    assert not state_folders.is_in_use(tmp_path)


def test_starting_the_peer_again_ends_a_pause(tmp_path: Path) -> None:
    pausing.pause(tmp_path)
    assert pausing.is_paused(tmp_path)
    pausing.reset_for_start(tmp_path)
    assert not pausing.is_paused(tmp_path)
    assert pausing.is_idle(tmp_path)
    assert not pausing.resume(tmp_path)


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ((INVITE[:-4],), "cut or has a wrong letter"),
        ((INVITE.replace(INVITE[20], "0", 1),), "wrong letter: '0'"),
        ((INVITE, "--hours", "night"), "--hours"),
        ((INVITE, "--jurisdiction", "Germny"), "did you mean DE (Germany)?"),
        ((INVITE, "--run-id", "cd" * 32), "is not the run of the invite"),
        (("--join", INVITE[:-4]), "cut or has a wrong letter"),
        ((INVITE, "--sink", "wandb:x"), "give --data as well"),
        ((INVITE, "--listen", "nonsense"), "nonsense"),
    ],
)
@pytest.mark.parametrize("command", ["join", "peer"])
def test_usage_errors_are_reported_before_any_file_is_made(
    command: str, words: tuple[str, ...], cause: str, tmp_path: Path
) -> None:
    result = CliRunner().invoke(app, [command, *words, "--state", str(tmp_path / "state")])
    assert result.exit_code == 2
    assert cause in result.stderr
    assert result.stderr.count("\n") == 1
    assert not (tmp_path / "state").exists()


def test_text_without_a_policy_is_refused_with_a_suggested_one(tmp_path: Path) -> None:
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine/a.txt").write_text("Guten Tag")
    result = CliRunner().invoke(app, ["join", INVITE, "--data", str(tmp_path / "mine"), "--state", str(tmp_path / "s")])
    assert result.exit_code == 1
    assert 'files = ["**/*.txt"]' in result.stderr
    assert "save the text above" in result.stderr


def test_ended_run_cannot_be_joined() -> None:
    over = msgspec.structs.replace(CHARTER.run, expires=CHARTER.run.created + 1)
    with pytest.raises(CharterError, match="ended on 20"):
        check_not_ended(Run(msgspec.structs.replace(CHARTER, run=over)))
