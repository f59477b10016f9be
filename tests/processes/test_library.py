"""Library use by real processes: the scripts in examples/, with a charter made by a user's commands."""

import re
import runpy
import signal
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import patch

import pytest
from safetensors.torch import load_file

import swarm
from swarm import events
from swarm.charter import files, passport, signing
from swarm.identity.key import Identity
from swarm.net.invite import Invite, encode
from tests.long import LAB
from tests.pages import START_PAGES
from tests.processes.commands import LIMIT_S, RunningCommand, run_in_process, run_json, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import write_labelled_text
from tests.processes.page_reader import PageReader
from tests.processes.vision_example import VISION

EXAMPLE = str(Path(__file__).parents[2] / "examples" / "plain_pytorch.py")
FSDP_EXAMPLE = str(Path(__file__).parents[2] / "examples" / "fsdp.py")
PLAIN = (sys.executable, EXAMPLE)
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", FSDP_EXAMPLE)
ROUNDS = 4


def _found(place: Path, *more: object, admission: Sequence[object] = ("--open",), genesis: int = 2) -> Path:
    """A run for the example's model."""
    model = place / "untrained.safetensors"
    charter = place / "run.toml"
    with patch("sys.argv", [EXAMPLE, "--save-model", str(model)]):
        runpy.run_path(EXAMPLE, run_name="__main__")
    for name in ("founder", "peer0", "peer1"):
        Identity.generate().save(place / f"{name}.key")
    argv = ["--adopt", model, *admission, "--name", "regression", "--region", "eu=DE", "--min-contributors", 1]
    argv += ["--founder", Identity.load(place / "founder.key").peer_id, "--inner-steps", 3, *more]
    for number in range(genesis):
        argv += ["--genesis", Identity.load(place / f"peer{number}.key").peer_id]
    run_json("charter", "new", charter, *argv)
    run_json("charter", "sign", charter, "--identity", place / "founder.key")
    return charter


@pytest.mark.parametrize(("mode", "other"), [("diloco", TORCHRUN), ("gradient", PLAIN)], ids=["fsdp", "gradient"])
def test_two_loops_end_with_the_same_shared_base(tmp_path: Path, mode: str, other: Sequence[str]) -> None:
    """Two FSDP ranks under torchrun are one peer."""
    outer = ["--outer", "adamw", "--outer-lr", 0.01] if mode == "gradient" else []
    charter = _found(tmp_path, "--mode", mode, *outer)
    bootstrap = RunningCommand(
        "bootstrap", "--charter", charter, "--state", tmp_path / "bootstrap", "--listen", LOOPBACK
    )
    try:
        wait_for("the bootstrap node", lambda: "\n" in bootstrap.stdout)
        join = bootstrap.stdout.splitlines()[0]
        loops = [
            RunningCommand(
                # The second peer fetches its charter.
                *(("--charter", charter) if number == 0 else ()),
                *("--bootstrap", join, "--identity", tmp_path / f"peer{number}.key"),
                *("--state", tmp_path / f"state{number}", "--listen", LOOPBACK, "--rounds", ROUNDS),
                *("--out", tmp_path / f"out{number}.safetensors"),
                command=command,
            )
            for number, command in enumerate((other, (*PLAIN, "--seed", "1")))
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


SHORT_LOOP = """
import runpy, sys, torch, swarm
from safetensors.torch import save_file
example, address, place, number = sys.argv[1:]
model = runpy.run_path(example)["make_model"]()
papers = dict(identity=f"{place}/peer{number}.key", state=f"{place}/state{number}", listen=["/ip4/127.0.0.1/tcp/0"])
with swarm.join(bootstrap=address, **papers) as run:
    optimizer = run.wrap(model, [torch.optim.SGD(model[layer].parameters(), lr=0.01) for layer in (0, 2)])
    for _ in range(4 + int(number)):
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
save_file(model.state_dict(), f"{place}/out{number}.safetensors")
print(optimizer.final_round, [event.steps for event in run.events() if type(event).__name__ == "UpdateReady"])
"""


def test_loops_that_end_by_themselves_share_their_last_steps(tmp_path: Path) -> None:
    charter = _found(tmp_path)
    bootstrap = RunningCommand(
        "bootstrap", "--charter", charter, "--state", tmp_path / "bootstrap", "--listen", LOOPBACK
    )
    try:
        wait_for("the bootstrap node", lambda: "\n" in bootstrap.stdout)
        address = bootstrap.stdout.splitlines()[0]
        command = (sys.executable, "-c", SHORT_LOOP)
        loops = [RunningCommand(EXAMPLE, address, tmp_path, number, command=command) for number in range(2)]
        for loop, printed in zip(loops, ("2 [3, 1]", "2 [3, 2]"), strict=True):
            assert loop.end() == 0, loop.stderr
            assert loop.stdout.strip() == printed, loop.stderr
            assert "lacks" not in loop.stderr, loop.stderr
    finally:
        bootstrap.process.kill()
        bootstrap.end()
    first, second = (load_file(tmp_path / f"out{number}.safetensors") for number in range(2))
    assert all(first[name].equal(second[name]) for name in first)


def test_friends_train_a_vision_net_whose_run_is_steered(tmp_path: Path) -> None:
    """The lines of docs/start/own-loop.md, with a rollback and a new rate between them."""
    example = runpy.run_path(VISION)
    folder = tmp_path / "out/loop"
    with PageReader(START_PAGES / "own-loop.md", tmp_path) as reader:
        reader.run("tapestry found", "--round-seconds", 0.5)
        server = reader.bootstrap()
        founder = (reader.values["INVITE"], "--identity", "stripes-founder.key")

        def has_learnt() -> bool:
            losses = re.findall(r"loss (\S+)", ada.stdout[seen:])
            return len(losses) > 3 and float(losses[-1]) < 0.05

        ada, bo = (reader.start("python vision.py INVITE", "--listen", LOOPBACK) for _ in range(2))
        server.wait_for(events.RoundCommitted, lambda event: len(event.trained) == 2)
        assert bo.end(signal.SIGINT) == 0, bo.stderr
        assert "left the run; saved: the Shared Base" in bo.stderr
        assert "Shared Base of round" in bo.stdout
        bo = reader.restart(bo)

        assert run_json("run", "rollback", *founder, "--round", 0)["lost_rounds"] > 0
        wait_for("the rollback", lambda: "back to round 0" in ada.stderr)
        # At 0.01 BatchNorm's statistics trail the weights, and even a lone loop is at times right on half the images.
        run_json("run", "set", *founder, "--inner-lr", 0.002)
        wait_for("the new rate", lambda: all("at rate 0.002\n" in loop.stdout for loop in (ada, bo)))
        seen = len(ada.stdout)
        wait_for("a low loss", has_learnt)
        reader.run("tapestry run finish")
        for each in (ada, bo, server):
            assert each.end() == 0, each.stderr

    final = load_file(server.state / "final-model/model.safetensors")
    model = example["make_model"]()
    first, *held = (load_file(folder / f"{name}.safetensors") for name in ("net", "ada", "bo"))
    for name in (name for name in first if first[name].is_floating_point()):
        assert all(final[name].equal(each[name]) for each in held), name
        assert not final[name].equal(first[name]), name
    model.load_state_dict(load_file(folder / "model/model.safetensors"))
    model.load_state_dict(final)
    assert example["accuracy"](model) > 0.95
    model.load_state_dict(final | {name: each for name, each in first.items() if "running" in name})
    assert example["accuracy"](model) < 0.8


@LAB
def test_ctrl_c_saves_a_model_and_the_next_start_resumes(tmp_path: Path) -> None:
    charter = _found(tmp_path, genesis=1)
    state = tmp_path / "state"
    out = tmp_path / "out.safetensors"
    bootstrap = RunningCommand(
        "bootstrap", "--charter", charter, "--state", tmp_path / "bootstrap", "--listen", LOOPBACK
    )

    def loop(rounds: int) -> RunningCommand:
        return RunningCommand(
            *("--charter", charter, "--bootstrap", bootstrap.stdout.splitlines()[0]),
            *("--identity", tmp_path / "peer0.key", "--state", state, "--listen", LOOPBACK),
            *("--rounds", rounds, "--out", out),
            command=PLAIN,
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


def test_members_run_requires_a_data_label_and_then_admission(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (member := Identity.generate()).save(tmp_path / "ada.key")
    charter = _found(tmp_path, admission=("--member", f"ada={member.peer_id}"))
    bootstrap = RunningCommand(
        "bootstrap", "--charter", charter, "--state", tmp_path / "bootstrap", "--listen", LOOPBACK
    )
    try:
        wait_for("the bootstrap node", lambda: "\n" in bootstrap.stdout)
        with pytest.raises(swarm.UnlabelledDataError, match=r"regression is a members' run.*policy=FILE"):
            swarm.join(bootstrap=[bootstrap.stdout.splitlines()[0]], state=tmp_path / "state", listen=[LOOPBACK])

        invite = encode(Invite(signing.run_id(files.read(charter).charter), (bootstrap.stdout.splitlines()[0],)))
        policy = write_labelled_text(tmp_path / "data", "ada") / "policy.toml"
        pool = ThreadPoolExecutor()  # no `with`: a failure must not wait for the thread
        joining = pool.submit(swarm.join, invite, state=tmp_path / "state", policy=policy, listen=[LOOPBACK])
        pool.shutdown(wait=False)
        wait_for("the line for a member", lambda: "tapestry admit" in caplog.text)
        (line,) = re.findall(r"tapestry (admit .*)", caplog.text)
        argv = [{"KEY": tmp_path / "ada.key", "COUNTRY": "DE"}.get(word, word) for word in line.split()]

        def is_admitted() -> bool:
            """The line is printed a moment before the peer asks for its passport."""
            result = run_in_process(*argv)
            assert result.returncode == 0 or "waits for this run" in result.stderr, result.stderr
            return result.returncode == 0

        wait_for("the admission", is_admitted)
        with joining.result(LIMIT_S) as run:
            assert passport.read(run.state / "passport").payload.jurisdiction == "DE"
    finally:
        bootstrap.process.kill()
        bootstrap.end()
