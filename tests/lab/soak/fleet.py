"""The real processes of a soak: a bootstrap node, and peers forked from the template, killed and started again.

The fleet knows which peers are alive, and notices peers that ended without being killed. `watch.py` reads their events.
"""

import os
import random
import signal
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from peers.data.handover import hand_over
from peers.machine.trainer_memory import TrainerSetup
from peers.training.config import TrainerConfig
from swarm.node.lifecycle.config import NodeConfig
from swarm.sovereignty.lattice import Restrictions
from tests.lab.soak.credentials import Credentials
from tests.lab.soak.family import NODE, STDERR, TRAINER
from tests.lab.soak.schedule import PARTS
from tests.lab.soak.template import Ended, Ready, Start, Started, Template
from tests.processes.commands import descendants, is_alive
from tests.processes.conftest import LOOPBACK, Bootstrap

READY_LIMIT_S = 600.0
_COMM = dict(zip(PARTS, (NODE, TRAINER, "p2pd"), strict=True))
_STDERR_SHOWN = 600


class Fleet:
    """All peers that were ever started, by name."""

    def __init__(self, folder: Path, credentials: Credentials, draw: random.Random) -> None:
        self.credentials = credentials
        self.folder = folder / "peers"
        self._draw = draw
        self.bootstrap = Bootstrap(credentials, folder / "bootstrap")
        self._template = Template(folder / "tmp")
        self._joins: list[str] = []
        self.pids: dict[str, int] = {}
        """Process ids of the families that run."""
        self._starting: set[str] = set()
        self.traced: frozenset[str] = frozenset()
        """Peers whose nodes report what their memory is made of."""
        self._killed: set[int] = set()
        self._dying: dict[str, list[int]] = {}
        """Processes that must be gone before a peer can come back."""
        self.known: set[str] = set()

    def open(self) -> None:
        """Starts the bootstrap node and waits for the template."""
        self._joins = [self.bootstrap.start()]
        messages = self._template.heard(READY_LIMIT_S)
        match messages:
            case [Ready(threads=1)]:
                return
            case _:
                raise AssertionError(f"the template is not ready, or no longer one thread: {messages}")

    @property
    def alive(self) -> set[str]:
        return set(self.pids) | self._starting

    @property
    def dead(self) -> set[str]:
        """Peers that can come back now."""
        remaining = {name: list(filter(is_alive, pids)) for name, pids in self._dying.items()}
        self._dying = {name: pids for name, pids in remaining.items() if pids}
        return self.known - self.alive - set(self._dying)

    def start(self, name: str, restart: Path | None = None) -> None:
        """Starts a peer, or starts it again on its state folder; with the founders' restart, if given."""
        credentials = self.credentials
        state = self.folder / name
        packed = self.folder / f"{name}.packed"
        handed = self.folder / f"{name}.list"
        for folder in (packed, handed):
            folder.mkdir(parents=True, exist_ok=True)
        node = NodeConfig(
            join=tuple(self._joins),
            state=str(state),
            listen=(LOOPBACK,),
            identity=str(credentials.key_path(name)),
            passport=str(credentials.passport_path(name)),
            restrictions=Restrictions(),
            restart=None if restart is None else str(restart),
        )
        trainer = TrainerConfig(
            parent_pid=0,
            control_fd=-1,
            shared_fd=-1,
            data=str(hand_over(credentials.trainer_data(name), handed)),
            packed=str(packed),
            options=TrainerSetup(seed=self._draw.getrandbits(31)),
            export=str(state / "shared-base"),
        )
        self.known.add(name)
        self._starting.add(name)
        self._template.start(Start(name, node, trainer, traced=name in self.traced))

    def kill(self, name: str, part: str | None = None) -> None:
        """SIGKILL, for a whole peer or one of its processes; the rest of it has to end by itself."""
        family = self.pids.pop(name)
        tree = [family, *descendants(family)]
        self._killed.add(family)
        self._dying[name] = tree
        victims = tree if part is None else [pid for pid in tree if comm(pid) == _COMM[part]] or [family]
        for pid in victims:
            with suppress(ProcessLookupError):  # its parent may have taken it along
                os.kill(pid, signal.SIGKILL)

    def forget(self, names: Iterable[str]) -> None:
        """Drops peers that were killed and lost their disks as well: they never come back."""
        self.known -= set(names)

    def listen(self, wait_s: float) -> None:
        """Reads the template's reports. Raises AssertionError for a peer that ended by itself."""
        for message in self._template.heard(wait_s):
            match message:
                case Started(name, pid):
                    self._starting.discard(name)
                    self.pids[name] = pid
                case Ended(pid, code):
                    for name, family in list(self.pids.items()):
                        assert family != pid, f"{name} ended by itself with code {code}: {self.stderr_tail(name)}"
                    self._killed.discard(pid)
                case Ready():
                    raise AssertionError("the template is ready a second time")
        assert self.bootstrap.running is not None and self.bootstrap.running.is_running, "the bootstrap node ended"

    def process(self, name: str, part: str) -> int | None:
        """The process id of a part of a living peer; None before it runs."""
        family = self.pids.get(name)
        tree = [] if family is None else descendants(family)
        return next((pid for pid in tree if comm(pid) == _COMM[part]), None)

    def stderr_tail(self, name: str) -> str:
        path = self.folder / name / STDERR
        return path.read_text(errors="replace")[-_STDERR_SHOWN:] if path.exists() else "nothing"

    def close(self) -> None:
        self._template.close()
        self.bootstrap.kill()


def comm(pid: int) -> str:
    """The name of a process; empty once it is gone."""
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except FileNotFoundError:
        return ""
