"""Before `tapestry join` takes part in a run, it checks the command line and the machine, and estimates the costs.

The estimates rest on `Findings`: what a first look at the run has found, such as the number of its peers.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from peers.machine.accelerator import Device
from peers.machine.fit import PlannedPeer, check_fit
from peers.machine.resources import Resources
from peers.machine.trainer_memory import TrainerSetup
from peers.running import state_folders
from peers.running.options import PeerOptions
from peers.running.run_summary import estimate_lines
from peers.terminal.figures import format_size
from swarm import events
from swarm.chain.run import Run
from swarm.errors import CharterError, DeviceError, StateError, UsageError
from swarm.node.lifecycle.preflight import check_not_ended
from swarm.node.lifecycle.preflight_process import Findings
from tests.command_line import tapestry
from tests.governing import change_charter
from tests.unit.peers.cli.invoking import expect_usage_error
from tests.unit.peers.running.command_lines import INVITE
from tests.unit.peers.running.samples import CHARTER, THIS_PEER, describe_costs

LARGE_MACHINE = Resources(memory_bytes=10**11, disk_bytes=10**11, link_bps=1e9)


def test_a_large_machine_fits_without_warnings() -> None:
    assert check_fit(CHARTER, PlannedPeer(resources=LARGE_MACHINE)) == []


@pytest.mark.parametrize(
    ("resources", "remedy"),
    [
        pytest.param(replace(LARGE_MACHINE, memory_bytes=10**8), "end other programs", id="memory"),
        pytest.param(replace(LARGE_MACHINE, disk_bytes=1000), "--state on a larger disk", id="disk"),
        pytest.param(replace(LARGE_MACHINE, link_bps=10.0), "link", id="link"),
    ],
)
def test_too_small_machine_is_refused_with_a_remedy(resources: Resources, remedy: str) -> None:
    with pytest.raises(DeviceError, match=remedy):
        check_fit(CHARTER, PlannedPeer(resources=resources))


def test_too_low_an_upload_limit_is_refused() -> None:
    with pytest.raises(UsageError, match="--upload-limit"):
        check_fit(CHARTER, PlannedPeer(resources=LARGE_MACHINE, upload_bps=10))


def test_a_returning_machine_is_only_warned_of_its_link_but_still_needs_memory() -> None:
    slow_link = Resources(memory_bytes=10**11, link_bps=10.0)
    little_memory = replace(slow_link, memory_bytes=10**8)

    (warning,) = check_fit(CHARTER, PlannedPeer(resources=slow_link, is_returning=True))

    assert "link speed" in warning
    assert "has taken part before" in warning
    with pytest.raises(DeviceError, match="memory"):
        check_fit(CHARTER, PlannedPeer(resources=little_memory, is_returning=True))


def test_estimate_lists_what_taking_part_costs() -> None:
    estimate = describe_costs(Findings(peer_id=THIS_PEER, peers=3, round=8, tokens_per_s=1e4, up_bps=20e6))

    for phrase in ("3 peers train it, at round 8", "of disk in /state", "24 hours", "20 Mbit/s up"):
        assert phrase in estimate


@pytest.mark.parametrize(
    ("reachability", "trains", "sent_vectors", "received_vectors"),
    [
        # A peer behind NAT only sends its update and receives the mean.
        ("behind NAT", True, 1, 1),
        # A reachable peer shares the averaging with the server: it owns half of the chunks of ten trainers' updates.
        ("direct", True, 5.5, 5),
        ("direct", False, 5, 5),
    ],
)
def test_traffic_estimate_depends_on_role_peers_and_round_length(
    reachability: str, trains: bool, sent_vectors: float, received_vectors: float
) -> None:
    vector_bytes = 10**7
    rounds_per_day = 240
    charter = change_charter(
        CHARTER,
        model={"parameters": vector_bytes // 4},
        reduce={"codec": "float32"},
        training={"round_seconds": 86_400 / rounds_per_day},
    )
    # The run has nine trainers behind NAT, and one server that can be dialled.
    reachable = events.Reachable(how=reachability, host="192.0.2.1", relays=(), asked=1, port=24_000)
    findings = Findings(peer_id=THIS_PEER, peers=9, auxiliary=1, dialable=1, reachable=reachable)
    device = Device(kind="cpu", name="", memory_bytes=10**10, precisions=("fp32",))
    planned = PlannedPeer(resources=Resources(memory_bytes=10**11), setup=TrainerSetup(has_trainer=trains))

    estimate = " ".join(estimate_lines(PeerOptions(no_trainer=not trains), charter, findings, device, planned))

    sent_bytes = sent_vectors * vector_bytes
    received_bytes = received_vectors * vector_bytes
    assert f"sends {format_size(sent_bytes)} and receives {format_size(received_bytes)} a round" in estimate
    # Votes, records and the DHT add less than a tenth to a day's vectors.
    daily_vector_gb = (sent_bytes + received_bytes) * rounds_per_day / 1e9
    estimated_gb = float(estimate.partition("its traffic is ")[2].partition(" GB")[0])
    assert daily_vector_gb < estimated_gb < 1.1 * daily_vector_gb
    is_behind_nat = reachability == "behind NAT"
    assert ("may own chunks" in estimate) == (not is_behind_nat)
    assert ("owns no chunks" in estimate) == is_behind_nat
    assert ("open TCP port 24000" in estimate) == is_behind_nat


def test_only_one_peer_can_use_a_state_folder(tmp_path: Path) -> None:
    with state_folders.lock(tmp_path):
        assert state_folders.is_in_use(tmp_path)
        with pytest.raises(StateError, match="takes part in this run already"):
            state_folders.lock(tmp_path)

    assert not state_folders.is_in_use(tmp_path)


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        pytest.param([INVITE[:-4]], "cut or has a wrong letter", id="truncated invite"),
        pytest.param([INVITE.replace(INVITE[20], "0", 1)], "wrong letter: '0'", id="misspelt invite"),
        pytest.param([INVITE, "--hours", "night"], "--hours", id="hours"),
        pytest.param([INVITE, "--jurisdiction", "Germny"], "did you mean DE (Germany)?", id="misspelt country"),
        pytest.param([INVITE, "--run-id", "cd" * 32], "is not the run of the invite", id="another run"),
        pytest.param(["--join", INVITE[:-4]], "cut or has a wrong letter", id="truncated invite as an address"),
        pytest.param([INVITE, "--sink", "wandb:x"], "give --data as well", id="sink without a policy"),
        pytest.param([INVITE, "--listen", "nonsense"], "nonsense", id="listening address"),
    ],
)
@pytest.mark.parametrize("command", ["join", "peer"])
def test_usage_errors_are_reported_before_any_file_is_made(
    command: str, options: list[str], cause: str, tmp_path: Path
) -> None:
    assert cause in expect_usage_error(command, *options, "--state", tmp_path / "state")
    assert not (tmp_path / "state").exists()


def test_text_without_a_policy_is_refused_with_a_suggested_one(tmp_path: Path) -> None:
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine/a.txt").write_text("Guten Tag")

    refusal = tapestry("join", INVITE, "--data", tmp_path / "mine", "--state", tmp_path / "state", code=1)

    assert 'files = ["**/*.txt"]' in refusal
    assert "save the text above" in refusal


def test_ended_run_cannot_be_joined() -> None:
    expired = change_charter(CHARTER, run={"expires": CHARTER.run.created + 1})

    with pytest.raises(CharterError, match="ended on 20"):
        check_not_ended(Run(expired))
