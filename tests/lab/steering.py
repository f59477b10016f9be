"""Checks that a founder can ban an owner, undo a ruinous learning rate and finish the run: `make lab NAME=steering`.

A server and three volunteers with built-in trainers learn German from scratch. The founder types only the lines that
the screens show. One volunteer's means are negated, and later the founder raises the rate far too much.
Exit code 1 if a bar is missed.
"""

import argparse
import json
import re
import shlex
import sys
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack, chdir
from pathlib import Path
from typing import Any

from benchmarks.harness import fingerprint
from swarm import events
from tests.faulty_owner import RealOwnerFault
from tests.lab.continued.peers import run_tapestry
from tests.lab.continued.texts import LICENCES, write_texts
from tests.processes.commands import Peer, run_as_process, wait_for, wait_for_bootstrap
from tests.processes.conftest import LOOPBACK
from tests.summary import report_bars

LIMIT_S = 1200.0
KEY = "run-founder.key"
MODEL = {
    "model_type": "llama",
    "vocab_size": 1024,
    "hidden_size": 128,
    "intermediate_size": 352,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "max_position_embeddings": 256,
    "tie_word_embeddings": True,
}
"""It has four chunks, so that every peer owns one."""
SOUND_LOSS = 5.6
"""The held-out loss at which the fault begins."""
RATES = (0.039, 0.38)
"""`run set` refuses to raise a rate more than tenfold at once."""


class SteeredRun:
    """A server, two honest volunteers, and one whose means can be made faulty."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.fault = RealOwnerFault(Path("fault").absolute())
        self.server = self.start("server", "bootstrap", "--charter", "run/charter.toml", "--json")
        self.invite: str = wait_for_bootstrap(self.server)["invite"]
        self.honest = [self.start(name, "join", self.invite) for name in ("first", "second")]
        self.faulty = self.start("faulty", "join", self.invite, environment=self.fault.environment)

    def start(self, name: str, command: str, *argv: object, environment: Mapping[str, str] | None = None) -> Peer:
        peer = Peer(Path(name).absolute(), *argv, "--listen", LOOPBACK, subcommand=command, environment=environment)
        self._stack.callback(lambda: Path(f"screen-{name}.txt").write_text(peer.stdout + peer.stderr))
        self._stack.callback(peer.kill)
        return peer

    def await_line(self, command: str, *, min_screens: int) -> list[str]:
        """Wait until so many honest peers' screens recommend one command, and return its argv."""
        pattern = re.compile(rf"tapestry (run {command} INVITE --identity KEY (?:--before )?\w+)")
        screens = (self.server, *self.honest)

        def lines() -> list[str]:
            matches = [pattern.search(screen_of(peer)) for peer in screens]
            return [match[1] for match in matches if match]

        wait_for(f"the line for {command}", lambda: len(lines()) >= min_screens, LIMIT_S)
        (line,) = set(lines())
        return shlex.split(line.replace("INVITE", self.invite).replace("KEY", KEY))

    def unseen_loss(self, name: str) -> float:
        """Export the newest model by the invite, and return its loss on unseen text."""
        run_tapestry("export", self.invite, "--out", name)
        return score(name)


def screen_of(peer: Peer) -> str:
    return " ".join((peer.stdout + peer.stderr).split())


def score(model: str) -> float:
    return round(run_tapestry("eval", model, "--text", "unseen-german", "--max-tokens", 8192)["loss"], 3)


def play(run: SteeredRun) -> dict[str, Any]:
    """Ban the faulty owner, ruin and roll back the run, and finish it. Return the figures and the bars."""
    first = run.honest[0]
    staying = (run.server, *run.honest)
    for peer in (*run.honest, run.faulty):
        wait_for("a counted update", lambda peer=peer: bool(peer.events_of(events.FirstCounted)), LIMIT_S)
    wait_for("a sound model", lambda: first.events_of(events.HeldOutLoss)[-1].loss < SOUND_LOSS, LIMIT_S)
    false_alarms = sum(
        len(peer.events_of(kind)) for peer in staying for kind in (events.LossJumped, events.OwnerRefused)
    )

    run.fault.set(-1)
    # Only the voters that have recomputed the wrong mean name its owner, who then owns no more chunks.
    banned = run_tapestry(*run.await_line("ban", min_screens=1))["banned"]
    faulty_exit = run.faulty.end(limit_s=LIMIT_S)

    rises = [run_tapestry("run", "set", run.invite, "--identity", KEY, "--inner-lr", rate) for rate in RATES]
    going_back = run.await_line("rollback", min_screens=len(staying))
    (jump,) = run.server.events_of(events.LossJumped)
    watched = " ".join(run_as_process("watch", run.invite, "--once").stdout.split())
    run_tapestry("page", run.invite, "--out", "site", "--state", "page")
    unseen = {"damaged": run.unseen_loss("damaged")}

    back = run_tapestry(*going_back)
    for peer in staying:
        peer.wait_for(events.LossRecovered)
    run_tapestry("export", run.server.state, "--round", back["round"], "--out", "restored")
    unseen["restored"] = score("restored")

    last = run_tapestry("run", "finish", run.invite, "--identity", KEY, "--rounds", 12)["last_round"]
    exits = [peer.end(limit_s=LIMIT_S) for peer in staying]
    again = run.start("server", "bootstrap", "--charter", "run/charter.toml", "--json")
    run.invite = wait_for_bootstrap(again)["invite"]
    unseen["final"] = run.unseen_loss("final")
    folders = (Path("final"), *(peer.state / "final-model" for peer in staying))
    line = f"--before {jump.good_round + 1}"
    return {
        "fault_from_round": rises[0]["from_round"],
        "jump": jump,
        "rollback": {key: back[key] for key in ("round", "lost_rounds", "lost_tokens")},
        "last_round": last,
        "unseen_loss": unseen,
        "bars": {
            "the sound run raises no alarm and refuses no mean": not false_alarms,
            "watch and the public page show the alarm": line in watched and line in Path("site/index.html").read_text(),
            "a screen names the faulty peer, and the ban ends it": (banned, faulty_exit) == ([run.faulty.id], 1),
            "the rollback undoes the damage": unseen["restored"] < unseen["damaged"] - 0.25,
            "the rollback takes the rate back": back["inner_lr"] < RATES[-1],
            "the run learns on after the rollback": unseen["final"] < unseen["restored"],
            "the finish ends every peer": exits == [0] * len(staying),
            "all exports are one model": len({(folder / "model.safetensors").read_bytes() for folder in folders}) == 1,
        },
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path, help="an empty folder that keeps the run and the machines' screens")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    result: dict[str, Any] = {"command": "python -m tests.lab.steering", "machine": fingerprint()}
    with tempfile.TemporaryDirectory() as scratch, chdir(options.folder or scratch), ExitStack() as stack:
        write_texts(Path.cwd())
        Path("model.json").write_text(json.dumps(MODEL))
        run_tapestry(
            "corpus", "pack", "german", "--out", "packed", "--vocabulary", 1024, "--licence", LICENCES["german"]
        )
        founded = run_tapestry(
            "found",
            "run",
            "--name",
            "German",
            "--corpus",
            "packed",
            "--open",
            "--keep-training",
            "--config",
            "model.json",
        )
        result |= {"parameters": founded["parameters"], **play(SteeredRun(stack))}
    return report_bars(options.out, result)


if __name__ == "__main__":
    sys.exit(main())
