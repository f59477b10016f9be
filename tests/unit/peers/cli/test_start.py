"""`tapestry start` refuses bad input before it publishes anything, and an interrupted preparation loses nothing."""

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from peers.cli.start import hosting, preparation, publishing
from peers.cli.start.founder import Founder
from peers.data.locations import find_location
from peers.hosting.machine import choose_model
from peers.machine.accelerator import Device, cpu
from swarm import events
from swarm.charter import files
from swarm.errors import NetworkError
from swarm.sovereignty.labels import Label
from swarm.sovereignty.policy import read_policy
from tests.command_line import tapestry
from tests.long import LONG
from tests.processes.charters import write_model_config

START = ("start", "text", "--listen=/ip4/127.0.0.1/tcp/0")
AGREED = (*START, "--yes", "--licence=CC0-1.0")
POLICY = """version = 2

[[dataset]]
name = "letters"
files = ["*.txt"]
label = "{label}"
residency = "DE"
licence = "CC0-1.0"
language = "en"
uses = ["shared-base"]
"""


@pytest.fixture(autouse=True)
def text(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder `text` in the current folder, without a policy."""
    monkeypatch.chdir(tmp_path)
    folder = Path("text")
    folder.mkdir()
    (folder / "a.txt").write_text("".join(f"The river has {number} bends.\n\n" for number in range(2000)), "utf-8")
    return folder


@pytest.fixture
def in_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(publishing, "has_terminal", lambda: True)


@pytest.fixture
def taken_port() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as other_program:
        yield other_program.getsockname()[1]


def all_files() -> list[str]:
    return sorted(path.as_posix() for path in Path().rglob("*"))


def refusal(*words: object, code: int = 2, typed: str = "") -> str:
    """Return the last line of a command that fails, and check that it has written nothing."""
    files_before = all_files()
    result = CliRunner().invoke(app, [str(word) for word in words], input=typed)
    assert result.exit_code == code, result.output
    assert all_files() == files_before
    return result.stderr.splitlines()[-1]


def test_empty_folder_is_refused(text: Path) -> None:
    (text / "a.txt").unlink()
    assert "holds neither a policy.toml nor data" in refusal(*AGREED, code=1)


def test_missing_folder_and_single_file_are_refused() -> None:
    assert "does not exist: put the text into a folder" in refusal("start", "other", *AGREED[2:])
    assert "is a file: put the text into a folder" in refusal("start", "text/a.txt", *AGREED[2:])


@pytest.mark.parametrize("label", ["controlled", "sovereign", "private"])
def test_text_that_is_not_open_is_refused_even_with_yes(text: Path, label: str) -> None:
    (text / "policy.toml").write_text(POLICY.format(label=label), "utf-8")
    assert f"letters is labelled {label}" in refusal(*START, "--yes", code=1)
    assert f"labels letters as {label}" in refusal(*AGREED)


def test_script_must_agree_and_name_a_licence(text: Path) -> None:
    assert "give --yes and --licence ID" in refusal(*START, "--yes")
    assert "give --yes if it may be published" in refusal(*START, "--licence=CC0-1.0")
    (text / "policy.toml").write_text(POLICY.format(label="open"), "utf-8")
    assert "give --yes if it may be published" in refusal(*START)


@pytest.mark.usefixtures("in_terminal")
@pytest.mark.parametrize("answer", ["n\n", "\n"])
def test_declining_publishes_and_labels_nothing(answer: str) -> None:
    assert "nothing was published" in refusal(*START, "--licence=CC0-1.0", typed=answer)


@pytest.mark.usefixtures("in_terminal")
def test_licence_is_asked_for_until_one_is_named(text: Path) -> None:
    result = CliRunner().invoke(app, [*START, "--adopt=missing"], input="y\ny\nunknown\ncc-by 4.0\n")

    assert "can read text/. May it be published?" in result.stderr
    (dataset,) = read_policy(text / "policy.toml").datasets
    assert (dataset.label, dataset.licence) == (Label.OPEN, "CC-BY-4.0")
    assert "missing does not exist" in result.stderr


def test_port_in_use_is_refused_before_anything_else(taken_port: int) -> None:
    message = refusal("start", "text", f"--listen=/ip4/127.0.0.1/tcp/{taken_port}", code=1)
    assert "choose another with --listen" in message


def test_mistyped_option_of_the_peer_is_refused_before_the_run_exists() -> None:
    assert "--hours" in refusal(*AGREED, "--hours=9-5pm")


@pytest.mark.usefixtures("in_terminal")
def test_interrupted_question_says_how_to_continue() -> None:
    assert "the same command continues" in refusal(*START, code=1)


def test_folder_of_something_else_is_not_touched() -> None:
    assert "is no run of `tapestry start`: give a new folder with --out" in refusal(*AGREED, "--out=text")


def test_gpu_gets_a_larger_model_than_a_cpu() -> None:
    assert "14m" in choose_model(cpu())
    assert "135M" in choose_model(Device("cuda", "a card", 8 * 10**9, ("bf16",)))


@LONG
def test_interrupted_preparation_is_completed_and_only_the_same_request_resumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = (*AGREED, "--config", write_model_config(tmp_path), "--tflops=0.05")
    host_run = Mock()
    monkeypatch.setattr(hosting, "host_run", host_run)
    for stage in ("pack", "found_alone", "save_locations"):
        with monkeypatch.context() as patch:
            patch.setattr(preparation, stage, Mock(side_effect=KeyboardInterrupt))
            assert "the same command continues" in tapestry(*command, code=1)
        assert not Path("run").exists()
    assert not host_run.called

    # Text that has been taken out meanwhile is not published.
    Path("text/a.txt").rename("a.txt")
    Path("text/b.txt").write_text("".join(f"The road has {number} hills.\n\n" for number in range(500)), "utf-8")
    tapestry(*command)
    charter = files.read(Path("run/charter.toml")).charter
    assert charter.is_public
    assert charter.run.rests_after_plan
    assert find_location(Path("run/charter.toml"), charter.data.corpora[0].digest) == tmp_path / "run/corpus"
    assert json.loads(tapestry("corpus", "show", "run/corpus", "--json"))["tokens"] < 10_000
    assert not list(Path().glob(".run*"))

    tapestry(*START)
    assert host_run.call_count == 2
    assert files.read(Path("run/charter.toml")).charter == charter
    assert "trains on the text of text" in refusal("start", "other", *AGREED[2:])
    assert "began with another model" in refusal(*START, "--adopt=some/model")
    assert "began with other --tokens" in refusal(*START, "--tokens=5M")

    # Nor is text served again once its owner has made it private.
    policy = Path("text/policy.toml")
    policy.write_text(policy.read_text("utf-8").replace('label = "open"', 'label = "controlled"'), "utf-8")
    assert "text is labelled controlled" in refusal(*START, code=1)
    assert host_run.call_count == 2


def test_key_stays_with_the_first_newcomer_when_another_arrives() -> None:
    founder = Founder("INVITE", Path("run-founder.key"), Mock())
    founder._has_keyboard = True
    screen = Mock()
    see = founder.watch(screen)
    for trainers in (("a-friend",), ("a-friend", "stranger")):
        see(Mock(event=Mock(spec=events.RoundCommitted, trained=trainers)))

    first, second = (call.args[0] for call in screen.print.call_args_list)
    assert "Peer a-friend" in first
    assert "press +" in first
    assert "`tapestry run trust stranger`" in second
    assert founder._newcomer == "a-friend"


def test_process_ends_if_ctrl_c_arrives_while_the_founders_thread_starts() -> None:
    program = """
from pathlib import Path
from types import SimpleNamespace
from peers.cli.start.founder import Founder

server = SimpleNamespace(is_run_resting=lambda: False)
Founder("INVITE", Path("run-founder.key"), server).__enter__()
"""
    ended = subprocess.run([sys.executable, "-c", program], stdin=subprocess.DEVNULL, timeout=60, check=False)
    assert ended.returncode == 0


def test_peer_stops_if_its_server_has_ended() -> None:
    server: Any = SimpleNamespace(is_running=False, failure=lambda: NetworkError("the disk is full"))
    see = Founder("INVITE", Path("run-founder.key"), server).watch(Mock())
    with pytest.raises(NetworkError, match="the disk is full"):
        see(Mock(event=events.RestEnded(round=1)))
