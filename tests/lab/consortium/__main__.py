"""Compares the consortium tutorial's shared adapter with plain peft, on pooled text and on each member's own.

The tutorial's run trains on three imitated machines. Each finished part is kept in `--folder`, so the same command
resumes after an interruption. Run it with `make lab NAME=consortium`. Exit code 1 if a bar is missed.
"""

import argparse
import multiprocessing
import os
import shlex
import sys
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

from benchmarks.harness import fingerprint, to_json
from benchmarks.wan.privilege import become_root_of_a_user_namespace
from swarm.charter import files
from tests.lab.consortium import fourth_member, plain, shared
from tests.lab.consortium.conversations import MEMBERS, fetch_conversations, write_rows
from tests.lab.consortium.machines import HOMES
from tests.lab.consortium.parts import load_or_compute
from tests.lab.consortium.tutorial import MODEL, Tutorial

_CORES = 2


def measure(folder: Path, model: str, rounds: int | None, scored: int, pooled_batches: list[int]) -> dict[str, Any]:
    """Train the shared adapter and its rivals, and return the scores of all."""
    changed: dict[str, object] = {"--adopt": model, "--max-tokens": 10**6}
    tutorial = Tutorial(changed | ({"--rounds": rounds, "--max-rounds": rounds} if rounds else {}))
    os.chdir(folder)
    run = load_or_compute(folder / "swarm.json", shared.train, tutorial, model)
    os.chdir(folder / tutorial.folder)
    charter = files.read(Path("berlin/charter.toml")).charter
    texts = fetch_conversations()
    held_out = {name: member_texts.held_out[:scored] for name, member_texts in texts.items()}
    for member in MEMBERS:  # so that `tapestry eval` scores the same answers
        write_rows(Path("text/held-out", member.name), member, held_out[member.name])
    tokens = {name: peer["tokens"] for name, peer in run["peers"].items()}
    batch = charter.training.batch_size
    pooled = [pair for member_texts in texts.values() for pair in member_texts.train]
    rivals = {f"pooled x {times}": (pooled, sum(tokens.values()), times * batch) for times in pooled_batches}
    rivals |= {f"{name} alone": (member_texts.train, tokens[name], batch) for name, member_texts in texts.items()}
    with ProcessPoolExecutor(_CORES, multiprocessing.get_context("spawn")) as pool:

        def begin(name: str, *work: Any) -> Any:
            return pool.submit(load_or_compute, folder / f"{name}.json", *work)

        used = begin("commands", shared.use, tutorial)
        parts = {
            name: begin(name, plain.tune_and_score, model, charter, *rival, held_out) for name, rival in rivals.items()
        }
        parts["open model"] = begin("open model", plain.score_saved_model, model, held_out)
        commands = used.result()
        parts["shared"] = begin("shared", plain.score_saved_model, "model", held_out)
        models = {name: part.result() for name, part in parts.items()}
        fourth = begin("fourth member", fourth_member.continue_with_fourth_member, HOMES, tutorial).result()
    training = charter.training
    return {
        "origin": charter.model.origin,
        "recipe": {"adapter": charter.model.adapter, "training": training, "decay": charter.lr_decay}
        | {"outer": charter.outer, "aggregation": charter.aggregation},
        "conversations": {
            name: {"train": len(member_texts.train), "scored": scored} for name, member_texts in texts.items()
        },
        "plain_dtype": str(plain.DTYPE),
        "run": run,
        "commands": commands,
        "models": models,
        "fourth_member": fourth,
    } | _falls(models)


def _falls(models: dict[str, Any]) -> dict[str, float]:
    """Return how far pooled training lowers the loss, and which share of that fall the shared adapter reaches."""
    loss = {name: scores["loss"]["all"] for name, scores in models.items()}
    first = loss["open model"]
    pooled = min(model_loss for name, model_loss in loss.items() if name.startswith("pooled"))
    return {"pooled_fall": 1 - pooled / first, "share_of_pooled_fall": (first - loss["shared"]) / (first - pooled)}


def bars(result: dict[str, Any]) -> dict[str, bool]:
    """Return for each target whether the result meets it."""
    models = result["models"]
    run = result["run"]
    ours = result["commands"]["eval"]
    peers = run["peers"]
    loss = models["shared"]["loss"]
    first = MEMBERS[0].name
    frozen_bytes = result["recipe"]["adapter"].frozen_bytes
    fourth = result["fourth_member"]
    return {
        "the shared adapter beats each member alone": all(
            loss["all"] < models[f"{name} alone"]["loss"]["all"] for name in peers
        ),
        "it reaches 90 % of pooled peft's fall": result["share_of_pooled_fall"] >= 0.9,
        "that fall is at least a tenth": result["pooled_fall"] >= 0.1,
        "`tapestry eval` counts the same tokens, and agrees within 1 %": ours["tokens"]
        == models["shared"]["answer_tokens"][first]
        and abs(ours["loss"] / loss[first] - 1) <= 0.01,
        "one peer trains in NF4": sum("in NF4" in peer["trainer"] for peer in peers.values()) == 1,
        "a peer gets the frozen weights from peers": any(
            peer["file_bytes_from_peers"] >= frozen_bytes for peer in peers.values()
        ),
        "a fourth member counts in a round, and the run goes on after it has left": run["rounds"]
        < fourth["counted_in_round"]
        <= fourth["left_after_round"]
        < fourth["last_round"],
        "all ledgers verify": all(peer["ledger_verifies"] for peer in peers.values()),
        "all peers hold the exported digest": not run["forks"]
        and {peer["state_digest"] for peer in peers.values()} == {result["commands"]["export"]["state_digest"]},
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--model", default=MODEL, help="a Hugging Face id, or a folder")
    parser.add_argument("--rounds", type=int, help="the tutorial's if left out")
    parser.add_argument("--scored", type=int, default=100, help="held-out conversations of each member")
    parser.add_argument(
        "--pooled-batches", type=int, nargs="+", default=[3], help="in batches of a peer; the best one counts"
    )
    parser.add_argument("--folder", type=Path, default=Path("out/consortium"), help="keeps the run and its parts")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    become_root_of_a_user_namespace()
    model = str(Path(options.model).absolute()) if Path(options.model).is_dir() else options.model
    folder = options.folder.absolute()
    out = options.out and options.out.absolute()
    argv = ["--model", options.model, "--scored", str(options.scored)]
    argv += ["--rounds", str(options.rounds)] if options.rounds else []
    folder.mkdir(parents=True, exist_ok=True)
    noted = folder / "options.txt"
    if noted.exists() and noted.read_text() != shlex.join(argv):
        parser.error(f"{folder} has parts with other options: delete it, or give another --folder")
    noted.write_text(shlex.join(argv))
    argv += ["--pooled-batches", *map(str, options.pooled_batches)]
    result = {"command": shlex.join(["python", "-m", "tests.lab.consortium", *argv]), "machine": fingerprint()}
    result |= measure(folder, model, options.rounds, options.scored, options.pooled_batches)
    met = bars(result)
    text = to_json(result | {"bars": met})
    print(text)
    if out:
        out.parent.mkdir(exist_ok=True)
        out.write_text(text + "\n")
    return 0 if all(met.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
