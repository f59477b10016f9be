"""Checks that three friends who take turns can continue an open model on German text: `make lab NAME=friends`.

They use the README's commands, a server with one open port, and PCs behind NAT.

Options that this program does not know go to `tapestry found`. Exit code 1 if a bar is missed.
"""

import argparse
import shlex
import sys
import tempfile
from contextlib import ExitStack, chdir
from pathlib import Path
from typing import Any

from benchmarks.harness import fingerprint, to_json
from benchmarks.wan import lab
from benchmarks.wan.privilege import become_root_of_a_user_namespace
from swarm.charter import files
from tests.lab.continued.peers import run_tapestry
from tests.lab.continued.scores import evaluate_model
from tests.lab.continued.texts import LICENCES, write_texts
from tests.lab.friends import story
from tests.lab.friends.machines import TOPOLOGY, Machines

MODEL = "EleutherAI/pythia-14m"


def measure(found_options: list[str]) -> dict[str, Any]:
    """Does the whole job in the current folder."""
    unseen = {"german": write_texts(Path.cwd())["german"]}
    run_tapestry("corpus", "pack", "german", "--out", "packed", "--tokenizer", MODEL, "--licence", LICENCES["german"])
    founded = run_tapestry(
        "found",
        "run",
        "--name",
        "friends",
        "--corpus",
        "packed",
        "--open",
        "--keep-training",
        "--adopt",
        MODEL,
        *found_options,
    )
    round_s = files.read(Path(founded["charter"])).charter.training.round_seconds
    with lab.start_lab(TOPOLOGY) as network, ExitStack() as stack:
        run = story.play(Machines(network, stack), round_s)
    losses = {
        when: evaluate_model(model, unseen)["loss"]["german"] for when, model in (("before", MODEL), ("after", "model"))
    }
    return {"origin": founded["origin"], "recipe": founded["recipe"], "network": TOPOLOGY, **run, "unseen_loss": losses}


def bars(result: dict[str, Any]) -> dict[str, bool]:
    starts = result["starts"]
    loss = result["unseen_loss"]
    return {
        "every PC is behind NAT": all(start["reachable"] == "behind NAT" for start in starts),
        "every later start goes on from the others' work": all(start["from_a_trained_base"] for start in starts[1:]),
        "a run without trainers makes no rounds": not result["rounds_at_rest"],
        "there is one model": not result["forks"] and not result["chains_left"],
        "the founder exports the newest model while all PCs are off": result["export_is_newest"],
        "the loss on unseen text falls": loss["after"] < loss["before"],
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--folder", type=Path, help="an empty folder that keeps the run and the machines' screens")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options, found_options = parser.parse_known_args()
    become_root_of_a_user_namespace()
    result = {"command": shlex.join(["python", "-m", "tests.lab.friends", *found_options]), "machine": fingerprint()}
    with tempfile.TemporaryDirectory() as scratch, chdir(options.folder or scratch):
        result |= measure(found_options)
    met = bars(result)
    text = to_json(result | {"bars": met})
    print(text)
    if options.out:
        options.out.write_text(text + "\n")
    return 0 if all(met.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
