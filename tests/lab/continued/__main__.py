"""Measures what continuing an open model on German text does to its German and its English: `make lab NAME=continued`.

It packs the text, founds a run, trains with two real peers and exports, all by the README's commands. Only batch and
context differ from the defaults, for the sake of a CPU. Exit code 1 if a bar is missed.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from contextlib import chdir
from pathlib import Path
from typing import Any

from transformers import AutoTokenizer

from benchmarks.harness import fingerprint, to_json
from tests import llama_cpp
from tests.lab.continued.peers import run_tapestry
from tests.lab.continued.scores import QUESTIONS, TOKENS, evaluate_model
from tests.lab.continued.texts import LICENCES, write_texts

ROOT = Path(__file__).parents[3]
SMALL = ("--batch-size", 2, "--sequence-length", 128)
PROMPT = "Über 12.000 Menschen wissen: Das Leben ist"


def play(model: str, tokens: int, scored: list[str] | None, scored_tokens: int, *, replays: bool) -> dict[str, Any]:
    """Does the whole job in the current folder."""
    unseen = {kind: texts for kind, texts in write_texts(Path.cwd()).items() if not scored or kind in scored}
    for name, licence in LICENCES.items():
        run_tapestry("corpus", "pack", name, "--out", f"packed-{name}", "--tokenizer", model, "--licence", licence)
    corpora = ("--corpus", "packed-german", *(("--replay", "packed-english") if replays else ()))
    founded = run_tapestry(
        "found", "run", "--name", "Deutsch", "--adopt", model, *corpora, "--open", "--keep-training", *SMALL
    )
    began_s = time.monotonic()
    environment = os.environ | {"PYTHONPATH": str(ROOT), "XDG_STATE_HOME": str(Path("states").absolute())}
    alone = ("unshare", "--net", *(("--map-root-user",) if os.geteuid() else ()))
    command = (*alone, sys.executable, "-m", "tests.lab.continued.peers", str(tokens))
    run = json.loads(subprocess.check_output(command, env=environment)) | {"seconds": round(time.monotonic() - began_s)}
    run_tapestry("export", "has-nothing", "--out", "gguf", "--format", "gguf")
    print("scoring the original and the export with transformers", file=sys.stderr)
    before = evaluate_model(model, unseen, scored_tokens)
    after = evaluate_model("model", unseen, scored_tokens)
    (gguf,) = Path("gguf").absolute().glob("*.gguf")
    return {key: founded[key] for key in ("origin", "recipe", "warnings")} | {
        "run": run,
        "before": before,
        "after": after,
        "change_percent": {
            kind: round(100 * (after["loss"][kind] / loss - 1), 2) for kind, loss in before["loss"].items()
        },
        "llama_cpp": {
            "prompt": PROMPT,
            "has_same_tokens": llama_cpp.tokenize(gguf, PROMPT)
            == AutoTokenizer.from_pretrained("model").encode(PROMPT),
            "text": llama_cpp.complete(gguf, PROMPT, 24),
        },
    }


def bars(result: dict[str, Any]) -> dict[str, bool]:
    change = result["change_percent"]
    run = result["run"]
    answers = result["after"]["answers"]
    met = {
        "German loss falls by at least 5 %": change["german"] <= -5,
        "English loss rises by at most 2 %": change["english"] <= 2,
        "both peers train one model": not run["forks"] and all(peer["tokens"] for peer in run["peers"].values()),
        "llama.cpp has the same tokens": result["llama_cpp"]["has_same_tokens"],
        "llama.cpp writes text": bool(result["llama_cpp"]["text"].strip()),
    }
    if answers:
        met["five right answers stay right"] = all(
            word in re.findall(r"\w+", result[when]["answers"][question].lower())
            for question, word in QUESTIONS.items()
            for when in ("before", "after")
        )
    return met


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--tokens", type=int, default=65_536)
    parser.add_argument("--scored", nargs="+", help="kinds of unseen text; all if left out")
    parser.add_argument("--scored-tokens", type=int, default=TOKENS, help="of each kind")
    parser.add_argument("--no-replay", action="store_true", help="train on German alone")
    parser.add_argument("--folder", type=Path, help="an empty folder that keeps the run")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    argv = f"--model {options.model} --tokens {options.tokens}"
    argv += " --no-replay" if options.no_replay else ""
    argv += f" --scored {' '.join(options.scored)}" if options.scored else ""
    argv += f" --scored-tokens {options.scored_tokens}" if options.scored_tokens != TOKENS else ""
    result = {
        "command": f"python -m tests.lab.continued {argv}",
        "machine": fingerprint(),
    }
    with tempfile.TemporaryDirectory() as scratch, chdir(options.folder or scratch):
        result |= play(
            options.model, options.tokens, options.scored, options.scored_tokens, replays=not options.no_replay
        )
    met = bars(result)
    text = to_json(result | {"bars": met})
    print(text)
    if options.out:
        options.out.write_text(text + "\n")
    return 0 if all(met.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
