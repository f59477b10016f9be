"""Runs that an earlier release has begun are upgraded peer by peer, with the same commands.

With `round_seconds`, peers of both releases share rounds. Without it they share none, and the side with a quorum goes
on. The releases are taken from git. Where the history is missing, as in an archive of the sources, tests are skipped.
"""

import os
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
from swarm.telemetry.warnings import not_upgraded
from swarm.versioning import serialization
from tests.compat.released.stored import FIRST
from tests.compat.released.stored_runs import INVITE, SERVER, StoredRun
from tests.lab.screens.swarm import Dashboard, observer_credentials
from tests.long import LAB
from tests.processes.commands import (
    COMMAND,
    STAND_IN_TRAINER,
    Peer,
    descendants,
    is_alive,
    run_json,
    wait_for,
    wait_for_bootstrap,
)
from tests.processes.conftest import LOOPBACK, Bootstrap, free_port
from tests.processes.credentials import Credentials
from tests.processes.old_release import RELEASE_0_8, RELEASE_0_9, install_release

RELEASE_0_10 = "ba25376"
FIRST_STAND_IN = Path(__file__).with_name("first_stand_in.txt")
"""The script has no `.py`, so that refactoring tools leave its imports of the first release's modules alone."""
NAMES = ("ada", "bo", "cy")


@pytest.fixture
def older(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder for an earlier release. The sandbox takes a folder of this name for a library."""
    monkeypatch.chdir(tmp_path)  # `python -m` would find this release's packages in the repository's folder
    return tmp_path / "site-packages"


@pytest.mark.timeout(900)
def test_a_run_without_round_seconds_keeps_one_chain_while_it_is_upgraded(
    credentials: Credentials, older: Path, tmp_path: Path
) -> None:
    first_release = install_release(FIRST, older)
    old_stand_in = shlex.join(["python", str(shutil.copy(FIRST_STAND_IN, older / "stand_in.py"))])
    ids = {name: credentials.peers[name].peer_id for name in NAMES}
    bootstrap = Bootstrap(credentials, tmp_path / "bootstrap")
    peers = dict[str, Peer]()

    def start(name: str, command: Sequence[str] = COMMAND) -> Peer:
        argv = [*credentials.of(name).options(), "--join", bootstrap.start(), "--listen", LOOPBACK]
        argv += STAND_IN_TRAINER if command is COMMAND else ("--trainer", old_stand_in)
        peers[name] = Peer(tmp_path / name, *argv, command=command)
        stack.callback(peers[name].kill)
        return peers[name]

    def names_the_old_peers(peer: Peer, *names: str) -> None:
        warning = not_upgraded(sorted(ids[name] for name in names))
        peer.wait_for(events.Note, lambda event: event.text == warning and event.is_warning)
        wait_for("the warning on the screen", lambda: warning in " ".join((peer.stdout + peer.stderr).split()))

    with ExitStack() as stack:
        stack.callback(bootstrap.kill)
        bootstrap.start(first_release)
        for name in NAMES:
            start(name, first_release)
        wait_for_updates(peers.values(), ids.values())

        # Two of the four voters upgrade. The witness votes for either side, so the old peers still have a quorum.
        bootstrap.kill()
        assert peers["cy"].end(signal.SIGINT) == 0, peers["cy"].stderr
        names_the_old_peers(start("cy"), "ada", "bo")
        old = wait_for_updates([peers["ada"], peers["bo"]], [ids["ada"], ids["bo"]])
        wait_for("the old peers' record at the upgraded one", lambda: peers["cy"].round >= old)
        assert ids["cy"] not in peers["ada"].events_of(events.RoundCommitted)[-1].peers
        argv = [bootstrap.start(), *observer_credentials(credentials, tmp_path / "observer").options()]
        observe(argv, COMMAND, f"2 on {serialization.FIRST_RELEASE}, 2 on {serialization.CURRENT_RELEASE}", telling=3)
        observe(argv, first_release, "", telling=2)  # release 0.1 cannot read the upgraded peer's announcement

        # The witness now makes a quorum with either side, and only one of them may get its vote in a round.
        kill_all_of(peers["ada"])
        names_the_old_peers(start("ada"), "bo")
        latest_round = max(peer.round for peer in peers.values())
        # Upgraded peers take the records of either side. The old one cannot read theirs, so it may stay behind.
        wait_for("two more rounds", lambda: min(peers["ada"].round, peers["cy"].round) >= latest_round + 2)

        kill_all_of(peers["bo"])
        start("bo")
        wait_for_updates(peers.values(), ids.values())
        check_one_chain(list(peers.values()))


@LAB
@pytest.mark.timeout(900)
def test_returning_peer_of_release_0_8_is_reported_and_forks_nothing(
    credentials: Credentials, older: Path, tmp_path: Path
) -> None:
    """Meanwhile the others have dropped it as a voter, and have discarded the results that it has missed."""
    release_0_8 = install_release(RELEASE_0_8, older)
    ids = {name: credentials.peers[name].peer_id for name in NAMES}
    bootstrap = Bootstrap(credentials, tmp_path / "bootstrap")
    peers = dict[str, Peer]()

    def start(name: str, command: Sequence[str] = COMMAND) -> Peer:
        argv = [*credentials.of(name).options(), "--join", bootstrap.start(), "--listen", LOOPBACK]
        peers[name] = Peer(tmp_path / name, *argv, *(STAND_IN_TRAINER if command is COMMAND else ()), command=command)
        stack.callback(peers[name].kill)
        return peers[name]

    with ExitStack() as stack:
        stack.callback(bootstrap.kill)
        bootstrap.start(release_0_8)
        wait_for_updates([start(name, release_0_8) for name in NAMES], ids.values())
        for peer in peers.values():
            kill_all_of(peer)
        bootstrap.kill()
        left = max(peer.round for peer in peers.values())
        upgraded = [start("ada"), start("bo")]
        wait_for("rounds without the old peer", lambda: upgraded[0].round > left + 2 * KEPT_ROUNDS)

        old = start("cy", release_0_8)
        warning = not_upgraded([ids["cy"]])
        upgraded[0].wait_for(events.Note, lambda event: event.text == warning and event.is_warning)
        wait_for_updates(upgraded, [ids["ada"], ids["bo"]])
        assert old.round <= left + 1

        kill_all_of(old)
        start("cy")
        wait_for_updates(peers.values(), ids.values())
        check_one_chain(list(peers.values()))


@pytest.mark.parametrize("finishes", [False, pytest.param(True, marks=LAB)])
@pytest.mark.parametrize(("release", "commit"), [("0.10", RELEASE_0_10), pytest.param("0.9", RELEASE_0_9, marks=LAB)])
def test_peers_of_two_releases_share_the_rounds_of_a_run_with_round_seconds(
    release: str, commit: str, finishes: bool, older: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stand_in = "tests/processes/stand_in.py"
    old_command = install_release(commit, older, stand_in)
    old_stand_in = shlex.join(["python", str(older / stand_in)])
    run = StoredRun.unpack(f"{commit}-found", tmp_path)
    peers = dict[str, Peer]()
    monkeypatch.chdir(run.folder)
    address = f"/ip4/127.0.0.1/tcp/{free_port()}"

    def start(name: str, command: Sequence[str] = COMMAND) -> None:
        by, *argv = (
            wait_for_bootstrap(peers[SERVER])["invite"] if word == INVITE else word for word in run.commands[name]
        )
        argv += ("--listen", address if name == SERVER else LOOPBACK)
        if name != SERVER:  # a stand-in does not take the run's corpus, so it needs text of its own
            argv += STAND_IN_TRAINER if command is COMMAND else ("--trainer", old_stand_in)
            argv += () if "--data" in argv else ("--data", "text")
        peers[name] = Peer(run.folder / name, *argv, subcommand=by, command=command)
        stack.callback(peers[name].kill)
        peers[name].wait_for(events.StateReady)

    with run.alone(), ExitStack() as stack:
        for name in run.commands:
            start(name, old_command)
        trainers = [peers[name].id for name in ("ada", "bo")]
        wait_for_updates(peers.values(), trainers)
        for name in ("ada", SERVER, "bo"):  # so the server leads a mixed round with either release
            assert peers[name].end(signal.SIGINT) == 0, peers[name].stderr
            start(name)
            latest_round = wait_for_updates(peers.values(), trainers)
            wait_for_leader(peers[SERVER], latest_round)
            if name == SERVER and finishes:
                argv = wait_for_bootstrap(peers[SERVER])["invite"], "--identity", "run-founder.key", "--rounds", 2
                last = run_json("run", "finish", *argv)["last_round"]
                ends = [peer.wait_for(events.RunEnded) for peer in peers.values()]
                assert {(each.round, each.is_final) for each in ends} == {(last, True)}
                return
            if name == SERVER:
                observe(
                    [wait_for_bootstrap(peers[SERVER])["invite"]],
                    COMMAND,
                    f"1 on {release}, 2 on {serialization.CURRENT_RELEASE}",
                    telling=2,
                )
        check_one_chain(list(peers.values()))
    for peer in peers.values():
        assert not stored_events(peer, events.FrameRefused)


def wait_for_updates(peers: Collection[Peer], trainers: Iterable[str]) -> int:
    """Waits until every peer has committed a new round with the updates of these trainers. Returns the last one."""
    latest_round = max(peer.round for peer in peers)
    wanted = set(trainers)
    return max(
        peer.wait_for(
            events.RoundCommitted, lambda event: event.round > latest_round and wanted <= set(event.contributors)
        ).round
        for peer in peers
    )


def wait_for_leader(leader: Peer, after: int) -> None:
    """Waits until this peer has led a later round with all three peers in it."""

    def has_led() -> bool:
        led = {(each.round, each.attempt) for each in leader.events_of(events.RosterReady) if each.leader == leader.id}
        commits = leader.events_of(events.RoundCommitted)
        return any(len(each.peers) == 3 and (each.round, each.attempt) in led for each in commits if each.round > after)

    wait_for(f"a round that {leader.state.name} leads", has_led)


def kill_all_of(peer: Peer) -> None:
    """Ends every process of a peer by SIGKILL, so that none saves anything or says goodbye."""
    parts = descendants(peer.pid)
    for pid in parts:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    peer.kill()
    wait_for("the end of the peer", lambda: not any(map(is_alive, parts)))


def stored_events(peer: Peer, kind: type[events.Event]) -> list:
    """Events of a kind from all starts on a peer's state folder. A killed peer may have left a torn line."""
    lines = (peer.state / "events.jsonl").read_bytes().splitlines()
    found = (events.decode_line(line).event for line in lines if line.endswith(b"}}"))
    return [event for event in found if isinstance(event, kind)]


def check_one_chain(peers: Sequence[Peer]) -> None:
    """Stops the peers. No round has had two states or two records, and every chain and ledger verifies."""
    for peer in reversed(peers):
        assert peer.end(signal.SIGINT) == 0, peer.stderr
    digests: dict[int, set[str]] = {}
    records: dict[str, set[bytes]] = {}
    for peer in peers:
        assert not stored_events(peer, events.ChainSwitched)
        for event in stored_events(peer, events.RoundCommitted):
            digests.setdefault(event.round, set()).add(event.state_digest)
        for path in (peer.state / "records").glob("[0-9]*[0-9]"):
            records.setdefault(path.name, set()).add(wire.decode(path.read_bytes(), Record).value)
    assert all(len(each) == 1 for each in digests.values()), digests
    assert sorted(map(int, records)) == list(range(1, len(records) + 1)), "a round is missing"
    assert all(len(each) == 1 for each in records.values())
    for peer in peers:
        made = run_json("export", peer.state, "--out", f"{peer.state.name}-model")  # it verifies the chain from round 1
        assert {made["state_digest"]} == digests[max(number for number in digests if number <= made["round"])]
        run_json("audit", "verify", peer.state)


def observe(words: Sequence[object], command: Sequence[str], told: str, telling: int) -> None:
    """Wait until a release's dashboard shows a remark that contains `told`, and the figures of `telling` peers."""
    with closing(Dashboard(*words, command=command)) as shown:

        def is_shown() -> bool:
            with suppress(TimeoutError):  # it is still starting on a busy machine
                view = shown.view()
                return told in " ".join(view.remarks) and view.totals.reporting_peers >= telling
            return False

        wait_for(f"the figures of {telling} peers, and the remark {told!r}", is_shown)
