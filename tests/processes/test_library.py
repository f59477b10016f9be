"""Tests users' own training loops, which call `swarm.join`, as real processes. Most are the scripts in examples/."""

import re
import runpy
import shutil
import signal
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import pytest
from safetensors.torch import load_file

import swarm
from swarm import events
from swarm.charter import files, passport, signing
from swarm.net.invite import Invite, decode, encode
from tests.long import LAB
from tests.pages import START_PAGES
from tests.processes.charters import new_key
from tests.processes.commands import (
    ENVIRONMENT,
    LIMIT_S,
    TORCHRUN_TWO_RANKS,
    RunningCommand,
    arguments_of,
    run_in_process,
    run_json,
    wait_for,
    wait_for_address,
)
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import write_labelled_text
from tests.processes.examples import FSDP_EXAMPLE, PLAIN_PYTORCH_EXAMPLE, VISION_EXAMPLE
from tests.processes.forking import forked_interpreter, write_forked_interpreter
from tests.processes.page_reader import PageReader
from tests.processes.slow_steps import SlowSteps
from tests.processes.starting import start_bootstrap, start_script

ROUND_STEPS = 3


class ExampleRun:
    """A run named "regression" for the model of examples/plain_pytorch.py, with its server running."""

    def __init__(
        self, folder: Path, cleanup: ExitStack, *options: object, peers: Sequence[str] = ("ada", "bo")
    ) -> None:
        """Write a charter with these genesis peers and further `options` of `tapestry charter new`."""
        self.folder = folder
        self._cleanup = cleanup
        self.untrained = folder / "untrained.safetensors"
        with patch("sys.argv", [PLAIN_PYTORCH_EXAMPLE, "--save-model", str(self.untrained)]):
            runpy.run_path(PLAIN_PYTORCH_EXAMPLE, run_name="__main__")

        self.charter = folder / "run.toml"
        arguments: list[object] = ["--adopt", self.untrained, "--name", "regression", "--region", "eu=DE"]
        arguments += [
            "--min-contributors",
            1,
            "--inner-steps",
            ROUND_STEPS,
            "--founder",
            new_key(folder / "founder.key"),
        ]
        for name in peers:
            arguments += ["--genesis", new_key(folder / f"{name}.key")]
        run_json("charter", "new", self.charter, *arguments, *options)
        run_json("charter", "sign", self.charter, "--identity", folder / "founder.key")
        self.address = wait_for_address(start_bootstrap(cleanup, folder / "bootstrap", self.charter))

    def start_example(self, name: str, script: str, *options: object) -> RunningCommand:
        """Start an example script as the peer `name`. The two ranks of the FSDP example are one peer."""
        launcher = TORCHRUN_TWO_RANKS if script == FSDP_EXAMPLE else forked_interpreter()
        arguments: list[object] = ["--bootstrap", self.address, "--listen", LOOPBACK, "--state", self.folder / name]
        arguments += ["--identity", self.folder / f"{name}.key", "--out", self.folder / f"{name}.safetensors"]
        with patch.dict(ENVIRONMENT, PYTHON_EXEC=str(write_forked_interpreter(self.folder))):
            return start_script(self._cleanup, launcher, script, *arguments, *options)

    def final_weights(self, name: str) -> dict:
        """Return the weights that a peer's script has saved at its end."""
        return load_file(self.folder / f"{name}.safetensors")


@pytest.mark.parametrize(
    ("loop_of_ada", "charter_options"),
    [
        pytest.param(FSDP_EXAMPLE, ("--mode", "diloco"), id="fsdp"),
        pytest.param(
            PLAIN_PYTORCH_EXAMPLE, ("--mode", "gradient", "--outer", "adamw", "--outer-lr", 0.01), id="gradient"
        ),
    ],
)
def test_two_loops_end_with_the_same_shared_base(
    cleanup: ExitStack, tmp_path: Path, loop_of_ada: str, charter_options: Sequence[object]
) -> None:
    rounds = 4
    run = ExampleRun(tmp_path, cleanup, "--open", *charter_options)

    ada = run.start_example("ada", loop_of_ada, "--rounds", rounds, "--charter", run.charter)
    bo = run.start_example("bo", PLAIN_PYTORCH_EXAMPLE, "--rounds", rounds, "--seed", 1)  # it fetches the charter

    for loop in (ada, bo):
        assert loop.end() == 0, loop.stderr
        assert f"Shared Base of round {rounds}" in loop.stdout
    untrained = load_file(run.untrained)
    weights_of_ada = run.final_weights("ada")
    weights_of_bo = run.final_weights("bo")
    assert weights_of_ada.keys() == weights_of_bo.keys() == untrained.keys()
    for name in untrained:
        assert weights_of_ada[name].equal(weights_of_bo[name]), name
        assert not weights_of_ada[name].equal(untrained[name]), name


def wait_for_low_loss(loop: RunningCommand) -> None:
    """Wait until a loop has printed more than three further losses, of which the latest is low."""
    earlier_characters = len(loop.stdout)

    def has_learnt() -> bool:
        losses = re.findall(r"loss (\S+)", loop.stdout[earlier_characters:])
        return len(losses) > 3 and float(losses[-1]) < 0.05

    wait_for("a low loss", has_learnt)


def copy_examples_for_a_test() -> None:
    """Replace the reader's link to examples/ by a copy that stays on the loopback, and has quick and endless rounds."""
    source = Path("examples/together.py").read_text("utf-8")
    replacements = {
        "ROUNDS = 20": "ROUNDS = None",
        "swarm.start(model,": f"swarm.start(model, listen={LOOPBACK!r}, round_seconds=0.5,",
        "swarm.join(invite,": f"swarm.join(invite, listen=[{LOOPBACK!r}],",
        "model = make_model()": "model = make_model()\nif not sys.argv[1:]: save_model(model, 'untrained.safetensors')",
    }
    for old, new in replacements.items():
        assert old in source
        source = source.replace(old, new)

    Path("examples").unlink()
    Path("examples").mkdir()
    shutil.copy(VISION_EXAMPLE, "examples")
    Path("examples/together.py").write_text(source, "utf-8")


def wait_for_invite(host: RunningCommand) -> str:
    wait_for("the invite", lambda: "\n" in host.stdout or not host.is_running)
    assert host.is_running, host.stderr
    return host.stdout.splitlines()[0].split()[-1]


def has_averaged_two_updates(state: Path) -> bool:
    *lines, _ = (state / "events.jsonl").read_bytes().split(b"\n")
    logged = [events.decode_line(line).event for line in lines]
    return any(isinstance(event, events.RoundCommitted) and len(event.trained) == 2 for event in logged)


def test_friends_train_a_vision_net_whose_run_is_steered(
    cleanup: ExitStack, slow_steps: SlowSteps, tmp_path: Path
) -> None:
    """Runs the commands of docs/start/own-loop.md, with restarts, a rollback and a new learning rate in between.

    The page starts examples/together.py as the host, whose run is in together-run, and then as a guest. It exports the
    model to model/, and finishes the run. The loops save their weights as host.safetensors and guest.safetensors.
    """
    with PageReader(START_PAGES / "own-loop.md", tmp_path) as reader:
        copy_examples_for_a_test()
        host = reader.start("python examples/together.py")
        invite = wait_for_invite(host)
        reader.values["INVITE"] = invite
        untrained = load_file(Path("untrained.safetensors").rename("initial.safetensors"))

        # The host leaves with Ctrl+C, and resumes the same run.
        wait_for("round 2", lambda: "round 2: " in host.stdout)
        assert host.end(signal.SIGINT) == 0, host.stderr
        host = reader.restart(host)
        assert wait_for_invite(host) == invite
        wait_for("a further round", lambda: ": loss " in host.stdout)
        assert "round 1: " not in host.stdout

        # Without the secret, the run's id and address yield no weights.
        stranger = run_in_process("export", encode(decode(invite)), "--out", "stolen")
        assert stranger.returncode != 0
        assert "--identity" in stranger.stderr

        # A guest trains, leaves with Ctrl+C, and comes back with another script for the same model.
        guest = reader.start("python examples/together.py INVITE")
        wait_for("a round of both loops", lambda: has_averaged_two_updates(Path("together-run/peer")))
        assert guest.end(signal.SIGINT) == 0, guest.stderr
        assert "left the run; saved: the Shared Base" in guest.stderr
        assert "Shared Base of round" in guest.stdout
        options = ("--listen", LOOPBACK, "--out", "guest.safetensors")
        guest = start_script(cleanup, forked_interpreter(), VISION_EXAMPLE, invite, *options)

        # The founder rolls the run back to its beginning.
        as_founder = (invite, "--identity", "together-run-founder.key")
        assert run_json("run", "rollback", *as_founder, "--round", 0)["lost_rounds"] > 0
        wait_for("the rollback", lambda: "back to round 0" in host.stderr)

        # The founder lowers the rate. At the first rate, BatchNorm's statistics lag so far behind the weights that
        # the final accuracy would be a matter of luck.
        run_json("run", "set", *as_founder, "--inner-lr", 0.002)
        wait_for("the new rate", lambda: all("at rate 0.002\n" in loop.stdout for loop in (host, guest)))
        with slow_steps.full_speed():
            wait_for_low_loss(host)
            reader.run("tapestry run finish")
            for process in (host, guest):
                assert process.end() == 0, process.stderr

    # Both loops end with the server's final model, in which every floating-point tensor has changed.
    run_json("export", tmp_path / "together-run/server", "--out", tmp_path / "final")
    final = load_file(tmp_path / "final/model.safetensors")
    weights_of_host = load_file(tmp_path / "host.safetensors")
    weights_of_guest = load_file(tmp_path / "guest.safetensors")
    for name in untrained:
        if untrained[name].is_floating_point():
            assert final[name].equal(weights_of_host[name]), name
            assert final[name].equal(weights_of_guest[name]), name
            assert not final[name].equal(untrained[name]), name

    # The export from the middle of the run fits the example's model. Loading would raise an error otherwise.
    example = runpy.run_path(VISION_EXAMPLE)
    model = example["make_model"]()
    model.load_state_dict(load_file(tmp_path / "model/model.safetensors"))

    model.load_state_dict(final)
    assert example["accuracy"](model) > 0.95

    # The run has also shared BatchNorm's running statistics. They lag behind the weights, so they need not be exact,
    # but they are much nearer to the variance on fresh images than the untrained ones are.
    images, _ = example["draw"](1000)
    true_variance = model[0](images).var(dim=(0, 2, 3))
    shared_error = (final["1.running_var"] - true_variance).norm()
    untrained_error = (untrained["1.running_var"] - true_variance).norm()
    assert shared_error < untrained_error / 2


@LAB
def test_ctrl_c_saves_a_model_and_the_next_start_resumes(cleanup: ExitStack, tmp_path: Path) -> None:
    run = ExampleRun(tmp_path, cleanup, "--open", peers=("ada",))
    endless = run.start_example("ada", PLAIN_PYTORCH_EXAMPLE, "--charter", run.charter, "--rounds", 1_000_000)
    wait_for("round 2", lambda: "round 2: loss " in endless.stdout or not endless.is_running)

    assert endless.end(signal.SIGINT) == 0, endless.stderr

    (printed_round,) = re.findall(r"^Shared Base of round (\d+)", endless.stdout, re.MULTILINE)
    saved_round = int(printed_round)
    assert saved_round >= 2
    assert f"left the run; saved: the Shared Base of round {saved_round}" in endless.stderr
    assert "Traceback" not in endless.stderr
    assert run.final_weights("ada").keys() == load_file(run.untrained).keys()

    next_round = saved_round + 1
    resumed = run.start_example("ada", PLAIN_PYTORCH_EXAMPLE, "--charter", run.charter, "--rounds", next_round)
    assert resumed.end() == 0, resumed.stderr
    assert f"resuming with round {next_round}" in resumed.stdout
    assert f"Shared Base of round {next_round} in" in resumed.stdout


def try_to_admit(arguments: list[str]) -> bool:
    """Run `tapestry admit`, and return whether it succeeded. It may fail only because the peer is not waiting yet."""
    result = run_in_process(*arguments)
    assert result.returncode == 0 or "waits for this run" in result.stderr, result.stderr
    return result.returncode == 0


def test_members_run_requires_a_data_label_and_then_admission(
    cleanup: ExitStack, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    member_key = tmp_path / "member.key"
    run = ExampleRun(tmp_path, cleanup, "--member", f"ada={new_key(member_key)}")
    state = tmp_path / "state"

    with pytest.raises(swarm.UnlabelledDataError, match=r"regression is a members' run.*policy=FILE"):
        swarm.join(bootstrap=[run.address], state=state, listen=[LOOPBACK])

    # With a policy, `swarm.join` logs the command with which a member can admit it, and blocks until then.
    invite = encode(Invite(signing.run_id(files.read(run.charter).charter), (run.address,)))
    policy = write_labelled_text(tmp_path / "data", "ada") / "policy.toml"
    pool = ThreadPoolExecutor()  # without `with`, so that a failing test does not wait for the thread
    joining = pool.submit(swarm.join, invite, state=state, policy=policy, listen=[LOOPBACK])
    pool.shutdown(wait=False)
    wait_for("the command for a member", lambda: "tapestry admit" in caplog.text)
    (admit_command,) = re.findall(r"tapestry admit .*", caplog.text)

    # The command is logged a moment before the peer asks for its passport, so it may take several tries.
    wait_for("the admission", lambda: try_to_admit(arguments_of(admit_command, KEY=member_key, COUNTRY="DE")))
    with joining.result(LIMIT_S) as joined:
        assert passport.read(joined.state / "passport").payload.jurisdiction == "DE"
