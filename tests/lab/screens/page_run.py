"""A real run with two pages: one is served from the invite, and one is written from the bootstrap node's folder."""

import json
import signal
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import msgspec

from peers.tools.page.figures import Figures
from swarm import events
from tests.lab.continued.texts import LICENCES, write_texts
from tests.processes.commands import Peer, RunningCommand, run_json, wait_for, wait_for_bootstrap
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import TINY_MODEL

MACHINES = (("attic-tower", "DE"), ("kitchen-laptop", "BR"), ("ящик-под-столом", "KZ"))
TOY = TINY_MODEL | {"hidden_size": 64, "intermediate_size": 172, "num_hidden_layers": 2, "max_position_embeddings": 128}
RECIPE = (
    *("--tokens", "2M", "--days", 7, "--keep-training", "--round-seconds", 2),
    *("--sequence-length", 64, "--batch-size", 8, "--inner-lr", 0.003, "--warmup-steps", 30),
)
_LIMIT_S = 900.0


class RealRun:
    """Three built-in trainers teach a toy model Debian's English fortunes. `stack` ends all processes."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder = folder
        self._stack = stack
        self._peers = list[Peer]()
        folder.mkdir(parents=True)
        write_texts(folder)
        packing = ("--out", folder / "packed", "--licence", LICENCES["english"], "--vocabulary", 512)
        run_json("corpus", "pack", folder / "english", *packing)
        (folder / "model.json").write_text(json.dumps(TOY))
        argv = ("--config", folder / "model.json", "--corpus", folder / "packed", *RECIPE)
        argv += ("--description", "A toy model learns to write fortune cookies.", "--contact", "run@example.org")
        argv += ("--install-from", "https://example.org/tapestry.git")
        self._founded = run_json("found", folder / "run", "--name", "Fortunes", "--open", *argv)
        self._server = self._start("server", "bootstrap", "--charter", self._founded["charter"], "--json")
        self.invite: str = wait_for_bootstrap(self._server)["invite"]
        self._pages = [
            RunningCommand("page", *argv, "--state", folder / "page", "--json")
            for argv in ((self.invite, "--serve", 0), (self._server.state, "--out", folder / "site", "--follow"))
        ]
        for page in self._pages:
            stack.callback(page.kill)
        self.url, _ = (wait_for_bootstrap(page)["url"] for page in self._pages)
        self._await("no round yet", lambda figures: figures.state == "waiting")

    def train(self, tokens: int) -> None:
        self._peers = [self._join(number, "--name", name) for number, (name, _) in enumerate(MACHINES)]
        self._await("the tokens", lambda figures: figures.tokens >= tokens and figures.training == len(MACHINES))

    def steer(self) -> None:
        """One volunteer withdraws its name. The founder bans another, rolls the run back, and finishes it."""
        _, banned, leaving = self._peers
        assert leaving.end(signal.SIGINT) == 0, leaving.stderr
        again = self._join(2, "--no-trainer", "--name", "")
        again.wait_for(events.Note, lambda note: "keeps no name" in note.text)
        self._await("the withdrawal", lambda figures: sum(bool(peer.name) for peer in figures.credit) == 2)
        founder = (self.invite, "--identity", self._founded["identity"])
        run_json("run", "ban", *founder, MACHINES[1][0])
        self._await("the ban", lambda figures: [peer.peer for peer in figures.credit if peer.is_banned] == [banned.id])
        back = run_json("run", "rollback", *founder, "--before", self._server.round - 5)
        self._await(
            "the rollback", lambda figures: [rollback.round for rollback in figures.rollbacks] == [back["round"]]
        )
        run_json("run", "finish", *founder, "--rounds", 3)
        self._await("the end", lambda figures: figures.state == "finished")
        served, written = self._read_both_pages()
        assert (served.credit, served.curve) == (written.credit, written.curve)
        assert 0.9 * served.tokens < sum(peer.tokens for peer in served.credit) <= served.tokens

    def end(self) -> None:
        assert [page.end(signal.SIGINT) for page in self._pages] == [0, 0], [page.stderr for page in self._pages]

    def _join(self, number: int, *more: object) -> Peer:
        return self._start(f"peer-{number}", "join", self.invite, "--yes", "--jurisdiction", MACHINES[number][1], *more)

    def _start(self, name: str, command: str, *argv: object) -> Peer:
        peer = Peer(self._folder / name, *argv, "--listen", LOOPBACK, subcommand=command)
        self._stack.callback(peer.kill)
        return peer

    def _read_both_pages(self) -> list[Figures]:
        assert all(page.is_running for page in self._pages), [page.stderr for page in self._pages]
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{self.url}page.json") as answer:
            both = answer.read(), (self._folder / "site/page.json").read_bytes()
        return [msgspec.json.decode(data, type=Figures) for data in both]

    def _await(self, what: str, condition: Callable[[Figures], bool]) -> None:
        wait_for(f"{what} on both pages", lambda: all(map(condition, self._read_both_pages())), _LIMIT_S)
