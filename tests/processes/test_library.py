"""Library use by real processes: the scripts in examples/, with a charter made by a user's commands."""

import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
from safetensors.torch import load_file

import swarm
from swarm.identity.key import Identity
from tests.processes.conftest import LOOPBACK
from tests.processes.processes import ENVIRONMENT, Running, tapestry, wait_for

EXAMPLE = str(Path(__file__).parents[2] / "examples" / "plain_pytorch.py")
FSDP_EXAMPLE = str(Path(__file__).parents[2] / "examples" / "fsdp.py")
ROUNDS = 4


def _found(place: Path, *more: object, admission: Sequence[object] = ("--open",), genesis: int = 2) -> Path:
    """A run for the example's model."""
    model, charter = place / "untrained.safetensors", place / "run.toml"
    subprocess.run([sys.executable, EXAMPLE, "--save-model", str(model)], check=True, env=ENVIRONMENT)
    for name in ("founder", "peer0", "peer1"):
        Identity.generate().save(place / f"{name}.key")
    words = ["--adopt", model, *admission, "--name", "regression", "--region", "eu=DE", "--min-contributors", 1]
    words += ["--founder", Identity.load(place / "founder.key").peer_id, "--inner-steps", 3, *more]
    for number in range(genesis):
        words += ["--genesis", Identity.load(place / f"peer{number}.key").peer_id]
    assert tapestry("charter", "new", charter, *words).returncode == 0
    assert tapestry("charter", "sign", charter, "--identity", place / "founder.key").returncode == 0
    return charter


@pytest.mark.parametrize("mode", ["diloco", "gradient"])
def test_two_plain_loops_end_with_the_same_shared_base(tmp_path: Path, mode: str) -> None:
    outer = ["--outer", "adamw", "--outer-lr", 0.01] if mode == "gradient" else []
    charter = _found(tmp_path, "--mode", mode, *outer)
    bootstrap = Running("bootstrap", "--charter", charter, "--state", tmp_path / "bootstrap", "--listen", LOOPBACK)
    try:
        wait_for("the bootstrap node", lambda: "\n" in bootstrap.stdout)
        join = bootstrap.stdout.splitlines()[0]
        loops = [
            Running(
                # The second peer fetches its charter.
                *(("--charter", charter) if number == 0 else ()),
                *("--bootstrap", join, "--identity", tmp_path / f"peer{number}.key"),
                *("--state", tmp_path / f"state{number}", "--listen", LOOPBACK, "--rounds", ROUNDS),
                *("--seed", number, "--out", tmp_path / f"out{number}.safetensors"),
                command=(sys.executable, EXAMPLE),
            )
            for number in range(2)
        ]
        for loop in loops:
            assert loop.end() == 0, loop.stderr
            assert f"Shared Base of round {ROUNDS}" in loop.stdout
    finally:
        bootstrap.process.kill()
        bootstrap.end()
    untrained = load_file(tmp_path / "untrained.safetensors")
    first, second = (load_file(tmp_path / f"out{number}.safetensors") for number in range(2))
    assert first.keys() == second.keys() == untrained.keys()
    for name in untrained:
        assert first[name].equal(second[name]), name
        assert not first[name].equal(untrained[name]), name


def test_a_cut_model_under_torchrun_is_one_peer_beside_a_plain_loop(tmp_path: Path) -> None:
    charter = _found(tmp_path)
    bootstrap = Running("bootstrap", "--charter", charter, "--state", tmp_path / "bootstrap", "--listen", LOOPBACK)
    torchrun = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", FSDP_EXAMPLE)
    try:
        wait_for("the bootstrap node", lambda: "\n" in bootstrap.stdout)
        loops = [
            Running(
                *("--charter", charter, "--bootstrap", bootstrap.stdout.splitlines()[0]),
                *("--identity", tmp_path / f"peer{number}.key", "--state", tmp_path / f"state{number}"),
                *("--listen", LOOPBACK, "--rounds", ROUNDS, "--out", tmp_path / f"out{number}.safetensors"),
                command=command,
            )
            for number, command in enumerate(((sys.executable, EXAMPLE), torchrun))
        ]
        for loop in loops:
            assert loop.end() == 0, loop.stderr
            assert f"Shared Base of round {ROUNDS}" in loop.stdout
    finally:
        bootstrap.process.kill()
        bootstrap.end()
    whole, cut = (load_file(tmp_path / f"out{number}.safetensors") for number in range(2))
    assert whole.keys() == cut.keys() and all(whole[name].equal(cut[name]) for name in whole)


@pytest.mark.timeout(900)  # seven programs one after the other, each of which imports torch
def test_ctrl_c_leaves_a_model_and_the_next_start_goes_on(tmp_path: Path) -> None:
    charter = _found(tmp_path, genesis=1)
    state, out = tmp_path / "state", tmp_path / "out.safetensors"
    bootstrap = Running("bootstrap", "--charter", charter, "--state", tmp_path / "bootstrap", "--listen", LOOPBACK)

    def loop(rounds: int) -> Running:
        return Running(
            *("--charter", charter, "--bootstrap", bootstrap.stdout.splitlines()[0]),
            *("--identity", tmp_path / "peer0.key", "--state", state, "--listen", LOOPBACK),
            *("--rounds", rounds, "--out", out),
            command=(sys.executable, EXAMPLE),
        )

    try:
        wait_for("the bootstrap node", lambda: "\n" in bootstrap.stdout)
        first = loop(1_000_000)
        wait_for("a round", lambda: "round 2: loss " in first.stdout or not first.is_running)
        assert first.end(signal.SIGINT) == 0, first.stderr
        (last,) = [line for line in first.stdout.splitlines() if line.startswith("Shared Base of round ")]
        reached = int(last.split()[4])
        assert reached >= 2
        assert f"left the run; saved: the Shared Base of round {reached}" in first.stderr
        assert "Traceback" not in first.stderr
        assert load_file(out).keys() == load_file(tmp_path / "untrained.safetensors").keys()

        second = loop(reached + 1)
        assert second.end() == 0, second.stderr
        assert f"going on with round {reached + 1}" in second.stdout
        assert f"Shared Base of round {reached + 1} in" in second.stdout
    finally:
        bootstrap.process.kill()
        bootstrap.end()


def test_a_members_run_that_is_fetched_refuses_data_without_a_label(tmp_path: Path) -> None:
    charter = _found(tmp_path, admission=("--member", f"ada={Identity.generate().peer_id}"))
    bootstrap = Running("bootstrap", "--charter", charter, "--state", tmp_path / "bootstrap", "--listen", LOOPBACK)
    try:
        wait_for("the bootstrap node", lambda: "\n" in bootstrap.stdout)
        with pytest.raises(swarm.UnlabelledDataError, match=r"regression is a members' run.*policy=FILE"):
            swarm.join(bootstrap=[bootstrap.stdout.splitlines()[0]], state=tmp_path / "state", listen=[LOOPBACK])
    finally:
        bootstrap.process.kill()
        bootstrap.end()
