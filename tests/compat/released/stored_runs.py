"""More small runs of a release, each in runs/COMMIT-KIND.tar.xz. `write_runs.py` makes them.

    found      an open run of `tapestry found`, with rounds by the clock, a corpus, and one `run set`. The bootstrap
               node `server` is an auxiliary peer. The volunteer `ada` has text of her own, and `bo` takes the corpus.
    secure     secure sums of three members. `cy` was killed after its vote in a round, and before that round's record.
    adapter    a LoRA adapter on the frozen weights in `model`, with the auxiliary peer `server` and the volunteer `ada`
    consortium secure sums of three members, who joined by invitation (since 0.10)
    gateway    the gateway `ada` with its folder `shared`, and the release's own code for the cluster's job (since 0.10)
    governed   a consortium after an admission, an expulsion, a key change and a rollback (since 0.11). See
               `write_governed.py` for its history, and for what release 0.11 made of it.

Each archive holds the run's documents, keys and text, a state folder for each process, and:

    commands.json    the command of each state folder, with paths relative to the run's folder; `server` comes first
    job.json         the command of the cluster's job, if the run has one
    decided.json     what the members of a governed run have decided, and the rules that follow from it
    export           the release's export of the state folder `ada`, with a signed lineage
    expected.json    the release's reports on the charter, and on the ledger and the model of each peer

This module knows the product only by its command line and its files.
"""

import fcntl
import json
import signal
import sys
import tarfile
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path
from typing import Any

from tests.processes.commands import Peer, RunningCommand, wait_for_bootstrap
from tests.processes.conftest import LOOPBACK

RUNS = Path(__file__).with_name("runs")
SUFFIX = ".tar.xz"
SERVER = "server"
"""State folder of the bootstrap node."""
INVITE = "INVITE"
"""The placeholder in a stored command for the invite that the bootstrap node prints."""
CHARTER = "run/charter.toml"
JOB = "job.json"
DECIDED = "decided.json"
_SECURE_KINDS = ("secure", "consortium", "governed")
_ON_LOOPBACK = {"GLOO_SOCKET_IFNAME": "lo", "PET_LOCAL_ADDR": "127.0.0.1"}


def stored_runs() -> list[str]:
    """Names of all archives, as COMMIT-KIND."""
    return sorted(path.name.removesuffix(SUFFIX) for path in RUNS.glob(f"*{SUFFIX}"))


def relink(folder: Path, target: Callable[[Path], Path | str]) -> None:
    """Rewrites every symbolic link. A node links frozen weights by absolute paths, which tarfile does not unpack."""
    for link in [path for path in folder.rglob("*") if path.is_symlink()]:
        new = target(link)
        link.unlink()
        link.symlink_to(new)


class StoredRun:
    """The folder of one run."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.kind = folder.name
        self.commands: dict[str, list[str]] = json.loads((folder / "commands.json").read_text())
        self.shut_out = ("di", "eva") if self.kind == "governed" else ()
        """State folders of peers that took no part in the last rounds. `test_governed.py` covers them."""
        without_model = (SERVER, *self.shut_out) if self.kind in _SECURE_KINDS else ()
        self.peers = [state for state in self.commands if state not in without_model]
        """State folders with the newest model. The bootstrap node of a secure run only lets peers in."""
        self.export_format = "peft" if self.kind == "adapter" else "hf"

    @classmethod
    def unpack(cls, name: str, into: Path) -> StoredRun:
        """Unpacks a run below `into`, with absolute links as the release made them."""
        with tarfile.open(RUNS / f"{name}{SUFFIX}") as archive:
            archive.extractall(into, filter="data")
        folder = into / name.partition("-")[2]
        relink(folder, Path.resolve)
        return cls(folder)

    @property
    def expected(self) -> dict[str, Any]:
        return json.loads((self.folder / "expected.json").read_text())

    @property
    def decided(self) -> dict[str, Any]:
        return json.loads((self.folder / DECIDED).read_text())

    def committed(self, state: str) -> dict[int, str]:
        """State digests by round, from the events in a state folder, without the rounds that it has abandoned."""
        lines = (self.folder / state / "events.jsonl").read_text().splitlines()
        digests: dict[int, str] = {}
        for line in lines:
            event = json.loads(line)["event"]
            if event["event"] == "RoundCommitted":
                digests[event["round"]] = event["state_digest"]
            elif event["event"] == "ChainSwitched":
                digests = {number: digest for number, digest in digests.items() if number <= event["fork_round"]}
        return digests

    @contextmanager
    def alone(self) -> Iterator[None]:
        """Waits until no other test runs a copy of this run.

        Copies have the same keys and remember the same ports, so their peers would find each other.
        """
        with (Path(tempfile.gettempdir()) / f"tapestry-stored-run-{self.kind}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    @contextmanager
    def running(
        self, more: Mapping[str, Sequence[str]] | None = None, *, without: Collection[str] = ()
    ) -> Iterator[dict[str, Peer]]:
        """Starts every command, on a free port unless it names one.

        Args:
            more: Further options, by state folder.
            without: The state folders whose commands are not started.
        """
        started: dict[str, Peer] = {}
        with self.alone(), chdir(self.folder), ExitStack() as stack:
            for state in self.commands:
                if state in without:
                    continue
                started[state] = self.start(state, started, (more or {}).get(state, ()))
                stack.callback(started[state].kill)
                if state == SERVER:
                    wait_for_bootstrap(started[SERVER])  # the others need it to listen
            if (self.folder / JOB).exists():
                arguments = json.loads((self.folder / JOB).read_text())
                job = RunningCommand(*arguments, command=[sys.executable], environment=_ON_LOOPBACK)
                stack.callback(job.end, signal.SIGTERM)  # a killed torchrun would leave its ranks behind
            yield started

    def start(self, state: str, started: Mapping[str, Peer], more: Sequence[str] = ()) -> Peer:
        """Starts the command of one state folder within `running`, with further options. The caller ends it."""
        command, *argv = self.commands[state]
        argv = [wait_for_bootstrap(started[SERVER])["invite"] if word == INVITE else word for word in argv]
        argv += more
        if "--listen" not in argv:
            argv += ["--listen", LOOPBACK]
        return Peer(self.folder / state, *argv, subcommand=command)
