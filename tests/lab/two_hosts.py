"""`make lab NAME=start`: types the README's `start` and `join` on two hosts, with defaults and a real model.

The committed code is installed as a package, whose libraries are those of the clone's environment. Each host is a
network namespace with a home folder of its own, a link of 20 Mbit/s and a terminal of 80 columns. The friend is behind
NAT. Neither reaches the internet, so the model is put into the first host's cache beforehand. It needs root and
nftables. Exit code 1 if a bar is missed.
"""

import argparse
import hashlib
import json
import re
import shlex
import subprocess
import sys
import sysconfig
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import torch
from huggingface_hub.constants import HF_HUB_CACHE

from benchmarks.harness import fingerprint, print_progress, to_json
from benchmarks.wan.lab import Lab, start_lab
from benchmarks.wan.topology import Host, Topology
from peers.hosting.machine import choose_model
from peers.machine.accelerator import cpu
from peers.models import locate
from swarm import events
from tests.lab.install import readme_line
from tests.paths import ROOT
from tests.processes.commands import ENVIRONMENT, RunningCommand, wait_for
from tests.processes.emulated_terminal import EmulatedTerminal

COLUMNS = 80
MAX_ANSWERS = 3
MAX_LINES = 24
_SCREEN_ROWS = 200
_LINK_BPS = 20_000_000
_RUN_LIMIT_S = 1800.0


def install(folder: Path) -> Path:
    """Install the committed code into a new environment, and return its `tapestry` command."""
    clone = folder / "clone"
    environment = folder / "environment"
    subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", environment], check=True)
    uv = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--no-deps", "--compile-bytecode"]
    subprocess.run([*uv, "--python", environment / "bin/python", clone], check=True)

    # A path in such a file does not activate the editable installation that lies there.
    libraries = Path(torch.__file__).parents[1]
    packages = Path(sysconfig.get_path("purelib", vars={"base": environment}))
    (packages / "libraries.pth").write_text(f"{libraries}\n")
    return environment / "bin/tapestry"


class Machine:
    """A host on which a user has typed one command."""

    def __init__(self, stack: ExitStack, home: Path, namespace: Path, argv: list[str], model_cache: Path) -> None:
        self.home = home
        self.answers = 0
        self._terminal = stack.enter_context(closing(EmulatedTerminal(COLUMNS, _SCREEN_ROWS)))
        variables = self._terminal.environment | {
            "HOME": str(home),
            "XDG_STATE_HOME": str(home / ".local/state"),
            "HF_HUB_CACHE": str(model_cache),
            "HF_HUB_OFFLINE": "1",
        }
        command = ["nsenter", f"--net={namespace}", f"--wd={home}", *argv]
        self.process = RunningCommand(command=command, terminal_fd=self._terminal.fd, environment=variables)
        stack.callback(self.process.kill)
        stack.callback(lambda: print_progress("\n".join(self.screen)))

    @property
    def screen(self) -> list[str]:
        return self._terminal.lines

    def wait_for_text(self, pattern: str) -> None:
        def is_shown() -> bool:
            assert self.process.is_running or re.search(pattern, self._terminal.text)
            return re.search(pattern, self._terminal.text) is not None

        wait_for(pattern, is_shown, interval_s=0.5)

    def answer(self, question: str, answer: str) -> None:
        self.wait_for_text(question)
        self._terminal.type(f"{answer}\n")
        self.answers += 1

    @property
    def state(self) -> Path:
        (state,) = self.home.glob(".local/state/tapestry/run-*")
        return state

    def commits(self) -> list[events.RoundCommitted]:
        logs = self.home.glob(".local/state/tapestry/run-*/events.jsonl")
        lines = [line for log in logs for line in log.read_bytes().splitlines() if line.endswith(b"}}")]
        logged = [events.decode_line(line).event for line in lines]
        return [event for event in logged if isinstance(event, events.RoundCommitted)]

    def screen_at_first_round(self) -> list[str]:
        """Wait for this peer's first round, and return the screen, whose live display counts too."""
        wait_for("the first round", lambda: bool(self.commits()) or not self.process.is_running, _RUN_LIMIT_S, 0.5)
        return self.screen


def weights_digest(model: Path) -> str:
    weights = b"".join(path.read_bytes() for path in sorted(model.glob("*.safetensors")))
    assert weights
    return hashlib.sha256(weights).hexdigest()


def held_out_loss(tapestry: Path, model: Path, text: Path) -> float:
    argv = [tapestry, "eval", model, "--text", text, "--max-tokens", "16384", "--json"]
    return round(json.loads(subprocess.check_output(argv, env=ENVIRONMENT))["loss"], 3)


def train_together(lab: Lab, tapestry: Path, folder: Path) -> dict[str, Any]:
    """Follow the README on both hosts until their commands have ended."""
    host_home = folder / "host"
    friend_home = folder / "friend"
    for home in (host_home, friend_home):
        home.mkdir()
    for beginning in ("mkdir text", "python3 -m pydoc"):
        subprocess.run(readme_line(beginning), shell=True, cwd=host_home, check=True)
    held_out = folder / "held-out.txt"
    held_out.write_bytes(subprocess.check_output([sys.executable, "-m", "pydoc", "tarfile", "zipfile"]))
    initial_model = locate.resolve(choose_model(cpu())).folder

    def argv(beginning: str) -> list[str]:
        return [str(tapestry), *shlex.split(readme_line(beginning))[1:]]

    began_s = time.monotonic()
    with ExitStack() as stack:
        host = Machine(stack, host_home, lab.namespace_of(0), argv("tapestry start"), Path(HF_HUB_CACHE))
        host.answer("be published", "y")
        host.answer("which licence", "PSF-2.0")
        host.wait_for_text("tapestry join ")
        invite_s = time.monotonic() - began_s

        friend = Machine(stack, friend_home, lab.namespace_of(1), argv("tapestry join"), friend_home / "cache")
        friend.answer("Take part", "y")
        screens = {"start": host.screen_at_first_round(), "join": friend.screen_at_first_round()}
        for name, lines in screens.items():
            print_progress("\n".join([f"--- {name}, at its first round", *lines]))
        exit_codes = [machine.process.end(limit_s=_RUN_LIMIT_S) for machine in (host, friend)]
    seconds = time.monotonic() - began_s

    model = host_home / "run/model"
    commits = host.commits()
    return {
        "model": choose_model(cpu()),
        "text_bytes": sum(path.stat().st_size for path in host_home.glob("text/*.txt")),
        "answers": host.answers + friend.answers,
        "lines_before_first_round": {name: len(lines) for name, lines in screens.items()},
        "seconds_to_invite": round(invite_s),
        "seconds": round(seconds),
        "exit_codes": exit_codes,
        "rounds": len(commits),
        "rounds_with_both": sum(len(commit.trained) == 2 for commit in commits),
        "models_are_equal": weights_digest(model) == weights_digest(friend.state / "final-model"),
        "loss_before": held_out_loss(tapestry, initial_model, held_out),
        "loss_after": held_out_loss(tapestry, model, held_out),
    }


def bars(run: dict[str, Any]) -> dict[str, bool]:
    return {
        "both commands end by themselves": run["exit_codes"] == [0, 0],
        "at most three answers": run["answers"] <= MAX_ANSWERS,
        "fewer than 25 lines before the first round": max(run["lines_before_first_round"].values()) <= MAX_LINES,
        "both machines have trained": run["rounds_with_both"] > 0,
        "both have the same model": run["models_are_equal"],
        "the held-out loss falls": run["loss_after"] < run["loss_before"],
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path, help="an empty folder that keeps the installation and the run")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()

    result: dict[str, Any] = {"command": "python -m tests.lab.two_hosts", "machine": fingerprint()}
    hosts = (Host(rate_bps=_LINK_BPS), Host(rate_bps=_LINK_BPS, nat=True))
    with tempfile.TemporaryDirectory() as scratch, start_lab(Topology(hosts=hosts, round_trip_s=0.03)) as lab:
        folder = (options.folder or Path(scratch)).absolute()
        run = train_together(lab, install(folder), folder)
    result |= {"run": run, "bars": bars(run)}

    text = to_json(result)
    print(text)
    if options.out:
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.write_text(text + "\n")
    return 0 if all(result["bars"].values()) else 1


if __name__ == "__main__":
    sys.exit(main())
