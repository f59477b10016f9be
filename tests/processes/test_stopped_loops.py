"""However a user's own loop is stopped, its real node saves its state, or else the loop learns why not."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest
import torch
from safetensors.torch import save_model

import swarm
from swarm import events
from swarm.charter import files, signing
from swarm.net.invite import Invite, encode
from swarm.node.lifecycle import spawn
from tests.long import LAB
from tests.processes import stopped_loop
from tests.processes.commands import run_json, wait_for_address
from tests.processes.conftest import LOOPBACK
from tests.processes.forking import forked_interpreter
from tests.processes.starting import start_bootstrap, start_script


@pytest.fixture(scope="module")
def invite(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The invite of an open run, in which only the server votes."""
    folder = tmp_path_factory.mktemp("stopped")
    weights = folder / "net.safetensors"
    save_model(stopped_loop.make_model(), str(weights))
    run_json("found", folder / "run", "--name", "net", "--public", "--adopt", weights, "--round-seconds", 0.5)
    charter = folder / "run/charter.toml"
    with ExitStack() as cleanup:
        address = wait_for_address(start_bootstrap(cleanup, folder / "server", charter))
        yield encode(Invite(signing.run_id(files.read(charter).charter), (address,)))


def has_stopped_cleanly(state: Path) -> bool:
    lines = (state / "events.jsonl").read_bytes().splitlines()
    return any(isinstance(events.decode_line(line).event, events.NodeStopped) for line in lines)


@pytest.mark.parametrize(
    ("how", "exit_code", "last_words"),
    [
        ("script alone", 0, "the script goes on"),
        ("raise", 1, "ZeroDivisionError"),
        pytest.param("own handler", 0, "", marks=LAB),
    ],
)
def test_the_node_of_a_loop_with_a_worker_saves(
    invite: str, cleanup: ExitStack, tmp_path: Path, how: str, exit_code: int, last_words: str
) -> None:
    loop = start_script(cleanup, forked_interpreter(), stopped_loop.__file__, invite, tmp_path, how)

    assert loop.end() == exit_code, loop.stderr
    assert last_words in loop.output
    assert has_stopped_cleanly(tmp_path)


@LAB
def test_the_node_saves_if_all_processes_get_sigterm(invite: str, cleanup: ExitStack, tmp_path: Path) -> None:
    loop = start_script(cleanup, forked_interpreter(), stopped_loop.__file__, invite, tmp_path, "all processes")

    loop.end()

    assert has_stopped_cleanly(tmp_path), loop.stderr


def node_process_of(run: swarm.Swarm) -> psutil.Process:
    return psutil.Process(run._node.pid)


def test_a_loop_is_told_of_a_repeated_join_and_of_a_file_that_its_node_cannot_write(
    invite: str, tmp_path: Path
) -> None:
    model = stopped_loop.make_model()

    with swarm.join(invite, state=tmp_path, listen=[LOOPBACK]) as run:
        with pytest.raises(swarm.NetworkError, match=r"call run\.close\(\) before you join again"):
            swarm.join(invite, state=tmp_path, listen=[LOOPBACK])

        optimizer = run.wrap(model, torch.optim.SGD(model.parameters()))
        node_process_of(run).rlimit(psutil.RLIMIT_FSIZE, (0, 0))  # Like a full disk, this fails every write.
        with pytest.raises(swarm.NetworkError, match=r"node process has ended: .*File too large"):
            while not optimizer.is_finished:
                optimizer.step()
                optimizer.idle(0.05)


def test_a_script_is_warned_if_its_node_has_to_be_killed(
    invite: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(spawn, "STOP_LIMIT_S", 0.0)

    with swarm.join(invite, state=tmp_path, listen=[LOOPBACK]) as run:
        node_process_of(run).suspend()

    assert "did not stop in time and was killed" in caplog.text


@LAB
def test_a_loop_is_told_that_its_node_was_killed_and_may_join_again(invite: str, tmp_path: Path) -> None:
    model = stopped_loop.make_model()

    with swarm.join(invite, state=tmp_path, listen=[LOOPBACK]) as run:
        node_process_of(run).kill()
        with pytest.raises(swarm.NetworkError, match="killed from outside, perhaps because memory ran out"):
            run.wrap(model, torch.optim.SGD(model.parameters()))

        with swarm.join(invite, state=tmp_path, listen=[LOOPBACK]) as second:
            assert second.wrap(model, torch.optim.SGD(model.parameters())).round > 0


@LAB
def test_a_repeated_start_advises_closing_the_first_run(tmp_path: Path) -> None:
    model = stopped_loop.make_model()

    with (
        swarm.start(model, state=tmp_path / "run", listen=LOOPBACK),
        pytest.raises(swarm.StateError, match=r"call run\.close\(\) before you start it again"),
    ):
        swarm.start(model, state=tmp_path / "run", listen=LOOPBACK)
