"""A run with a large model, whose charter, keys and passports come from the commands that a founder types."""

import json
from collections.abc import Sequence
from pathlib import Path

from tests.lab.gpu.models import config_of
from tests.processes.commands import Peer, RunningCommand, run_as_process, wait_for
from tests.processes.credentials import write_labelled_text

LOOPBACK = "/ip4/127.0.0.1/tcp/0"
LIMIT_S = 900.0
"""Seconds for one command on a large model."""


class LargeRun:
    """One member with one peer for each name, all in one region."""

    def __init__(self, folder: Path, names: Sequence[str], *, millions: int, more: Sequence[str] = ()) -> None:
        self._folder = folder
        self.charter = folder / "charter.toml"
        self._bootstrap: RunningCommand | None = None
        config = folder / "model.json"
        config.write_text(json.dumps(config_of(millions)))
        members = {name: _run_for_output("keys", "new", folder / f"{name}.member") for name in names}
        peers = {name: _run_for_output("keys", "new", folder / f"{name}.key") for name in names}
        _run_for_output(
            *("charter", "new", self.charter, "--name", "large", "--config", config, "--region", "eu=DE"),
            *(word for name, key in members.items() for word in ("--member", f"{name}={key}")),
            *(word for name, key in peers.items() for word in ("--genesis", f"{name}={key}")),
            *("--founder", members[names[0]], "--inner-steps", 1, "--batch-size", 1, "--sequence-length", 32, *more),
        )
        _run_for_output("charter", "sign", self.charter, "--identity", folder / f"{names[0]}.member")
        for name, key in peers.items():
            argv = ("--charter", self.charter, "--identity", folder / f"{name}.member", "--peer", key)
            _run_for_output("passport", "issue", folder / f"{name}.pass", *argv, "--jurisdiction", "DE")
            write_labelled_text(folder / f"{name}-data", name)

    def start_bootstrap(self) -> str:
        """Starts the bootstrap node; returns the address to join."""
        running = self._bootstrap = RunningCommand(
            *("bootstrap", "--json", "--charter", self.charter, "--listen", LOOPBACK),
            *("--state", self._folder / "bootstrap"),
        )

        def is_up() -> bool:
            assert running.is_running, running.stderr
            return "\n" in running.stdout

        wait_for("the bootstrap node", is_up, LIMIT_S)
        return json.loads(running.stdout)["join"]

    def start(self, name: str, join: str, *more: object) -> Peer:
        folder = self._folder
        return Peer(
            folder / f"state-{name}",
            *("--join", join, "--listen", LOOPBACK, "--identity", folder / f"{name}.key"),
            *("--passport", folder / f"{name}.pass", "--data", folder / f"{name}-data", *more),
        )

    def end(self) -> None:
        if self._bootstrap is not None:
            self._bootstrap.kill()


def _run_for_output(*argv: object) -> str:
    """The output of a command that has succeeded."""
    done = run_as_process(*argv, limit_s=LIMIT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()
