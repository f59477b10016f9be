"""`make lab NAME=counts`: checks that all screens count alike when one of four peers is killed and another is paused.

The peers train a tiny model in a public run. The lab reads a peer's terminal, `status`, the terminal of `watch`, and
the data of the dashboard and the page. It notes how long each takes to show the truth, also once no peer trains any
more. Exit code 1 if one never does.
"""

import argparse
import json
import re
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack, chdir, closing
from pathlib import Path
from typing import Any

from benchmarks.harness import fingerprint, print_progress, to_json
from benchmarks.python_reference import reference_pages
from tests.processes.charters import write_model_config
from tests.processes.commands import Peer, RunningCommand, kill_all_processes, run_json, wait_for, wait_for_bootstrap
from tests.processes.conftest import LOOPBACK
from tests.processes.emulated_terminal import EmulatedTerminal
from tests.processes.starting import start_bootstrap

NAMES = ("oslo", "nairobi", "recife", "kyoto")
_LIMIT_S = 150.0
Checks = dict[str, Callable[[], bool]]


class Screens:
    """A run of four peers, and everything that shows it."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        Path("text").mkdir()
        Path("text/python.txt").write_text("\n".join(reference_pages()), "utf-8")
        run_json("corpus", "pack", "text", "--out=packed", "--licence=PSF-2.0", "--vocabulary=512")
        plan = ("--config", write_model_config(Path()), "--tokens=100M", "--round-seconds=3", "--sequence-length=32")
        run_json("found", "run", "--name=counts", "--public", "--corpus=packed", *plan)
        invite = wait_for_bootstrap(start_bootstrap(stack, Path("server"), "run/charter.toml", "--json"))["invite"]

        self._terminals = {name: stack.enter_context(closing(EmulatedTerminal(100, 60))) for name in (*NAMES, "watch")}
        self.peers = {name: self._join(name, invite) for name in NAMES}
        wait_for("a round", lambda: all(peer.round for peer in self.peers.values()))

        self._start("watch", invite, terminal=self._terminals["watch"])
        self._dashboard_url = wait_for_bootstrap(self._start("dashboard", invite, "--port=0", "--json"))["url"]
        self._page_url = wait_for_bootstrap(self._start("page", invite, "--serve=0", "--state=page", "--json"))["url"]

    def _join(self, name: str, invite: str) -> Peer:
        terminal = self._terminals[name]
        options = (invite, "--yes", f"--name={name}", f"--listen={LOOPBACK}")
        peer = Peer(Path(name), *options, subcommand="join", terminal_fd=terminal.fd, environment=terminal.environment)
        self._stack.callback(kill_all_processes, peer)
        return peer

    def _start(self, *arguments: object, terminal: EmulatedTerminal | None = None) -> RunningCommand:
        if terminal is None:
            command = RunningCommand(*arguments)
        else:
            command = RunningCommand(*arguments, terminal_fd=terminal.fd, environment=terminal.environment)
        self._stack.callback(kill_all_processes, command)
        return command

    def shows(self, terminal: str, pattern: str) -> bool:
        return re.search(pattern, "\n".join(self._terminals[terminal].lines)) is not None

    def dashboard(self) -> Any:
        return _fetch_json(self._dashboard_url, "view")

    def page(self) -> Any:
        return _fetch_json(self._page_url, "page.json")

    def counts_are(self, *, training: int, lost: int, paused: int) -> Checks:
        """Return a check for each screen. A peer and the page count only those that train."""

        def dashboard_counts() -> tuple[int, ...]:
            totals = self.dashboard()["totals"]
            return totals["trainers"], totals["live_trainers"], totals["lost_trainers"], totals["left_trainers"]

        in_watch = f"{training} of {len(NAMES)} peers live"
        if lost:
            in_watch += f" · peers lost: {lost} · paused or stopped: {paused}"
        return {
            "join": lambda: self.shows("oslo", rf"\b{training} peers\b"),
            "status": lambda: run_json("status", "oslo")["peers"][0]["progress"]["peers"] == training,
            "watch": lambda: self.shows("watch", in_watch),
            "dashboard": lambda: dashboard_counts() == (len(NAMES), training, lost, paused),
            "page": lambda: (self.page()["peers"], self.page()["training"]) == (len(NAMES), training),
        }

    def looks_stalled(self) -> Checks:
        return {
            "watch": lambda: self.shows("watch", "Stalled"),
            "dashboard": lambda: self.dashboard()["status"][0] == "Stalled",
            "page": lambda: self.page()["state"] == "paused",
        }

    def print_terminals(self) -> None:
        for name, rows in (("oslo", slice(-8, None)), ("watch", slice(12))):
            print_progress("\n".join([f"--- {name}", *self._terminals[name].lines[rows]]))


def _fetch_json(site: str, name: str) -> Any:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"{site.rstrip('/')}/{name}", timeout=30) as answer:
        return json.load(answer)


def seconds_until_true(checks: Checks) -> dict[str, int | None]:
    """Return for each screen the time from which it has stayed true until all were, or None if it is not in time."""
    began_s = time.monotonic()
    seconds: dict[str, int | None] = dict.fromkeys(checks)
    while None in seconds.values() and time.monotonic() - began_s < _LIMIT_S:
        for name, is_true in checks.items():
            if not is_true():
                seconds[name] = None
            elif seconds[name] is None:
                seconds[name] = round(time.monotonic() - began_s)
        time.sleep(1)
    return seconds


def measure() -> dict[str, dict[str, int | None]]:
    with ExitStack() as stack:
        screens = Screens(stack)
        seconds = {"four peers": seconds_until_true(screens.counts_are(training=4, lost=0, paused=0))}
        screens.print_terminals()

        kill_all_processes(screens.peers["recife"])
        run_json("pause", "--state=nairobi")
        seconds["one killed, one paused"] = seconds_until_true(screens.counts_are(training=2, lost=1, paused=1))
        screens.print_terminals()

        for name in ("oslo", "kyoto"):
            kill_all_processes(screens.peers[name])
        seconds["no peer left"] = seconds_until_true(screens.looks_stalled())
        screens.print_terminals()
    return seconds


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()

    result: dict[str, Any] = {"command": "python -m tests.lab.counts", "machine": fingerprint()}
    with tempfile.TemporaryDirectory() as scratch, chdir(scratch):
        seconds = measure()
    result["seconds_until_true"] = seconds
    result["bars"] = {situation: None not in by_screen.values() for situation, by_screen in seconds.items()}

    text = to_json(result)
    print(text)
    if options.out:
        options.out.parent.mkdir(parents=True, exist_ok=True)
        options.out.write_text(text + "\n")
    return 0 if all(result["bars"].values()) else 1


if __name__ == "__main__":
    sys.exit(main())
