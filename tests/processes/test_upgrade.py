"""Tests upgrading a run that an earlier release has begun, with the same commands.

If the charter has `round_seconds`, the peers upgrade one by one, and both releases share rounds meanwhile. Otherwise
they upgrade together. The releases are taken from git, so these tests are skipped where the history is missing.
"""

import shlex
import shutil
import signal
from collections.abc import Collection, Iterable, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from swarm import events
from swarm.chain.records import Record
from swarm.chain.run import KEPT_ROUNDS
from swarm.net import wire
from swarm.versioning.serialization import CURRENT_RELEASE
from tests.compat.released.stored import FIRST
from tests.compat.released.stored_runs import INVITE, SERVER, StoredRun
from tests.lab.screens.swarm import Dashboard
from tests.long import LAB, lab_after
from tests.processes.commands import (
    COMMAND,
    STAND_IN_TRAINER,
    Peer,
    kill_all_processes,
    run_json,
    wait_for,
    wait_for_bootstrap,
)
from tests.processes.conftest import LOOPBACK, Bootstrap, free_port
from tests.processes.credentials import Credentials
from tests.processes.old_release import (
    QUICK_BUILD,
    RELEASE_0_8,
    RELEASE_0_9,
    RELEASE_0_10,
    RELEASE_0_11,
    install_release,
)
from tests.processes.starting import start_peer

FIRST_STAND_IN = Path(__file__).with_name("first_stand_in.txt")
"""A stand-in trainer for the first release. It has no `.py`, so that refactoring tools leave its old imports alone."""
NAMES = ("ada", "bo", "cy")


@pytest.fixture
def old_packages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder for an earlier release. The sandbox lets a trainer read libraries from a folder of this name."""
    monkeypatch.chdir(tmp_path)  # `python -m` would find this release's packages in the repository's folder
    return tmp_path / "site-packages"


def script_as_trainer(script: Path) -> tuple[str, str]:
    return ("--trainer", shlex.join(["python", str(script)]))


def wait_for_updates(peers: Collection[Peer], trainer_ids: Iterable[str]) -> int:
    """Wait until every peer has committed a new round with the updates of these trainers, and return the latest."""
    latest_round = max(peer.round for peer in peers)
    expected = set(trainer_ids)
    return max(peer.wait_for_updates_of(expected, after_round=latest_round).round for peer in peers)


def wait_until_leads_all_three(leader: Peer, after_round: int) -> None:
    """Wait until this peer has led a later round with all three peers in it."""

    def has_led() -> bool:
        rosters = leader.events_of(events.RosterReady)
        led_attempts = {(roster.round, roster.attempt) for roster in rosters if roster.leader == leader.id}
        for commit in leader.events_of(events.RoundCommitted):
            if commit.round > after_round and len(commit.peers) == 3 and (commit.round, commit.attempt) in led_attempts:
                return True
        return False

    wait_for(f"a round that {leader.state.name} leads", has_led)


def wait_for_dashboard(*arguments: object, remark: str, reporting: int) -> None:
    """Start a dashboard, and wait until it shows `remark` and the figures of `reporting` peers."""
    with closing(Dashboard(*arguments)) as dashboard:

        def is_shown() -> bool:
            with suppress(TimeoutError):  # it is still starting on a busy machine
                view = dashboard.view()
                return remark in " ".join(view.remarks) and view.totals.reporting_peers >= reporting
            return False

        wait_for(f"the figures of {reporting} peers, and the remark {remark!r}", is_shown)


def events_of_all_starts(peer: Peer, kind: type[events.Event]) -> list:
    """Return the events of one kind from every start on a peer's state folder, without lines that a kill has torn."""
    lines = (peer.state / "events.jsonl").read_bytes().splitlines()
    logged = (events.decode_line(line).event for line in lines if line.endswith(b"}}"))
    return [event for event in logged if isinstance(event, kind)]


def stop_and_check_one_chain(peers: Sequence[Peer]) -> None:
    """Stop the peers, and check that no round has had two states or two records, and that chains and ledgers verify."""
    for peer in reversed(peers):
        assert peer.end(signal.SIGINT) == 0, peer.stderr

    digests: dict[int, set[str]] = {}
    records: dict[int, set[bytes]] = {}
    for peer in peers:
        assert not events_of_all_starts(peer, events.ChainSwitched)
        for event in events_of_all_starts(peer, events.RoundCommitted):
            digests.setdefault(event.round, set()).add(event.state_digest)
        for path in (peer.state / "records").glob("[0-9]*[0-9]"):
            record = wire.decode(path.read_bytes(), Record)
            records.setdefault(int(path.name), set()).add(record.value)
    assert all(len(variants) == 1 for variants in digests.values()), digests
    assert all(len(variants) == 1 for variants in records.values())
    assert sorted(records) == list(range(1, len(records) + 1)), "a round is missing"

    for peer in peers:
        exported = run_json("export", peer.state, "--out", f"{peer.state.name}-model")  # verifies the whole chain
        # Empty rounds have no digest of their own, and keep the state of the last round with updates.
        last_trained_round = max(number for number in digests if number <= exported["round"])
        assert {exported["state_digest"]} == digests[last_trained_round]
        run_json("audit", "verify", peer.state)


class UntimedRun:
    """A run without `round_seconds` that an old release begins. Its voters are three peers and a witness."""

    def __init__(self, credentials: Credentials, folder: Path, cleanup: ExitStack, old_command: Sequence[str]) -> None:
        self._credentials = credentials
        self._folder = folder
        self._cleanup = cleanup
        self._old_command = old_command
        self.ids = {name: credentials.peers[name].peer_id for name in NAMES}
        self.peers: dict[str, Peer] = {}
        self.witness = Bootstrap(credentials, folder / "bootstrap")
        cleanup.callback(self.witness.kill)
        self.witness.start(old_command)

    def start_old(self, name: str, *options: str) -> Peer:
        return self._start(name, self._old_command, *options)

    def start_upgraded(self, name: str) -> Peer:
        return self._start(name, COMMAND, *STAND_IN_TRAINER)

    def _start(self, name: str, command: Sequence[str], *options: str) -> Peer:
        """Start a peer on its state folder. If the witness was killed, it first restarts with this release."""
        arguments = (*self._credentials.of(name).options(), "--join", self.witness.start(), *options)
        self.peers[name] = start_peer(self._cleanup, self._folder / name, *arguments, command=command)
        return self.peers[name]

    def wait_for_updates_of_all(self) -> None:
        wait_for_updates(self.peers.values(), self.ids.values())


@pytest.mark.timeout(900)
def test_a_run_without_round_seconds_keeps_one_chain_across_an_upgrade(
    credentials: Credentials, old_packages: Path, tmp_path: Path, cleanup: ExitStack
) -> None:
    first_release = install_release(FIRST, old_packages, c_flags=QUICK_BUILD)
    old_stand_in = shutil.copy(FIRST_STAND_IN, old_packages / "stand_in.py")
    run = UntimedRun(credentials, tmp_path, cleanup, first_release)
    old_peers = [run.start_old(name, *script_as_trainer(old_stand_in)) for name in NAMES]
    run.wait_for_updates_of_all()

    # The peers are killed, so they may leave promises and votes for a round that has no record yet.
    for peer in old_peers:
        kill_all_processes(peer)
    run.witness.kill()

    upgraded_peers = [run.start_upgraded(name) for name in NAMES]
    run.wait_for_updates_of_all()
    stop_and_check_one_chain(upgraded_peers)


@LAB
@pytest.mark.timeout(900)
def test_returning_peer_of_release_0_8_forks_nothing(
    credentials: Credentials, old_packages: Path, tmp_path: Path, cleanup: ExitStack
) -> None:
    run = UntimedRun(credentials, tmp_path, cleanup, install_release(RELEASE_0_8, old_packages))
    old_peers = [run.start_old(name) for name in NAMES]
    run.wait_for_updates_of_all()
    for peer in old_peers:
        kill_all_processes(peer)
    run.witness.kill()
    last_old_round = max(peer.round for peer in old_peers)

    # The others upgrade, and continue until they have dropped cy as a voter and discarded the results that it missed.
    ada = run.start_upgraded("ada")
    bo = run.start_upgraded("bo")
    wait_for("many rounds without cy", lambda: ada.round > last_old_round + 2 * KEPT_ROUNDS)

    # Cy returns with the old release. It commits no rounds of its own.
    old_cy = run.start_old("cy")
    old_cy.wait_for(events.NodeStarted)
    wait_for_updates([ada, bo], [run.ids["ada"], run.ids["bo"]])
    assert old_cy.round <= last_old_round + 1

    # Once it has upgraded, it takes part again.
    kill_all_processes(old_cy)
    cy = run.start_upgraded("cy")
    run.wait_for_updates_of_all()
    stop_and_check_one_chain([ada, bo, cy])


class TimedRun:
    """A stored run with `round_seconds` of an old release, with a server and the volunteers ada and bo."""

    def __init__(self, stored: StoredRun, cleanup: ExitStack) -> None:
        self._stored = stored
        self._cleanup = cleanup
        self._server_address = f"/ip4/127.0.0.1/tcp/{free_port()}"
        self.peers: dict[str, Peer] = {}

    @property
    def invite(self) -> str:
        return wait_for_bootstrap(self.peers[SERVER])["invite"]

    def start(self, name: str, command: Sequence[str], trainer_options: Sequence[str]) -> None:
        """Start the stored command of the server or a volunteer with a release's `command`."""
        subcommand, *arguments = (self.invite if word == INVITE else word for word in self._stored.commands[name])
        if name == SERVER:
            arguments += ["--listen", self._server_address]
        else:
            arguments += ["--listen", LOOPBACK, *trainer_options]
            if "--data" not in arguments:
                arguments += ["--data", "text"]  # a stand-in trainer does not take the run's corpus

        self.peers[name] = Peer(self._stored.folder / name, *arguments, subcommand=subcommand, command=command)
        self._cleanup.callback(self.peers[name].kill)

    def wait_for_updates_of_both(self) -> int:
        for peer in self.peers.values():
            peer.wait_for(events.StateReady)
        return wait_for_updates(self.peers.values(), [self.peers["ada"].id, self.peers["bo"].id])

    def upgrade(self, name: str) -> None:
        """Restart one process with this release, and wait until all three share rounds that the server leads."""
        assert self.peers[name].end(signal.SIGINT) == 0, self.peers[name].stderr
        self.start(name, COMMAND, STAND_IN_TRAINER)
        latest_round = self.wait_for_updates_of_both()
        wait_until_leads_all_three(self.peers[SERVER], after_round=latest_round)


@pytest.mark.parametrize("ending", ["all upgrade", pytest.param("finish while mixed", marks=LAB)])
@pytest.mark.parametrize(
    ("release", "commit"), lab_after(1, [("0.11", RELEASE_0_11), ("0.10", RELEASE_0_10), ("0.9", RELEASE_0_9)])
)
def test_peers_of_two_releases_share_the_rounds_of_a_run_with_round_seconds(
    release: str, commit: str, ending: str, old_packages: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stand_in = "tests/processes/stand_in.py"
    old_command = install_release(commit, old_packages, stand_in, c_flags=QUICK_BUILD)
    stored = StoredRun.unpack(f"{commit}-found", tmp_path)
    monkeypatch.chdir(stored.folder)

    with stored.alone(), ExitStack() as cleanup:
        run = TimedRun(stored, cleanup)
        for name in stored.commands:
            run.start(name, old_command, script_as_trainer(old_packages / stand_in))
        run.wait_for_updates_of_both()

        # In this order, the server leads mixed rounds first with the old release and then with the new one.
        run.upgrade("ada")
        run.upgrade(SERVER)

        if ending == "finish while mixed":
            finish = run_json("run", "finish", run.invite, "--identity", "run-founder.key", "--rounds", 2)
            for peer in run.peers.values():
                end = peer.wait_for(events.RunEnded)
                assert end.round == finish["last_round"]
                assert end.is_final
            return

        wait_for_dashboard(run.invite, remark=f"1 on {release}, 2 on {CURRENT_RELEASE}", reporting=2)
        run.upgrade("bo")
        stop_and_check_one_chain(list(run.peers.values()))

    for peer in run.peers.values():
        assert not events_of_all_starts(peer, events.FrameRefused)
