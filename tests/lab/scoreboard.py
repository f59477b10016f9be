"""Shuffles one member's text into nonsense during a real run, and checks that the scoreboard shows who loses.

Three members train a tiny model on German, French and Spanish manual pages (`tests/lab/consortium/conversations.py`),
and each shares its loss on other pages. The first eight rounds are the control, in which no alarm may sound. Then
the characters of Madrid's training text are shuffled, as a broken export might do.

The folder keeps the run, the output of `tapestry watch`, and pictures of the dashboard in Chromium.
"""

import argparse
import json
import random
import sys
from contextlib import ExitStack, chdir
from pathlib import Path
from typing import Any

from benchmarks.harness import fingerprint, to_json
from swarm import events
from swarm.storage.scoreboard import read_scoreboard
from tests.lab.consortium.conversations import MEMBERS, Pair, fetch_conversations
from tests.lab.screens import checks, chromium
from tests.lab.screens.page import PHONE, WIDE
from tests.processes.charters import write_model_config
from tests.processes.commands import Peer, RunningCommand, run_as_process, run_in_process, run_json, wait_for_bootstrap
from tests.processes.starting import start_bootstrap, start_join

LOSER = "madrid"
ROUNDS = 36
SHUFFLED_AFTER = 8
ALARM = f"the model is getting worse for {LOSER}"
_TRAINING = ("--sequence-length=64", "--batch-size=16", "--inner-steps=48", "--rounds=12")
_EVALUATED_PARAGRAPHS = 64
_DATASET = """
[[dataset]]
name = "{name}"
files = ["{name}.jsonl"]
label = "sovereign"
residency = "{member.country}"
licence = "GPL-3.0-or-later"
language = "{member.language}"
uses = ["{use}"]
scores = true
"""


def write_paragraphs(path: Path, pairs: list[Pair]) -> None:
    path.write_text("".join(json.dumps({"text": pair.answer}) + "\n" for pair in pairs))


def write_texts() -> None:
    """Write each member's data folder, with a policy that shares both scores."""
    texts = fetch_conversations()
    for member in MEMBERS:
        folder = Path(f"{member.name}-text")
        folder.mkdir()
        write_paragraphs(folder / "training.jsonl", texts[member.name].train)
        write_paragraphs(folder / "evaluation.jsonl", texts[member.name].held_out[:_EVALUATED_PARAGRAPHS])
        training = _DATASET.format(name="training", member=member, use="shared-base")
        evaluation = _DATASET.format(name="evaluation", member=member, use="evaluation")
        (folder / "policy.toml").write_text(f"version = 2\n{training}{evaluation}")


def shuffle_characters(path: Path) -> None:
    generator = random.Random(0)
    paragraphs = [json.loads(line)["text"] for line in path.read_text().splitlines()]
    shuffled = ["".join(generator.sample(text, len(text))) for text in paragraphs]
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in shuffled))


def start_members(stack: ExitStack, invitations: dict[str, str], *options: str) -> dict[str, Peer]:
    return {
        name: start_join(stack, Path(name).absolute(), invitation, f"--data={name}-text", "--yes", *options)
        for name, invitation in invitations.items()
    }


def finish_phase(peers: dict[str, Peer], last_round: int) -> dict[str, Any]:
    """Wait until the peers have stopped, and return their scoreboard and their alarms."""
    for name, peer in peers.items():
        exit_code = peer.end()
        Path(f"{name}-{last_round}.txt").write_text(peer.output)
        assert exit_code == 0, peer.output

    boards = [read_scoreboard(peer.state) for peer in peers.values()]
    rows = run_json("watch", "--events=berlin")["scores"]
    has_last_scores = [row["round"] for row in rows] == [last_round] * 2 * len(MEMBERS)
    return {
        "scores": rows,
        "all_have_the_last_scores": has_last_scores and all(board == boards[0] for board in boards),
        "alarms": {
            name: [[alarm.member, alarm.round] for alarm in peer.events_of(events.MemberScoreWorsened)]
            for name, peer in peers.items()
        },
        "screens_with_the_alarm": sum(ALARM in peer.output for peer in peers.values()),
    }


def check_dashboard(executable: str, url: str) -> str:
    """Check the page in a wide and a narrow window, keep its pictures, and return its text."""
    with chromium.Browser(executable) as browser:
        for width, is_dark in ((WIDE, False), (PHONE, True)):
            browser.open(url, width, 900, dark=is_dark)
            browser.wait_for("document.body.dataset.round")
            chromium.save(browser.picture(), Path(f"dashboard-{width}.png"))
            chromium.save(browser.picture(whole=True), Path(f"dashboard-{width}-whole.png"))
            assert browser.read("document.documentElement.scrollWidth") <= width
            assert not browser.read(checks.cut_off("#scores"))
            faint_texts = browser.read(checks.CONTRAST)
            assert not faint_texts, faint_texts
            assert not browser.problems, browser.problems
        return browser.read("document.body.innerText")


def found_run() -> None:
    members = [f"--member={member.name}={member.country}" for member in MEMBERS]
    model = write_model_config(Path(), hidden_size=48, intermediate_size=128)
    run_json("found", "run", "--name=manuals", "--secure", "--no-votes", "--config", model, *members, *_TRAINING)


def measure(stack: ExitStack, executable: str) -> dict[str, Any]:
    server = start_bootstrap(stack, Path("server").absolute(), "run/charter.toml", "--json")
    invitations = wait_for_bootstrap(server)["invitations"]

    print("training on real text", file=sys.stderr)
    control = finish_phase(start_members(stack, invitations, f"--max-rounds={SHUFFLED_AFTER}"), SHUFFLED_AFTER)

    print(f"training with nonsense at {LOSER}", file=sys.stderr)
    shuffle_characters(Path(f"{LOSER}-text/training.jsonl"))
    peers = start_members(stack, invitations, f"--max-rounds={ROUNDS}")
    as_paris = (Path("server/invite").read_text(), "--identity=paris-member.key")
    dashboard = RunningCommand("dashboard", *as_paris, "--port=0", "--json")
    stack.callback(dashboard.kill)
    peers["paris"].wait_for_round(SHUFFLED_AFTER + 1)
    live_view = json.loads(run_as_process("watch", *as_paris, "--json").stdout)
    shuffled = finish_phase(peers, ROUNDS)

    watch_text = run_in_process("watch", "--events=berlin", "--once").stdout
    Path("watch.txt").write_text(watch_text)
    dashboard_text = check_dashboard(executable, wait_for_bootstrap(dashboard)["url"])
    named_by_peers = [{member for member, _ in alarms} for alarms in shuffled["alarms"].values()]
    bars = {
        "no alarm on real text": not any(control["alarms"].values()),
        "every peer names the loser, and nobody else": named_by_peers == [{LOSER}] * len(MEMBERS),
        "every screen shows the alarm": shuffled["screens_with_the_alarm"] == len(MEMBERS),
        "watch and the dashboard show it": ALARM in watch_text and ALARM in dashboard_text,
        "an observer gets all members' scores": {row["member"] for row in live_view["scores"]} == set(peers),
        "the last scores reach all": control["all_have_the_last_scores"] and shuffled["all_have_the_last_scores"],
    }
    entries = [entry for entry in peers["berlin"].ledger() if entry["kind"] in ("scores", "passed-scores")]
    return {
        "parameters": live_view["run"]["parameters"],
        "control": control,
        "shuffled": shuffled,
        "score_bytes_sent_by_berlin": sum(entry["bytes"] for entry in entries),
        "bars": bars,
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.scoreboard", description=__doc__)
    parser.add_argument("--folder", type=Path, default=Path("out/scoreboard"), help="a new folder")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    executable = chromium.find()
    if executable is None:
        parser.error(chromium.MISSING)
    if options.folder.exists():
        parser.error(f"{options.folder} exists: delete it, or give another --folder")

    options.folder.mkdir(parents=True)
    with chdir(options.folder), ExitStack() as stack:
        write_texts()
        found_run()
        result = {"command": parser.prog, "machine": fingerprint()} | measure(stack, executable)
    print(to_json(result))
    if options.out:
        options.out.write_text(to_json(result) + "\n")
    return 0 if all(result["bars"].values()) else 1


if __name__ == "__main__":
    sys.exit(main())
