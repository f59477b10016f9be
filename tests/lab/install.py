"""`make lab NAME=install`: installs Tapestry with the README's line, and checks the versions that users get that way.

uv ignores `constraints.txt`, so it chooses the newest releases that `pyproject.toml` allows. The lab installs the
committed code from a clone, runs the consortium tutorial's commands with that installation, and then runs the
training tests in it. It needs Python 3.14, about 8 GB of disk and 8 GB of memory. Exit code 1 if a bar is missed.
"""

import argparse
import html
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, chdir
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from benchmarks.harness import fingerprint, print_progress, to_json
from benchmarks.python_reference import reference_pages
from swarm import events
from tests.pages import START_PAGES, commands_on_page
from tests.paths import ROOT
from tests.processes.commands import ENVIRONMENT, Peer, digests_by_round, wait_for, wait_for_bootstrap
from tests.processes.conftest import LOOPBACK

README = ROOT / "README.md"
MEMBERS = {"berlin": "DE", "paris": "FR", "madrid": "ES"}
ROUNDS = 8
"""As in the tutorial's `found` line."""
REPORTED_LIBRARIES = ("torch", "transformers", "peft", "bitsandbytes", "huggingface-hub", "hivemind", "numpy")
TRAINING_TESTS = ("tests/unit/diloco", "tests/unit/peers/models", "tests/unit/peers/training")
_PACKAGES = ("swarm", "peers", "bootstrap", "benchmarks")
_TORCH_BACKEND = " --torch-backend auto"
_TORCH_INDEX = "download.pytorch.org"
_TRAINING_LIMIT_S = 7200.0
_HELD_OUT_PAGES = 10
_POLICY = """version = 2

[[dataset]]
name = "reference"
files = ["*.html"]
label = "sovereign"
residency = "{country}"
licence = "PSF-2.0"
language = "en"
uses = ["shared-base"]
"""


def readme_line(beginning: str) -> str:
    """Return the README's first command that begins with these words."""
    return next(line for line in commands_on_page(README) if line.startswith(beginning))


def tutorial_line(beginning: str) -> str:
    """Return the consortium tutorial's first command that begins with these words."""
    return next(line for line in commands_on_page(START_PAGES / "consortium.md") if line.startswith(beginning))


class Installation:
    """A uv tool environment below `folder`, which leaves the user's own tools alone."""

    def __init__(self, folder: Path) -> None:
        self.clone = folder / "clone"
        self.tapestry = folder / "bin/tapestry"
        self.python = folder / "tools/tapestry-swarm/bin/python"
        own_tools = Path(sys.executable).parent
        self._environment = ENVIRONMENT | {
            "PATH": f"{own_tools}{os.pathsep}{os.environ['PATH']}",
            "UV_TOOL_DIR": str(folder / "tools"),
            "UV_TOOL_BIN_DIR": str(folder / "bin"),
        }

    def install(self) -> str:
        """Run the README's install line, and return the line that succeeded."""
        subprocess.run(["git", "clone", "--quiet", ROOT, self.clone], check=True)
        line = readme_line("uv tool install")
        attempt = self._run_install_line(line)
        if attempt.returncode and _TORCH_INDEX in attempt.stderr:
            print_progress(f"{_TORCH_INDEX} cannot be reached, so PyTorch comes from PyPI")
            line = line.replace(_TORCH_BACKEND, "")
            attempt = self._run_install_line(line)
        if attempt.returncode:
            sys.exit(attempt.stderr)
        return line

    def _run_install_line(self, line: str) -> subprocess.CompletedProcess[str]:
        print_progress(f"$ {line}")
        argv = shlex.split(line)
        return subprocess.run(argv, cwd=self.clone, env=self._environment, capture_output=True, text=True, check=False)

    def uv_pip(self, *arguments: object) -> str:
        argv = ["uv", "pip", *map(str, arguments), "--python", str(self.python)]
        return subprocess.check_output(argv, env=self._environment, text=True)

    def versions(self) -> dict[str, str]:
        listed = json.loads(self.uv_pip("list", "--format", "json"))
        return {package["name"]: package["version"] for package in listed}

    def run(self, line: str, *more: object) -> dict[str, Any]:
        """Run a `tapestry` command to its end, and return its JSON document."""
        print_progress(f"$ {line}")
        argv = [str(self.tapestry), *shlex.split(line)[1:], *map(str, more), "--json"]
        return json.loads(subprocess.check_output(argv, env=ENVIRONMENT, stdin=subprocess.DEVNULL))


def write_texts() -> None:
    """Give each member a third of the text, as web pages, because a default install must read documents."""
    pages = list(dict.fromkeys(reference_pages()))
    Path("held-out.txt").write_text("\n".join(pages[:_HELD_OUT_PAGES]), "utf-8")
    trained = pages[_HELD_OUT_PAGES:]
    for index, (member, country) in enumerate(MEMBERS.items()):
        folder = Path("text", member)
        folder.mkdir(parents=True)
        (folder / "policy.toml").write_text(_POLICY.format(country=country))
        for number, page in enumerate(trained[index :: len(MEMBERS)]):
            (folder / f"{number}.html").write_text(f"<html><body><pre>{html.escape(page)}</pre></body></html>", "utf-8")


def run_consortium(installation: Installation) -> dict[str, Any]:
    """Train the consortium tutorial's run in the current folder, at its printed size."""
    began_s = time.monotonic()
    write_texts()
    installation.run(tutorial_line("tapestry found manuals"))
    with ExitStack() as stack:

        def start(state: str, line: str, *more: object) -> Peer:
            print_progress(f"$ {line}")
            argv = [str(installation.tapestry), *shlex.split(line)[1:]]
            process = Peer(Path(state).absolute(), *more, "--listen", LOOPBACK, command=argv, subcommand=None)
            stack.callback(process.kill)
            return process

        server = start("server", tutorial_line("tapestry bootstrap"), "--state", "server", "--json")
        peers: list[Peer] = []
        for member, invitation in wait_for_bootstrap(server)["invitations"].items():
            line = tutorial_line("tapestry join").replace("berlin", member).replace("INVITATION", invitation)
            peers.append(start(member, line, "--yes"))
        wait_until_ended(peers)

    audit = installation.run(tutorial_line("tapestry audit verify"))
    exported = installation.run("tapestry export berlin --out model")
    scores = installation.run("tapestry eval berlin --text held-out.txt --max-tokens 4096")
    digests = digests_by_round(*peers)
    commits = [event for peer in peers for event in peer.events_of(events.RoundCommitted)]
    return {
        "seconds": round(time.monotonic() - began_s),
        "rounds": exported["round"],
        "forks": sum(len(round_digests) > 1 for round_digests in digests.values()),
        "all_sums_are_masked": all(event.crossed == "masked" for event in commits),
        "export_is_committed": digests[exported["round"]] == {exported["state_digest"]},
        "sandbox": peers[0].events_of(events.TrainerReady)[0].isolation,
        "audit": audit["verdict"],
        "loss_before": round(scores["round0"]["loss"], 3),
        "loss_after": round(scores["loss"], 3),
    }


def wait_until_ended(peers: list[Peer]) -> None:
    """Wait for all peers to exit, and report each round. Fails as soon as one of them does."""
    reported_round = 0

    def have_ended() -> bool:
        nonlocal reported_round
        for peer in peers:
            assert not peer.process.poll(), f"{peer.state.name}: {peer.stdout}{peer.stderr}"
        if peers[0].round > reported_round:
            reported_round = peers[0].round
            print_progress(f"round {reported_round} of {ROUNDS}")
        return not any(peer.is_running for peer in peers)

    wait_for("the end of the run", have_ended, _TRAINING_LIMIT_S)


def run_training_tests(installation: Installation) -> dict[str, Any]:
    """Add the test tools without changing the reported libraries, and run the training tests in the installation."""
    clone = installation.clone
    installed = clone / "installed.txt"
    versions = installation.versions()
    installed.write_text("".join(f"{name}=={versions[name]}\n" for name in REPORTED_LIBRARIES))
    installation.uv_pip(
        "install", "--requirement", clone / "pyproject.toml", "--extra", "dev", "--constraint", installed
    )
    # Without the sources beside them, the tests can only import the installed package.
    for package in _PACKAGES:
        shutil.rmtree(clone / package)
    report = clone / "report.xml"
    options = ("-n", "2", "-m", "not long and not lab", f"--junitxml={report}")
    argv = [installation.python, "-m", "pytest", *options, *TRAINING_TESTS]
    exit_code = subprocess.run(argv, cwd=clone, env=ENVIRONMENT, stdout=sys.stderr, check=False).returncode
    counts = ElementTree.parse(report).getroot()[0].attrib
    totals = {name: int(counts[name]) for name in ("tests", "failures", "errors", "skipped")}
    return {"paths": TRAINING_TESTS, "exit_code": exit_code, **totals}


def bars(result: dict[str, Any]) -> dict[str, bool]:
    run = result["run"]
    return {
        "the members hold one model after all rounds": run["rounds"] == ROUNDS and not run["forks"],
        "all sums are masked": run["all_sums_are_masked"],
        "the export is a committed state": run["export_is_committed"],
        "the held-out loss falls": run["loss_after"] < run["loss_before"],
        "the training tests pass": result["tests"]["exit_code"] == 0,
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path, help="an empty folder that keeps the installation and the run")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    result: dict[str, Any] = {"command": "python -m tests.lab.install", "machine": fingerprint()}
    with tempfile.TemporaryDirectory() as scratch:
        folder = (options.folder or Path(scratch)).absolute()
        installation = Installation(folder)
        result["install_line"] = installation.install()
        versions = installation.versions()
        result["versions"] = {name: versions[name] for name in REPORTED_LIBRARIES}
        (folder / "run").mkdir()
        with chdir(folder / "run"):
            result["run"] = run_consortium(installation)
        result["tests"] = run_training_tests(installation)
    result["bars"] = bars(result)
    text = to_json(result)
    print(text)
    if options.out:
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.write_text(text + "\n")
    return 0 if all(result["bars"].values()) else 1


if __name__ == "__main__":
    sys.exit(main())
