"""Tests that a run of four real members outlasts a killed one, also if release 0.10 has founded it."""

import shlex
import signal
import subprocess
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from swarm.sovereignty.permit import Kind
from tests.long import LAB
from tests.processes.charters import write_model_config
from tests.processes.commands import (
    COMMAND,
    ENVIRONMENT,
    STAND_IN_TRAINER,
    Peer,
    arguments_of,
    assert_same_states,
    kill_all_processes,
    run_json,
    wait_for,
    wait_for_bootstrap,
)
from tests.processes.credentials import write_labelled_text
from tests.processes.old_release import RELEASE_0_10, install_release
from tests.processes.starting import start_peer

pytestmark = pytest.mark.usefixtures("in_tmp_path")

FOUR_COUNTRIES = {"berlin": "DE", "paris": "FR", "madrid": "ES", "rome": "IT"}
ONE_COUNTRY = dict.fromkeys(("berlin", "bonn", "kiel", "ulm"), "DE")


class Members:
    """A run in the current folder, whose members use the README's commands with a tiny model and stand-in trainers."""

    def __init__(self, cleanup: ExitStack, countries: dict[str, str]) -> None:
        self._cleanup = cleanup
        self._countries = countries
        self._invitations: dict[str, str] = {}
        self.invite = ""
        """The run's invite, which the server prints if it starts after all members have signed."""
        self.peers: dict[str, Peer] = {}
        self.earlier_peers: list[Peer] = []
        """The processes that a restart has replaced."""

    def found_arguments(self, *options: str) -> list[str]:
        members = [f"--member={name}={country}" for name, country in self._countries.items()]
        model = ["--config", str(write_model_config(Path())), "--sequence-length=32"]
        return ["found", "run", "--name=r", *members, *model, *options]

    def start_server(self, command: Sequence[str] = COMMAND) -> None:
        options = ("--charter", "run/charter.toml", "--json")
        state = Path("server").absolute()
        self.server = start_peer(self._cleanup, state, *options, subcommand="bootstrap", command=command)
        report = wait_for_bootstrap(self.server)
        if report.get("draft"):
            self._invitations = report["invitations"]
        else:
            self.invite = report["invite"]

    def join(self, name: str, command: Sequence[str] = COMMAND, trainer: Sequence[str] = STAND_IN_TRAINER) -> None:
        """Start a member's peer, or restart it with the same command line."""
        data = Path(f"{name}-text")
        if name in self.peers:
            self.earlier_peers.append(self.peers[name])
        else:
            policy = write_labelled_text(data, name) / "policy.toml"
            policy.write_text(policy.read_text().replace('"DE"', f'"{self._countries[name]}"'))
        options = (self._invitations[name], "--data", data, "--yes", *trainer)
        state = Path(name).absolute()
        self.peers[name] = start_peer(self._cleanup, state, *options, subcommand="join", command=command)

    def wait_for_updates_of(self, names: Iterable[str], *, after_round: int = 0) -> events.AnyEvent:
        """Wait until these members have committed a new round with the updates of them all, and return its event."""
        peers = [self.peers[name] for name in names]
        peer_ids = [peer.wait_for(events.NodeStarted).peer for peer in peers]
        latest_round = max(after_round, *(peer.round for peer in peers))
        return [peer.wait_for_updates_of(peer_ids, after_round=latest_round) for peer in peers][-1]

    def wait_for_forwarded_inputs(self) -> None:
        """Wait until an owner has shown the inputs of a mean to a voter."""

        def is_in_a_ledger() -> bool:
            ledgers = (peer.state / "ledger.jsonl" for peer in self.peers.values())
            return any(f'"{Kind.FORWARDED.value}"' in ledger.read_text() for ledger in ledgers)

        wait_for("forwarded inputs in a ledger", is_in_a_ledger)

    def kill_and_restart(self, victim: str) -> None:
        """Kill a member's peer, check that the others train on and that it keeps its vote, and let it return."""
        kill_all_processes(self.peers[victim])
        survivors = [name for name in self.peers if name != victim]
        last_possible_round = self.peers[victim].round + 1
        without_victim = self.wait_for_updates_of(survivors, after_round=last_possible_round + 1)
        assert self.peers[victim].id not in without_victim.peers
        assert without_victim.voters == len(self.peers)

        self.join(victim)
        assert self.wait_for_updates_of(self.peers).voters == len(self.peers)

    def stop_and_check(self) -> None:
        """Stop all peers, and check that they agree, that none has blamed another, and that their ledgers verify."""
        for peer in self.peers.values():
            peer.process.send_signal(signal.SIGINT)
        for peer in self.peers.values():
            assert peer.end() == 0, peer.stderr
            run_json("audit", "verify", peer.state)

        all_peers = [*self.earlier_peers, *self.peers.values()]
        assert_same_states(*all_peers)
        for kind in (events.FrameRefused, events.OwnerRefused, events.EvidenceKept, events.RunHalted):
            assert [event for peer in all_peers for event in peer.events_of(kind)] == []


def test_three_members_train_on_while_the_fourth_is_killed_and_keeps_its_vote(cleanup: ExitStack) -> None:
    run = Members(cleanup, FOUR_COUNTRIES)
    run_json(*run.found_arguments("--secure", "--inner-steps=2"))
    run.start_server()
    for name in FOUR_COUNTRIES:
        run.join(name)
    run.wait_for_updates_of(FOUR_COUNTRIES)
    run.wait_for_forwarded_inputs()

    run.kill_and_restart("paris")

    run.stop_and_check()


@LAB
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("countries", "found_options"),
    [(ONE_COUNTRY, ["--round-seconds=1"]), (FOUR_COUNTRIES, ["--secure", "--inner-steps=2"])],
    ids=["plain", "secure"],
)
def test_a_run_of_release_0_10_is_upgraded_one_by_one_and_then_tolerates_a_fault(
    cleanup: ExitStack, countries: dict[str, str], found_options: list[str]
) -> None:
    old_packages = Path("site-packages").absolute()  # the sandbox lets a trainer read a folder of this name
    stand_in = "tests/processes/stand_in.py"
    old_command = install_release(RELEASE_0_10, old_packages, stand_in)
    old_trainer = ("--trainer", shlex.join(["python", str(old_packages / stand_in)]))
    run = Members(cleanup, countries)
    found = [*old_command, *run.found_arguments(*found_options), "--json"]
    subprocess.run(found, env=ENVIRONMENT, stdin=subprocess.DEVNULL, capture_output=True, check=True)
    run.start_server(old_command)
    for name in countries:
        run.join(name, old_command, old_trainer)
    run.wait_for_updates_of(countries)

    # After each upgrade, peers of both releases commit a round with the updates of all four.
    for name in countries:
        assert run.peers[name].end(signal.SIGINT) == 0, run.peers[name].stderr
        run.join(name)
        run.wait_for_updates_of(countries)
    assert run.server.end(signal.SIGINT) == 0, run.server.stderr
    run.start_server()

    # Three of the four members sign the amendment, while the restarted server may not yet know any peer.
    proposer, second, third, fourth = countries
    report = run_json("run", "set", run.invite, "--identity", f"{proposer}-member.key", "--faults", 1)
    assert report["changes"]["quorum.faults"] == {"old": 0, "new": 1}
    for name in (second, third):
        report = run_json(*arguments_of(report["next"], KEY=f"{name}-member.key"))
    assert report["in_force"]
    run.wait_for_updates_of(countries, after_round=report["from_round"])
    run.wait_for_forwarded_inputs()

    run.kill_and_restart(fourth)

    run.stop_and_check()
