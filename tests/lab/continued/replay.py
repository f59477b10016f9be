"""Measures how much replay reduces the forgetting of a consortium: `make lab NAME=replay`.

Three real peers continue an open model under secure sums, each on its own third of the German text. The run is played
twice, with and without `found --replay`. Only its length, batch and context differ from the defaults, for the sake of a
CPU. *Forgetting* is the rise of the loss on unseen English fortunes. Exit code 1 unless replay at least halves it.
Because those resemble the replay corpus, the result also has the loss on Python's manual, which resembles nothing in
the run.
"""

import argparse
import sys
import tempfile
from contextlib import ExitStack, chdir
from pathlib import Path
from typing import Any

from benchmarks.harness import fingerprint, to_json
from swarm import events
from swarm.charter import files
from swarm.sovereignty.sessions import read_sessions
from tests.lab.continued.peers import LIMIT_S, run_tapestry
from tests.lab.continued.scores import evaluate_model
from tests.lab.continued.texts import LICENCES, write_texts
from tests.processes.commands import Peer, assert_same_states, wait_for, wait_for_bootstrap
from tests.processes.starting import start_bootstrap, start_join

MEMBERS = {"berlin": "DE", "vienna": "AT", "zurich": "CH"}
_SIZES = ("--inner-steps", 16, "--batch-size", 2, "--sequence-length", 64)
_SCORED_TOKENS = 5_000
_POLICY = """version = 2

[[dataset]]
name = "fortunes"
files = ["*.jsonl"]
label = "sovereign"
residency = "{country}"
licence = "{licence}"
language = "de"
uses = ["shared-base"]
"""


def divide_german_text() -> None:
    """Write a data folder for each member."""
    lines = Path("german/text.jsonl").read_text("utf-8").splitlines(keepends=True)
    for number, (name, country) in enumerate(MEMBERS.items()):
        folder = Path("text", name)
        folder.mkdir(parents=True)
        (folder / "text.jsonl").write_text("".join(lines[number :: len(MEMBERS)]), "utf-8")
        (folder / "policy.toml").write_text(_POLICY.format(country=country, licence=LICENCES["german"]), "utf-8")


def train(folder: Path, model: str, rounds: int, *options: str) -> dict[str, Any]:
    """Found and train a consortium's run, export its model as `folder/model`, and return what the run did."""
    folder.mkdir()
    members = [word for name, country in MEMBERS.items() for word in ("--member", f"{name}={country}")]
    plan = ("--adopt", model, "--rounds", rounds, *_SIZES, *options)
    founded = run_tapestry("found", folder / "run", "--name", "Deutsch", "--secure", *members, *plan)
    last_round = rounds * files.read(folder / "run/charter.toml").charter.training.fragments

    with ExitStack() as cleanup:
        server = start_bootstrap(cleanup, folder / "server", folder / "run/charter.toml", "--json")
        invitations = wait_for_bootstrap(server)["invitations"]
        joining = ("--max-rounds", last_round, "--yes")
        peers = [
            start_join(cleanup, folder / name, invitations[name], "--data", Path("text", name), *joining)
            for name in MEMBERS
        ]

        def have_ended() -> bool:
            assert not any(peer.process.poll() for peer in peers), [peer.output for peer in peers]
            return not any(peer.is_running for peer in peers)

        wait_for("the peers' end", have_ended, LIMIT_S)
    assert_same_states(*peers)
    run_tapestry("export", peers[0].state, "--out", folder / "model")
    return {"recipe": founded["recipe"], "peers": {peer.state.name: _work_of(peer) for peer in peers}}


def _work_of(peer: Peer) -> dict[str, Any]:
    return {
        "tokens": sum(event.tokens for event in peer.events_of(events.UpdateReady)),
        "data": [artefact.source for artefact in read_sessions(peer.state)[-1].data],
        "sent_text": any(entry["kind"] == "corpus" for entry in peer.ledger()),
    }


def play(model: str, rounds: int) -> dict[str, Any]:
    """Play both runs in the current folder, and score their models with plain transformers."""
    unseen = write_texts(Path.cwd())
    divide_german_text()
    run_tapestry("corpus", "pack", "english", "--out", "en", "--tokenizer", model, "--licence", LICENCES["english"])
    before = evaluate_model(model, unseen, _SCORED_TOKENS)["loss"]

    runs: dict[str, Any] = {}
    for name, options in (("with_replay", ("--replay", "en")), ("without_replay", ())):
        run = train(Path(name).absolute(), model, rounds, *options)
        runs[name] = run | {"loss": evaluate_model(f"{name}/model", unseen, _SCORED_TOKENS)["loss"]}
        print(name, runs[name]["loss"], file=sys.stderr, flush=True)
    return {"before": before, "runs": runs}


def bars(result: dict[str, Any]) -> dict[str, bool]:
    def change(run: str, text: str) -> float:
        return result["runs"][run]["loss"][text] - result["before"][text]

    forgetting = change("without_replay", "english")
    peers = [peer for run in result["runs"].values() for peer in run["peers"].values()]
    return {
        "without replay, the model forgets": forgetting > 0,
        "replay at least halves that": change("with_replay", "english") <= forgetting / 2,
        "with replay, the German loss still falls": change("with_replay", "german") < 0,
        "no member sends any text": not any(peer["sent_text"] for peer in peers),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="EleutherAI/pythia-14m")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--folder", type=Path, help="an empty folder that keeps the runs")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    result = {
        "command": f"python -m tests.lab.continued.replay --model {options.model} --rounds {options.rounds}",
        "machine": fingerprint(),
    }
    with tempfile.TemporaryDirectory() as scratch, chdir(options.folder or scratch):
        result |= play(options.model, options.rounds)
    met = bars(result)
    text = to_json(result | {"bars": met})
    print(text)
    if options.out:
        options.out.write_text(text + "\n", "utf-8")
    return 0 if all(met.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
