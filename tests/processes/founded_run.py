"""A run that was founded with `tapestry found`, and its real server and peers."""

import json
import shlex
from contextlib import ExitStack
from pathlib import Path

from tests.processes.commands import STAND_IN_TRAINER, Peer, run_json, wait_for_bootstrap
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import TINY_MODEL, write_labelled_text


class FoundedRun:
    """An open run, and its machines."""

    def __init__(self, folder: Path, stack: ExitStack, *more: object) -> None:
        self.folder = folder
        self._stack = stack
        self.invite = ""
        (folder / "model.json").write_text(json.dumps(TINY_MODEL | {"max_position_embeddings": 256}))
        made = run_json("found", folder / "run", "--name", "x", "--config", folder / "model.json", "--open", *more)
        _, *self._next = shlex.split(made["next"])
        self._data = write_labelled_text(folder / "data", "ada")

    def bootstrap(self, *more: object) -> Peer:
        node = self._start("server", *self._next, "--json", *more)
        self.invite = wait_for_bootstrap(node)["invite"]
        return node

    def join(self, name: str, *more: object) -> Peer:
        return self._start(name, "join", self.invite, *more)

    def train(self, name: str, *more: object) -> Peer:
        return self.join(name, "--data", self._data, *STAND_IN_TRAINER, *more)

    def _start(self, name: str, command: str, *words: object) -> Peer:
        peer = Peer(self.folder / name, *words, "--listen", LOOPBACK, subcommand=command)
        self._stack.callback(peer.kill)
        return peer
