"""A small real swarm to look at: three peers in two regions, a bootstrap node, and an observer's credentials."""

import json
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from swarm.charter import passport as passports
from swarm.charter.documents import write_document
from swarm.charter.manifest import Training
from swarm.clock import unix_s
from swarm.errors import PassportError
from swarm.identity.key import Identity
from swarm.telemetry.view import View
from tests.processes import credentials
from tests.processes.commands import COMMAND, RunningCommand, wait_for
from tests.processes.conftest import Bootstrap, Fleet
from tests.processes.credentials import Credentials

MODEL = credentials.TINY_MODEL | {"hidden_size": 64, "intermediate_size": 172, "num_hidden_layers": 2}
TRAINING = Training(inner_steps=24, batch_size=4, sequence_length=64)


@dataclass(frozen=True)
class ObserverCredentials:
    """The files for `--identity` and `--passport`."""

    identity: Path
    passport: Path

    def options(self) -> list[object]:
        return ["--identity", self.identity, "--passport", self.passport]


def observer_credentials(run_credentials: Credentials, folder: Path) -> ObserverCredentials:
    """A key and an observer's passport of one of the members."""
    folder.mkdir(parents=True, exist_ok=True)
    key = Identity.generate()
    observer = ObserverCredentials(folder / "observer.key", folder / "observer.passport")
    key.save(observer.identity)
    member = run_credentials.members["ada"]
    expires_s = run_credentials.charter.run.expires
    signed = passports.issue(member, run_credentials.charter, key.peer_id, "DE", expires_s, unix_s(), "observer")
    write_document(observer.passport, passports.encode(signed), PassportError)
    return observer


@contextmanager
def small_swarm(folder: Path, archive: Sequence[str] = ()) -> Iterator[tuple[Fleet, str]]:
    """Three peers that train, and the address to join or watch them at; a round takes about a second.

    `archive` names the peers that keep all means from the beginning.
    """
    run_credentials = Credentials(folder / "credentials", model=MODEL, training=TRAINING)
    bootstrap = Bootstrap(run_credentials, folder / "bootstrap")
    fleet = Fleet(run_credentials, bootstrap, folder / "fleet")
    try:
        for name in archive:
            fleet.start(name, "--archive")
        yield fleet.start_all(), bootstrap.start()
    finally:
        fleet.end()
        bootstrap.kill()


class Dashboard:
    """`tapestry dashboard` on a free port."""

    def __init__(self, *argv: object, command: Sequence[str] = COMMAND) -> None:
        self.running = RunningCommand("dashboard", "--json", "--port", 0, *argv, command=command)

        def is_up() -> bool:
            assert self.running.is_running, self.running.stderr
            return "\n" in self.running.stdout

        wait_for("the dashboard", is_up)
        self.url: str = json.loads(self.running.stdout)["url"]

    def view(self) -> View:
        """The view that the dashboard shows now."""
        import msgspec

        with urllib.request.urlopen(self.url + "view", timeout=20) as answer:
            return msgspec.json.decode(answer.read(), type=View)

    def close(self) -> None:
        self.running.process.kill()
        self.running.process.wait()
