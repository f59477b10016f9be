"""`tapestry service` and `status` with stand-ins for the service managers. `make lab NAME=service` has real systemd."""

import json
import os
import platform
import plistlib
import shlex
import shutil
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NoReturn

import pytest
from typer.testing import CliRunner

from peers.cli import peer, service
from peers.cli.app import app
from peers.running import pausing, state_folders
from peers.running.options import PeerOptions
from peers.running.schedule import Schedule
from peers.running.service_managers import START_AGAIN, Launchd, Systemd
from peers.running.totals import Totals
from swarm import events
from swarm.errors import NetworkError
from swarm.identity.key import Identity
from swarm.net.invite import Invite, encode
from tests.mock_bus import MockBus

ADDRESS = f"/ip4/127.0.0.1/tcp/9/p2p/{Identity.generate().peer_id}"
INVITE, OTHER = (encode(Invite(digit * 64, (ADDRESS,))) for digit in "ab")
ANALYZE = shutil.which("systemd-analyze")
folder: Callable[[], Path] = partial(state_folders.state_folder_for, "a" * 64)


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HOME", "PATH"):
        monkeypatch.setenv(name, str(tmp_path))
    for name in ("STATE", "CONFIG", "CACHE"):
        monkeypatch.delenv(f"XDG_{name}_HOME", raising=False)
    monkeypatch.chdir(tmp_path)
    for name in ("systemctl", "loginctl", "launchctl"):
        Path(name).write_text('#!/bin/sh\necho "$@" >> calls\ncase "$*" in print*peer) exit 113; esac\n')
        Path(name).chmod(0o755)
    monkeypatch.setattr("peers.running.run.ask_to_take_part", lambda given, _: state_folders.lock(given.folder).close())


def typed(*words: str, code: int = 0, answer: str = "") -> str:
    result = CliRunner().invoke(app, words, input=answer)
    assert result.exit_code == code, (result.output, result.exception)
    return result.stderr if code else result.stdout


def refuse(*_: object, **__: object) -> NoReturn:
    raise NetworkError("nobody answers")


def test_launchd_agent_starts_the_peer_with_the_typed_options(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "local_service_manager", Launchd)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    monkeypatch.setenv("HF_TOKEN", "secret")
    typed("service", "install", f"{INVITE[:70]}\n{INVITE[70:]}", *shlex.split("--hours 22-7 --anyway --state '<a> b'"))
    agent = plistlib.loads(Launchd().file.read_bytes())
    state = Path("<a> b").absolute()
    started = []
    assert agent["EnvironmentVariables"]["CUDA_VISIBLE_DEVICES"] == "1"
    assert "secret" not in str(agent)
    monkeypatch.setattr(peer, "take_part", lambda options, *_, **__: started.append(options) or Totals(state))
    typed(*agent["ProgramArguments"][4:], code=START_AGAIN)
    assert started == [PeerOptions(join=[INVITE], hours="22-7", anyway=True, state=state, yes=True)]
    assert f"kept: {state}" in typed("service", "remove", "--delete"), "the user has chosen that folder"
    assert not Launchd().file.exists()
    assert f"bootout gui/{os.getuid()}/tapestry.peer" in Path("calls").read_text()


def test_the_service_inherits_the_settings_but_no_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "local_service_manager", Launchd)
    settings = {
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

    text = typed("service", "install", INVITE)

    agent = plistlib.loads(Launchd().file.read_bytes())
    assert agent["EnvironmentVariables"].items() >= settings.items()
    assert agent["EnvironmentVariables"]["HF_HOME"] == str(Path("models").absolute())
    assert "s3cret" not in str(agent) + text
    assert "does not get HF_TOKEN" in text
    assert "AWS" not in text
    assert Launchd().file.stat().st_mode & 0o777 == 0o600, "a proxy's address may hold a password"
    assert agent["ProcessType"] == "Interactive"


def test_install_says_when_a_desktop_will_fall_asleep(short_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "release", lambda: "6.1.0-amd64")
    with MockBus(short_folder) as mock:
        monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", mock.environment["DBUS_SYSTEM_BUS_ADDRESS"])
        assert "sleep" not in typed("service", "install", INVITE, "--hours", "22-7"), "this is a server"
        mock.show_desktop()
        text = " ".join(typed("service", "install", INVITE, "--hours", "22-7").split())
    assert "does not wake up for --hours" in text
    assert "lock the screen instead of logging out" in text


def test_systemd_unit_escapes_special_characters_in_paths() -> None:
    typed("service", "install", INVITE, "--state", odd := 'ä 5%h $HOME "x"\\')
    assert Systemd().state() == Path(odd).absolute()
    assert r'ä 5%%h $$HOME \"x\"\\"' in Systemd().file.read_text()
    if ANALYZE:
        done = subprocess.run([ANALYZE, "verify", Systemd().file], capture_output=True, text=True, check=False)
        assert (done.returncode, done.stderr) == (0, "")
    assert "control characters" in typed("service", "install", INVITE, "--state", "a\nb", code=2)


def test_a_refused_install_leaves_the_service_as_it_was(monkeypatch: pytest.MonkeyPatch) -> None:
    typed("service", "install", INVITE)
    unit = Systemd().file.read_text()
    assert "`tapestry service remove` first" in typed("service", "install", OTHER, code=1)
    monkeypatch.setattr("peers.running.run.ask_to_take_part", refuse)
    typed("service", "install", INVITE, "--hours", "1-2", code=1)
    assert [line.split()[1] for line in Path("calls").read_text().splitlines()[-2:]] == ["stop", "enable"]
    assert Systemd().file.read_text() == unit


@pytest.mark.parametrize("kernel", ["6.1.0-amd64", "6.6.87.2-microsoft-standard-WSL2"])
def test_each_missing_part_has_a_remedy(kernel: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "release", lambda: kernel)
    Path("loginctl").unlink()
    text = typed("service", "install", INVITE)
    assert "sudo loginctl enable-linger" in text
    assert ("instanceIdleTimeout=-1" in text) == ("WSL" in kernel)
    Path("systemctl").unlink()
    text = typed("service", "install", INVITE, code=1)
    assert "nohup tapestry join" in text
    assert ("wsl.conf" in text) == ("WSL" in kernel)


@pytest.mark.parametrize(("is_terminal", "answer", "stays"), [(True, "y", False), (True, "", True), (False, "y", True)])
def test_remove_offers_to_delete(is_terminal: bool, answer: str, stays: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.cli.corpus.source.has_terminal", lambda: is_terminal)
    typed("service", "install", INVITE)
    (cache := Path(".cache/tapestry")).mkdir(parents=True)
    typed("service", "remove", answer=answer + "\n")
    assert folder().exists() == cache.exists() == stays
    assert "no service" in typed("service", "remove", code=1)


def test_refused_peer_backs_off_and_a_finished_one_stays_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    typed("service", "install", INVITE)
    waits: list[float] = []
    monkeypatch.setattr(service, "pause_s", waits.append)
    monkeypatch.setattr(service.signal, "signal", lambda *_: None)
    monkeypatch.setattr(peer, "take_part", refuse)
    for _ in range(9):
        typed("service", "run", INVITE, code=1)
    assert waits == [0, 10, 30, 70, 150, 310, 630, 1270, 1270]
    assert "(service): tries again within 1280 s: nobody answers" in typed("status")
    totals = Totals(folder())
    totals.fields["rounds_committed"] = 5
    monkeypatch.setattr(peer, "take_part", lambda *_, **__: totals)
    typed("service", "run", INVITE, "--max-rounds", "5")
    assert "last round is over" in typed("status")


def test_status_works_for_a_peer_that_is_not_a_service() -> None:
    assert json.loads(typed("status", "--json")) == {"peers": []}
    with state_folders.lock(state := folder()):
        (state / "given.json").write_text('{"rounds": 3, "tokens": 4000, "bytes": 5000000}')
        line = events.encode_line(0, events.Note(text="waits for \x1b[2J[b]text", holds_up="files"))
        (state / "events.jsonl").write_bytes(b"\xff\n" + line + line[:30])
        assert "waits for ?[2J[b]text\n  given so far: 3 rounds counted, 4,000 tokens, 5.0 MB sent" in typed("status")
        pausing.pause(state)
        schedule = Schedule(state, None, lambda _: schedule.stop(), "tapestry resume")
        schedule.run(None, refuse)
        assert "paused: this machine is free" in typed("status")
    assert json.loads(typed("status", "--json"))["peers"][0]["doing"] == "not running"
    assert "no peer's state folder" in typed("status", "--state", ".", code=2)
