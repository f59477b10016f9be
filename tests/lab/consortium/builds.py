"""Compares each member's `build auto` in the consortium tutorial with training alone for as many of its own steps.

Plain transformers scores the saved models on answers that have chosen neither a setting nor a step. Each finished part
is kept in `--folder`, so the same command resumes. Run it with `make lab NAME=builds`. Exit code 1 if a bar is missed.
"""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import msgspec

from benchmarks.harness import fingerprint, to_json
from peers.tools.build.auto.stage import ALONE_ADAPTER
from swarm.telemetry.paired import paired_interval
from tests.lab.billion.watch import Watch
from tests.lab.consortium import plain, watched_run
from tests.lab.consortium.conversations import MEMBERS, Pair, fetch_conversations
from tests.lab.consortium.parts import load_or_compute
from tests.lab.consortium.tutorial import MODEL, Tutorial
from tests.processes.commands import COMMAND, ENVIRONMENT

_USED_ANSWERS = 100
"""The run's outer rate was chosen on each member's first held-out answers, which are therefore left out."""
_OWN_ANSWERS = 150
_OTHER_ANSWERS = 30


def run_watched(arguments: Sequence[str]) -> dict[str, Any]:
    """Run `build auto`, and return its report with the resources that it has used."""
    with subprocess.Popen([*COMMAND, *arguments, "--json"], stdout=subprocess.PIPE, env=ENVIRONMENT) as process:
        watch = Watch(process.pid, "build")
        output, _ = process.communicate()
        watch.end()
    assert process.returncode == 0
    return {"report": json.loads(output)["auto"], "used": msgspec.to_builtins(watch.used)}


def measure_member(folder: Path, name: str, fresh: dict[str, list[Pair]]) -> dict[str, Any]:
    """Build a member's model with the defaults, train alone, and compare the two."""
    build = Path(f"{name}-build")
    arguments = ["build", "auto", str(build), "--base", name]
    built = load_or_compute(folder / f"{name} builds.json", run_watched, arguments)
    alone = load_or_compute(folder / f"{name} trains alone.json", run_watched, [*arguments, "--alone"])

    answers = {member: pairs[: _OWN_ANSWERS if member == name else _OTHER_ANSWERS] for member, pairs in fresh.items()}
    scores = {
        model: load_or_compute(folder / f"{name} scores {model}.json", plain.score_each_answer, str(path), answers)
        for model, path in (("build", build / "model"), ("alone", build / ALONE_ADAPTER))
    }
    return {
        "commit": built["commit"],
        "report": alone["report"],
        "used": {"build": built["used"], "alone": alone["used"]},
        "own": _compare(scores, [name]),
        "others": _compare(scores, [member for member in fresh if member != name]),
    }


def _compare(scores: dict[str, Any], members: Sequence[str]) -> dict[str, Any]:
    def column(model: str, field: str) -> list[float]:
        return [value for member in members for value in scores[model][field][member]]

    tokens = column("build", "tokens")
    alone = column("alone", "losses")
    build = column("build", "losses")
    return {
        "answers": len(tokens),
        "alone": fmean(alone, tokens),
        "build": fmean(build, tokens),
        "interval": paired_interval(alone, build, tokens),
    }


def bars(member: dict[str, Any], peer: dict[str, Any]) -> dict[str, bool]:
    """Return for each target whether a member meets it."""
    return {
        "own": member["own"]["build"] <= member["own"]["alone"],
        "others": member["others"]["interval"][1] < 0,
        "memory": all(used["peak_bytes"] <= peer["used"]["peak_bytes"] for used in member["used"].values()),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--folder", type=Path, default=Path("out/builds"), help="keeps the run and its parts")
    parser.add_argument("--out", type=Path, help="a file for the result")
    names = [member.name for member in MEMBERS]
    parser.add_argument("--members", nargs="+", choices=names, default=names, help="those who build")
    options = parser.parse_args()
    folder = options.folder.absolute()
    out = options.out and options.out.absolute()
    folder.mkdir(parents=True, exist_ok=True)

    tutorial = Tutorial({})
    os.chdir(folder)
    run = load_or_compute(folder / "run.json", watched_run.train, tutorial)
    os.chdir(folder / tutorial.folder)
    fresh = {name: texts.held_out[_USED_ANSWERS:] for name, texts in fetch_conversations().items()}
    members = {name: measure_member(folder, name, fresh) for name in options.members}
    met = {name: bars(member, run["peers"][name]) for name, member in members.items()}

    command = f"python -m tests.lab.consortium.builds --members {' '.join(options.members)}"
    result = {"command": command, "machine": fingerprint(), "model": MODEL}
    result["commit"] = members[options.members[0]]["commit"]  # a resumed lab may be at a later one
    text = to_json(result | {"run": run, "members": members, "bars": met})
    print(text)
    if out:
        out.write_text(text + "\n")
    return 0 if all(all(targets.values()) for targets in met.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
