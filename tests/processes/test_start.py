"""Runs the README's first commands: a benchmark, `tapestry start`, and a second machine that joins by the address."""

import re
import shlex
import signal
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from benchmarks.device import speed
from benchmarks.python_reference import reference_pages
from peers.running.state_folders import state_folder_for
from swarm import events
from swarm.net.invite import decode
from tests.command_line import tapestry
from tests.pages import START_PAGES, runnable_commands
from tests.paths import ROOT
from tests.processes.commands import COMMAND, Peer, RunningCommand, Terminal, run_json, unwrap, wait_for
from tests.processes.conftest import free_port
from tests.processes.forking import forked_interpreter
from tests.processes.page_reader import PageReader
from tests.processes.slow_steps import SlowSteps
from tests.unit.peers.models.architectures import write_tiny_checkpoint

README = ROOT / "README.md"
ADDRESS_ON_PAGE = "10.77.0.2"
SECTION = "Train on two machines"


def wait_for_text(terminal: Terminal, process: RunningCommand, pattern: str) -> str:
    """Return the first match of the pattern on a terminal, as soon as there is one."""
    wait_for(pattern, lambda: bool(re.search(pattern, terminal.text)) or not process.is_running)
    return re.findall(pattern, terminal.text)[0]


def test_tutorial_has_the_commands_of_the_readme() -> None:
    assert runnable_commands(START_PAGES / "friends.md") == runnable_commands(README, [SECTION])


@pytest.mark.timeout(900)
def test_two_commands_leave_the_same_better_model_on_both_machines(
    slow_steps: SlowSteps, cleanup: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = write_tiny_checkpoint("llama", tmp_path / "tiny")
    port = free_port()
    slow_steps.set_delay(0.7)  # so that the plan lasts until the friend has joined
    monkeypatch.setattr(speed, "MEASURED_S", 0.1)
    values = {ADDRESS_ON_PAGE: f"127.0.0.1:{port}"}
    readme = cleanup.enter_context(PageReader(README, tmp_path, values, sections=[SECTION]))
    assert "tokens/s" in readme.run("tapestry bench", "--model", model)

    # The first start measures the machine and founds the run. Ctrl+C stops it as soon as it serves.
    options = ("--adopt", model, "--tokens=500000", f"--listen=/ip4/127.0.0.1/tcp/{port}")
    _, *arguments = shlex.split(readme.advance_to("tapestry start", *options))
    first_terminal = cleanup.enter_context(closing(Terminal()))
    first = RunningCommand(*arguments, command=(*forked_interpreter(), "-m", "peers"), terminal_fd=first_terminal.fd)
    cleanup.callback(lambda: print(first_terminal.text))
    cleanup.callback(first.kill)
    for question, answer in (("be published", "y\n"), ("which licence", "PSF-2.0\n")):
        wait_for_text(first_terminal, first, question)
        first_terminal.type(answer)
    invite = wait_for_text(first_terminal, first, r"tapestry join (\w+)\r")
    first.end(signal.SIGINT)
    assert "the same command" in unwrap(first_terminal.text).lower()

    # The same command resumes without a question, and the same invite.
    terminal = cleanup.enter_context(closing(Terminal()))
    state = state_folder_for(decode(invite).run_id)
    host = Peer(state, *arguments, command=COMMAND, terminal_fd=terminal.fd, subcommand=None)
    cleanup.callback(lambda: print(terminal.text[-6000:]))
    cleanup.callback(host.kill)
    assert wait_for_text(terminal, host, r"tapestry join (\w+)\r") == invite

    # The friend cannot vote until the host trusts it.
    friend = readme.start_peer("tapestry join", "--state", "friend")
    short_id = wait_for_text(terminal, host, r"Peer (\w+) trains too")
    assert friend.id.endswith(short_id)
    assert all(friend.id not in event.voters for event in host.events_of(events.VotersChanged))
    assert wait_for_text(terminal, host, r"fingerprint is ([\w-]+)") in friend.stdout
    terminal.type("+")
    host.wait_for(events.VotersChanged, lambda event: friend.id in event.voters)

    # The run is an ordinary one, which other commands find. It ends on both machines once its plan is spent.
    tapestry("run", "set", "--tokens=450000")
    with slow_steps.full_speed():
        assert host.end() == 0
        assert friend.end() == 0

    assert "The model is in run/model" in unwrap(terminal.text)
    weights = Path("run/model/model.safetensors").read_bytes()
    assert weights == Path("friend/final-model/model.safetensors").read_bytes()
    Path("held-out.txt").write_text(reference_pages()[-1], "utf-8")
    trained = run_json("eval", "run/model", "--text=held-out.txt", "--max-tokens=2048")
    untrained = run_json("eval", model, "--text=held-out.txt", "--max-tokens=2048")
    assert trained["loss"] < untrained["loss"]
