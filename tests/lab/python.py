"""Checks that Tapestry installs and trains on another version of Python: `make lab NAME=python`.

It runs `make setup` in a fresh clone, and then real peers, an export and tests there. The Python is conda-forge's,
fetched with micromamba. One trainer runs on this program's own Python, so the run also shows that both compute the same
Shared Base. Exit code 1 if a bar is missed.
"""

import argparse
import json
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from benchmarks.harness import fingerprint, print_progress, to_json
from swarm import events
from tests.paths import ROOT
from tests.processes.commands import COMMAND, Peer, digests_by_round, wait_for, wait_for_bootstrap
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import TINY_MODEL, write_labelled_text

ROUNDS = 5
TESTS = (
    "tests/unit/project/test_installing.py",
    "tests/unit/project/test_source_rules.py",
    "tests/unit/chain",
    "tests/unit/storage",  # reference counts decide whether a step may overwrite a vector
    "tests/unit/sync",
    "tests/unit/vector",
    "tests/unit/net",  # asyncio and uvloop
    "tests/unit/charter",  # msgspec reads annotations
    "tests/compat/growing",
    "tests/compat/programs",  # typer does too
    "tests/unit/peers/data/test_documents.py",
    "tests/unit/sandbox",
    "tests/processes/test_swarm.py",
)
_DESCRIBE = """
import json, os, platform, torch
versions = {"python": platform.python_version(), "torch": torch.__version__}
print(json.dumps(versions | {"has_memfd_create": hasattr(os, "memfd_create")}))
"""


def install(version: str, folder: Path) -> Path:
    """Returns the clone, which has the committed code."""
    python = folder / "python"
    clone = folder / "clone"
    for command in (
        ("micromamba", "create", "--yes", "--quiet", "--prefix", python, "-c", "conda-forge", f"python={version}"),
        ("git", "clone", "--quiet", ROOT, clone),
        ("make", "-C", clone, "setup", f"PYTHON={python / 'bin/python'}"),
    ):
        print_progress(f"$ {' '.join(map(str, command))}")
        subprocess.run(command, check=True, stdout=sys.stderr)
    return clone


def train(tapestry: Path, folder: Path) -> dict[str, Any]:
    """A founder, a bootstrap node and a volunteer with the new installation, and a volunteer with this one."""

    def run_tapestry(*argv: object) -> dict[str, Any]:
        print_progress(f"$ tapestry {argv[0]}")
        return json.loads(subprocess.check_output([tapestry, *map(str, argv), "--json"]))

    def start(name: str, by: str, *argv: object, command: tuple[str, ...] = (str(tapestry),)) -> Peer:
        peer = Peer(folder / name, *argv, "--listen", LOOPBACK, subcommand=by, command=command)
        stack.callback(peer.kill)
        return peer

    def rounds_of_both() -> list[events.RoundCommitted]:
        assert new.is_running, (new.stderr, own.stderr)
        assert own.is_running, (new.stderr, own.stderr)
        return [event for event in server.events_of(events.RoundCommitted) if len(event.contributors) == 2]

    folder.mkdir()
    (folder / "model.json").write_text(json.dumps(TINY_MODEL))
    small = ("--batch-size", 2, "--sequence-length", 32)
    run_tapestry("found", folder / "run", "--name", "python", "--config", folder / "model.json", "--open", *small)
    with ExitStack() as stack:
        server = start("server", "bootstrap", "--charter", folder / "run/charter.toml", "--json")
        invite = wait_for_bootstrap(server)["invite"]
        new = start("new", "join", invite, "--device", "cpu", "--data", write_labelled_text(folder / "a", "ada"))
        own = start(
            "own", "join", invite, "--device", "cpu", "--data", write_labelled_text(folder / "b", "bo"), command=COMMAND
        )
        wait_for("rounds of both trainers", lambda: len(rounds_of_both()) >= ROUNDS, limit_s=1800)
        rounds = len(rounds_of_both())
        codes = [peer.end(signal.SIGINT) for peer in (new, own)]
        exported = run_tapestry("export", invite, "--out", folder / "model")
        codes.append(server.end(signal.SIGINT))
    digests = digests_by_round(server, new, own)
    updates = new.events_of(events.UpdateReady)
    return {
        "rounds_of_both": rounds,
        "forks": sum(len(round_digests) > 1 for round_digests in digests.values()),
        "sandbox": new.events_of(events.TrainerReady)[0].isolation,
        "first_loss": round(updates[0].loss, 3),
        "last_loss": round(updates[-1].loss, 3),
        "exit_codes": codes,
        "exported_round": exported["round"],
        "export_is_committed": {exported["state_digest"]} in digests.values(),
    }


def run_tests(clone: Path) -> dict[str, Any]:
    report = clone / "report.xml"
    command = (clone / ".venv/bin/pytest", "-m", "not long and not lab", f"--junitxml={report}", *TESTS)
    code = subprocess.run(command, cwd=clone, stdout=sys.stderr, check=False).returncode
    counts = ElementTree.parse(report).getroot()[0].attrib
    return {"paths": TESTS, "exit_code": code} | {
        name: int(counts[name]) for name in ("tests", "failures", "errors", "skipped")
    }


def bars(version: str, result: dict[str, Any]) -> dict[str, bool]:
    run = result["run"]
    return {
        f"the installation has Python {version}": result["installed"]["python"].startswith(f"{version}."),
        "both Pythons hold one model": run["rounds_of_both"] >= ROUNDS and not run["forks"],
        "the loss falls": run["last_loss"] < run["first_loss"],
        "all peers stop cleanly": not any(run["exit_codes"]),
        "the export is a committed state": run["export_is_committed"],
        "the tests pass": result["tests"]["exit_code"] == 0,
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--version", default="3.15")
    parser.add_argument("--folder", type=Path, help="an empty folder that keeps installation and run")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    result: dict[str, Any] = {"command": f"python -m tests.lab.python --version {options.version}"}
    result["machine"] = fingerprint()
    with tempfile.TemporaryDirectory() as scratch:
        folder = (options.folder or Path(scratch)).absolute()
        clone = install(options.version, folder)
        result["installed"] = json.loads(subprocess.check_output([clone / ".venv/bin/python", "-c", _DESCRIBE]))
        result["run"] = train(clone / ".venv/bin/tapestry", folder / "run")
        result["tests"] = run_tests(clone)
    met = bars(options.version, result)
    text = to_json(result | {"bars": met})
    print(text)
    if options.out:
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.write_text(text + "\n")
    return 0 if all(met.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
