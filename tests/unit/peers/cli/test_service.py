"""`tapestry service` installs a peer that trains in the background, and `tapestry status` reports on it.

The service is a unit of systemd on Linux, and an agent of launchd on macOS. Here their programs are stand-ins that only
log their calls. `make lab NAME=service` tests with the real systemd.
"""

import os
import platform
import plistlib
import shutil
import subprocess
from pathlib import Path
from typing import Any, NoReturn
from unittest.mock import Mock

import pytest

from peers.cli import peer, service
from peers.running import pausing, state_folders
from peers.running.credit import own_credit
from peers.running.options import PeerOptions
from peers.running.schedule import Schedule
from peers.running.service_managers import START_AGAIN, Launchd, Systemd
from peers.running.totals import Totals
from swarm import events
from swarm.errors import NetworkError
from swarm.identity.key import Identity
from swarm.net.invite import Invite, encode
from tests.command_line import tapestry
from tests.mock_bus import MockBus
from tests.needs import needs_program
from tests.unit.peers.cli.invoking import USAGE_ERROR, run_command, run_for_json

RUN_ID = "a" * 64
ADDRESS = f"/ip4/127.0.0.1/tcp/9/p2p/{Identity.generate().peer_id}"
INVITE = encode(Invite(RUN_ID, (ADDRESS,)))
OTHER_RUNS_INVITE = encode(Invite("b" * 64, (ADDRESS,)))
SYSTEMD_ANALYZE = shutil.which("systemd-analyze")
LINUX_KERNEL = "6.1.0-amd64"
WSL_KERNEL = "6.6.87.2-microsoft-standard-WSL2"
CALL_LOG = Path("calls")
STAND_IN_MANAGER = f"""#!/bin/sh
echo "$@" >> {CALL_LOG}
# When asked to print the peer's agent, answer as launchctl does for one that is not loaded.
case "$*" in print*peer) exit 113; esac
"""


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in an empty home directory, with only the stand-ins on the PATH, and without contacting any run."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    for name in ("XDG_STATE_HOME", "XDG_CONFIG_HOME", "XDG_CACHE_HOME"):
        monkeypatch.delenv(name, raising=False)
    for program in ("systemctl", "loginctl", "launchctl"):
        Path(program).write_text(STAND_IN_MANAGER)
        Path(program).chmod(0o755)

    def only_create_state_folder(options: PeerOptions, _screen: object) -> None:
        state_folders.lock(options.folder).close()

    monkeypatch.setattr("peers.running.run.ask_to_take_part", only_create_state_folder)


@pytest.fixture
def macos(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "local_service_manager", Launchd)


def default_state_folder() -> Path:
    return state_folders.state_folder_for(RUN_ID)


def read_launchd_agent() -> dict[str, Any]:
    return plistlib.loads(Launchd().file.read_bytes())


def fail_to_connect(*_: object, **__: object) -> NoReturn:
    raise NetworkError("nobody answers")


@pytest.mark.usefixtures("macos")
def test_launchd_agent_starts_the_peer_with_the_typed_options(monkeypatch: pytest.MonkeyPatch) -> None:
    state = Path("<a> b")  # XML must escape this name
    take_part = Mock(return_value=Totals(state.absolute()))
    monkeypatch.setattr(peer, "take_part", take_part)
    invite_in_two_lines = f"{INVITE[:70]}\n{INVITE[70:]}"
    tapestry("service", "install", invite_in_two_lines, "--hours", "22-7", "--anyway", "--state", state)

    # Run the agent's command line, whose first four words start Python on `peers`.
    tapestry(*read_launchd_agent()["ProgramArguments"][4:], code=START_AGAIN)

    take_part.assert_called_once()
    options = take_part.call_args.args[0]
    assert options == PeerOptions(join=[INVITE], hours="22-7", anyway=True, state=state.absolute(), yes=True)


@pytest.mark.usefixtures("macos")
def test_remove_unloads_the_launchd_agent_but_keeps_a_folder_that_the_user_chose() -> None:
    state = Path("<a> b")
    tapestry("service", "install", INVITE, "--state", state)

    output = tapestry("service", "remove", "--delete")

    assert f"kept: {state.absolute()}" in output
    assert not Launchd().file.exists()
    assert f"bootout gui/{os.getuid()}/tapestry.peer" in CALL_LOG.read_text()


@pytest.mark.usefixtures("macos")
def test_the_service_inherits_the_settings_but_no_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = {
        "CUDA_VISIBLE_DEVICES": "1",
        "CUDA_DEVICE_ORDER": "PCI_BUS_ID",
        "NCCL_P2P_DISABLE": "1",
        "PYTORCH_ALLOC_CONF": "expandable_segments:True",
        "ZE_AFFINITY_MASK": "1",
        "HSA_OVERRIDE_GFX_VERSION": "10.3.0",
        "OMP_NUM_THREADS": "3",
        "HF_ENDPOINT": "https://mirror.example",
        "HF_HUB_DISABLE_IMPLICIT_TOKEN": "1",
        "HF_TOKEN_PATH": "/keys/hub",
        "TORCHINDUCTOR_FX_GRAPH_CACHE": "1",
        "REQUESTS_CA_BUNDLE": "/etc/company.pem",
        "LC_ALL": "C",
    }
    secrets = dict.fromkeys(("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN", "NVIDIA_API_KEY", "AWS_SECRET_ACCESS_KEY"), "s3cret")
    Path("models").mkdir()
    for name, value in {**settings, **secrets, "HF_HOME": "models"}.items():
        monkeypatch.setenv(name, value)

    output = tapestry("service", "install", INVITE)

    agent = read_launchd_agent()
    assert agent["EnvironmentVariables"].items() >= settings.items()
    assert agent["EnvironmentVariables"]["HF_HOME"] == str(Path("models").absolute())
    assert "s3cret" not in str(agent)
    assert "s3cret" not in output
    assert "does not get HF_TOKEN" in output
    assert "AWS" not in output
    assert Launchd().file.stat().st_mode & 0o777 == 0o600, "a proxy's address may hold a password"
    assert agent["ProcessType"] == "Interactive"


def test_install_says_when_a_desktop_will_fall_asleep(short_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "release", lambda: LINUX_KERNEL)

    with MockBus(short_folder) as bus:
        monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", bus.environment["DBUS_SYSTEM_BUS_ADDRESS"])
        on_server = tapestry("service", "install", INVITE, "--hours", "22-7")
        bus.show_desktop()
        on_desktop = " ".join(tapestry("service", "install", INVITE, "--hours", "22-7").split())

    assert "sleep" not in on_server
    assert "does not wake up for --hours" in on_desktop
    assert "lock the screen instead of logging out" in on_desktop


ODD_NAME = 'ä 5%h $HOME "x"\\'


def test_systemd_unit_escapes_special_characters_in_paths() -> None:
    tapestry("service", "install", INVITE, "--state", ODD_NAME)

    assert Systemd().state() == Path(ODD_NAME).absolute()
    assert r'ä 5%%h $$HOME \"x\"\\"' in Systemd().file.read_text()


@needs_program("systemd-analyze", package="systemd")
def test_systemd_accepts_the_escaped_unit() -> None:
    tapestry("service", "install", INVITE, "--state", ODD_NAME)

    process = subprocess.run([SYSTEMD_ANALYZE, "verify", Systemd().file], capture_output=True, text=True, check=False)
    assert process.stderr == ""
    assert process.returncode == 0


def test_a_path_with_a_line_end_is_refused() -> None:
    assert "control characters" in tapestry("service", "install", INVITE, "--state", "a\nb", code=USAGE_ERROR)


def test_a_refused_install_leaves_the_service_as_it_was(monkeypatch: pytest.MonkeyPatch) -> None:
    tapestry("service", "install", INVITE)
    unit = Systemd().file.read_text()

    assert "`tapestry service remove` first" in tapestry("service", "install", OTHER_RUNS_INVITE, code=1)
    monkeypatch.setattr("peers.running.run.ask_to_take_part", fail_to_connect)
    tapestry("service", "install", INVITE, "--hours", "1-2", code=1)

    # The service was stopped for the attempt, and then started again.
    last_calls = CALL_LOG.read_text().splitlines()[-2:]
    assert [call.split()[1] for call in last_calls] == ["stop", "enable"]
    assert Systemd().file.read_text() == unit


@pytest.mark.parametrize("kernel", [LINUX_KERNEL, WSL_KERNEL])
def test_each_missing_part_of_systemd_has_a_remedy(kernel: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "release", lambda: kernel)
    is_wsl = kernel == WSL_KERNEL

    Path("loginctl").unlink()
    output = tapestry("service", "install", INVITE)
    assert "sudo loginctl enable-linger" in output
    assert ("instanceIdleTimeout=-1" in output) == is_wsl

    Path("systemctl").unlink()
    refusal = tapestry("service", "install", INVITE, code=1)
    assert "nohup tapestry join" in refusal
    assert ("wsl.conf" in refusal) == is_wsl


@pytest.mark.parametrize(
    ("has_terminal", "answer", "is_kept"),
    [
        pytest.param(True, "y\n", False, id="yes deletes"),
        pytest.param(True, "\n", True, id="the default keeps"),
        pytest.param(False, "y\n", True, id="no question without a terminal"),
    ],
)
def test_remove_offers_to_delete(
    has_terminal: bool, answer: str, is_kept: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peers.cli.corpus.source.has_terminal", lambda: has_terminal)
    tapestry("service", "install", INVITE)
    cache = Path(".cache/tapestry")
    cache.mkdir(parents=True)

    run_command("service", "remove", stdin=answer)

    assert default_state_folder().exists() == is_kept
    assert cache.exists() == is_kept
    assert "no service" in tapestry("service", "remove", code=1)


def test_refused_peer_backs_off_and_a_finished_one_stays_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    tapestry("service", "install", INVITE)
    pauses_s: list[float] = []
    monkeypatch.setattr(service, "pause_s", pauses_s.append)
    monkeypatch.setattr(service.signal, "signal", lambda *_: None)

    # `service run` is what the manager starts, and starts again ten seconds after each failure.
    monkeypatch.setattr(peer, "take_part", fail_to_connect)
    for _ in range(9):
        tapestry("service", "run", INVITE, code=1)
    assert [pause_s + 10 for pause_s in pauses_s] == [10, 20, 40, 80, 160, 320, 640, 1280, 1280]
    assert "(service): tries again within 1280 s: nobody answers" in tapestry("status")

    # After its last round the peer exits with 0, which the manager takes as the end.
    totals = Totals(default_state_folder())
    totals.fields["rounds_committed"] = 5
    monkeypatch.setattr(peer, "take_part", Mock(return_value=totals))
    tapestry("service", "run", INVITE, "--max-rounds", "5", code=0)
    assert "last round is over" in tapestry("status")


def test_status_lists_no_peer_on_a_new_machine() -> None:
    assert run_for_json("status") == {"peers": []}


def test_status_refuses_a_folder_that_is_no_peers() -> None:
    assert "no peer's state folder" in tapestry("status", "--state", ".", code=USAGE_ERROR)


def test_status_prints_the_credit_but_keeps_the_peers_own_tally_in_json(monkeypatch: pytest.MonkeyPatch) -> None:
    credit = own_credit.OwnCredit(
        round=2,
        is_complete=True,
        tokens=900,
        planned_tokens=None,
        peers=1,
        own_rounds=2,
        own_tokens=900,
        rank=1,
        page=None,
    )
    monkeypatch.setattr(own_credit, "read_own_credit", lambda _state: credit)
    state = default_state_folder()

    with state_folders.lock(state):
        (state / "given.json").write_text('{"rounds": 3, "tokens": 4000, "bytes": 5}')

    assert "2 rounds counted, 900 tokens" in tapestry("status")
    assert run_for_json("status")["peers"][0]["given"] == {"rounds": 3, "tokens": 4000, "bytes": 5}


def test_status_works_for_a_peer_that_is_not_a_service() -> None:
    state = default_state_folder()

    with state_folders.lock(state):  # as a running peer holds it
        # The status comes from the last intact event, whose control characters are replaced.
        (state / "given.json").write_text('{"rounds": 3, "tokens": 4000, "bytes": 5000000}')
        event = events.encode_line(0, events.Note(text="waits for \x1b[2J[b]text", holds_up="files"))
        half_written_event = event[:30]
        (state / "events.jsonl").write_bytes(b"\xff\n" + event + half_written_event)
        assert "waits for ?[2J[b]text\n  given so far: 3 rounds counted, 4,000 tokens, 5.0 MB sent" in tapestry(
            "status"
        )

        # Pause the peer, and run its schedule just until that reports the pause.
        pausing.pause(state)
        show_idle = Mock()
        schedule = Schedule(state, hours=None, show_idle=show_idle, resume_command="tapestry resume")
        show_idle.side_effect = lambda _reason: schedule.stop()
        schedule.run(first=None, new_peer=fail_to_connect)
        pausing.pause(state)  # The schedule's end has ended the pause too.
        assert "paused: this machine is free" in tapestry("status")

    assert run_for_json("status")["peers"][0]["doing"] == "not running"
