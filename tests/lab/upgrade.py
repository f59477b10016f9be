"""Upgrades consortia of release 0.11 peer by peer while their members govern them: `make lab NAME=upgrade`.

    mixed    Peers of both releases share a run through two key changes and a rollback. Then the others upgrade, adopt
             the ordered log as their screens say, and roll back to before that.
    repair   A rollback under 0.11 loses an admission and the new member's withdrawal. An upgraded peer reports both,
             and the command that it names brings them back. That command refuses while peers of 0.11 still run.

Every peer and every command is a real process of its member's release, with a stand-in trainer. Release 0.11 comes from
git. A step that fails ends the lab with an error.
"""

import argparse
import json
import re
import shlex
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, chdir
from pathlib import Path
from typing import Any

from benchmarks.harness import fingerprint, print_progress, to_json
from swarm import events
from swarm.chain.position import last_position, stored_digest
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.epochs import Rules, encode
from swarm.charter.revocation import Revocation, SignedRevocation
from swarm.charter.withdrawal import Withdrawal
from swarm.identity.key import Identity
from swarm.node.upgrade_advice import ADOPT_LOG
from swarm.observer.entrance import CACHE_VARIABLE
from swarm.storage.past_rounds import record_reader
from tests.compat.released.stored_runs import CHARTER, SERVER
from tests.compat.released.write_governed import FOUNDERS
from tests.compat.released.writing import BOOTSTRAP, DAYS, MODEL, STEPS, end, write_member_data
from tests.processes.commands import (
    COMMAND,
    STAND_IN_TRAINER,
    Peer,
    RunningCommand,
    arguments_of,
    unwrap,
    wait_for,
    wait_for_bootstrap,
)
from tests.processes.conftest import LOOPBACK, free_port
from tests.processes.old_release import QUICK_BUILD, RELEASE_0_11, install_release

_STAND_IN = "tests/processes/stand_in.py"
_LOST = "has lost this decision"
_ROUNDS_AFTER_EACH_STEP = 2


class Consortium:
    """A run in the current folder, whose server and members each have one of the two releases."""

    def __init__(self, cleanup: ExitStack) -> None:
        self._cleanup = cleanup
        packages = Path("site-packages").resolve()  # The sandbox lets a trainer read a folder of this name.
        self._old_command = install_release(RELEASE_0_11, packages, _STAND_IN, c_flags=QUICK_BUILD)
        self._old_trainer = ("--trainer", shlex.join(["python", str(packages / _STAND_IN)]))
        self._upgraded: set[str] = set()
        self._without_data: set[str] = set()
        self._arguments: dict[str, list[str]] = {}
        self._step_began_s = time.monotonic()
        self._invite = ""
        self.peers: dict[str, Peer] = {}
        self.key_files: dict[str, str] = {}
        """The current key of each member that the run should have."""
        self.steps: list[dict[str, Any]] = []

    def found(self) -> None:
        """Found the run with release 0.11, and start its server and its founders' peers."""
        Path("model.json").write_text(json.dumps(MODEL))
        members = [f"--member={name}={country}" for name, country in FOUNDERS.items()]
        options = ("--name=upgraded", "--config=model.json", "--secure", "--days", DAYS, *members, *STEPS)
        self.type("ada", "found", "run", *options)
        self._arguments[SERVER] = [*BOOTSTRAP, "--listen", f"/ip4/127.0.0.1/tcp/{free_port()}"]
        self._start(SERVER)
        for name, invitation in wait_for_bootstrap(self.peers[SERVER])["invitations"].items():
            self._join(name, FOUNDERS[name], invitation)
        self._invite = self.read_screen("ada", r"the run's invite, for [^:]*: (\w+)")

    def _join(self, name: str, country: str, invitation: str) -> None:
        data = write_member_data(name, country)
        self._arguments[name] = ["join", invitation, "--yes", "--data", str(data), "--listen", LOOPBACK]
        self.key_files[name] = f"{name}-member.key"
        self._start(name)

    def _start(self, name: str) -> None:
        subcommand, *arguments = self._arguments[name]
        if name != SERVER:
            arguments += STAND_IN_TRAINER if name in self._upgraded else self._old_trainer
        self.peers[name] = Peer(Path.cwd() / name, *arguments, subcommand=subcommand, command=self._command_of(name))
        self._cleanup.callback(self.peers[name].kill)

    def _command_of(self, name: str) -> Sequence[str]:
        return COMMAND if name in self._upgraded else self._old_command

    def upgrade(self, name: str) -> None:
        """Stop a peer or the server, and repeat its command with this release."""
        if self.peers[name].is_running:
            end(self.peers[name])
        self._upgraded.add(name)
        self._start(name)

    def type(self, member: str, *arguments: object) -> dict[str, Any]:
        """Run a command on a member's machine, and return its report."""
        command = self._start_command(member, *arguments, "--json")
        assert command.end() == 0, command.output
        return json.loads(command.stdout)

    def _start_command(self, member: str, *arguments: object) -> RunningCommand:
        cache = {CACHE_VARIABLE: str(Path(f"{member}-cache").resolve())}
        command = RunningCommand(*arguments, command=self._command_of(member), environment=cache)
        self._cleanup.callback(command.kill)
        return command

    def steer(self, member: str, command: str, *arguments: object) -> dict[str, Any]:
        """Run a command of `tapestry run` with a member's key."""
        return self.type(member, "run", command, self._invite, "--identity", self.key_files[member], *arguments)

    def steer_in_vain(self, member: str, command: str, *arguments: object) -> str:
        """Run a command of `tapestry run` that has to fail, and return its error."""
        running = self._start_command(
            member, "run", command, self._invite, "--identity", self.key_files[member], *arguments
        )
        assert running.end() != 0, running.output
        return unwrap(running.stderr)

    def agree(self, signers: Sequence[str], *command: object) -> None:
        """Let the first signer propose something, and the others sign it."""
        proposer, *others = signers
        self._sign(self.steer(proposer, *map(str, command))["proposal"], others)

    def _sign(self, proposal: str, signers: Sequence[str]) -> None:
        reports = [self.steer(signer, "sign", "--proposal", proposal) for signer in signers]
        assert reports[-1]["in_force"], reports

    def admit(self, name: str, country: str, signers: Sequence[str]) -> None:
        self._join(name, country, self.steer(signers[0], "invite", f"{name}={country}")["invitation"])
        self._sign(self.read_screen(signers[0], rf"proposal (\w+): [^:]*new member {name}"), signers)

    def withdraw(self, member: str) -> None:
        """State the withdrawal of a data set. The member's peer then takes part without sending updates."""
        data = Withdrawal(id="ab" * 32, member=member, kind="dataset", first_round=self.peers[member].round)
        revocation = Revocation(run_id=self._founded().id, key=self._key_of(member), reason="withdrawn", data=data)
        Path("withdrawal.json").write_bytes(encode(SignedRevocation(revocation=revocation)))
        assert self.steer(member, "sign", "withdrawal.json")["in_force"]
        self._without_data.add(member)

    def expel(self, name: str, signers: Sequence[str]) -> None:
        """Expel a member with the commands of release 0.11."""
        proposer, *others = signers
        rules = ("--charter", CHARTER, "--documents", f"{proposer}/governance")
        expelled = ("--member", self._key_of(name), "--reason", "expelled", "--identity", self.key_files[proposer])
        self.type(proposer, "passport", "revoke", "expulsion.json", *rules, *expelled)
        reports = [self.steer(signer, "sign", "expulsion.json") for signer in others]
        assert reports[-1]["in_force"], reports
        del self.key_files[name]

    def replace_key(self, member: str) -> None:
        self.steer(member, "rekey", "--new", f"{member}-new.key")
        self.key_files[member] = f"{member}-new.key"

    def roll_back(self, before: int, signers: Sequence[str]) -> None:
        """Go back to before a round, and wait until the signers' peers have left their chain."""
        switches = {name: len(self.peers[name].events_of(events.ChainSwitched)) for name in signers}
        self.agree(signers, "rollback", "--before", before)
        for name, count in switches.items():
            peer = self.peers[name]
            wait_for(f"the rollback of {name}", lambda: len(peer.events_of(events.ChainSwitched)) > count)  # noqa: B023

    def read_screen(self, member: str, pattern: str) -> str:
        """Wait until a member's peer has printed a match, and return that or its group."""
        peer = self.peers[member]
        wait_for(pattern, lambda: re.search(pattern, unwrap(peer.output)) is not None)
        return re.findall(pattern, unwrap(peer.output))[0]

    def recorded_rules(self, member: str) -> Rules:
        """Verify all records in a member's state folder, and return the rules that they lead to."""
        return last_position(self._founded(), record_reader(Path(member))).rules

    def _founded(self) -> Run:
        return Run(files.read(Path(CHARTER)).charter)

    def _key_of(self, member: str) -> str:
        return Identity.load(Path(self.key_files[member])).peer_id

    def check_rounds(self, step: str, without: Sequence[str] = ()) -> None:
        """Wait until all members have rounds with every trainer's update, check their chain and keys, and note that."""
        members = [name for name in self.key_files if name not in without]
        trainers = [name for name in members if name not in self._without_data]
        peer_ids = {self.peers[name].wait_for(events.NodeStarted).peer for name in trainers}

        def count_rounds(name: str) -> int:
            return sum(peer_ids <= set(event.trained) for event in self.peers[name].events_of(events.RoundCommitted))

        wanted = {name: count_rounds(name) + _ROUNDS_AFTER_EACH_STEP for name in members}
        wait_for(f"rounds after: {step}", lambda: all(count_rounds(name) >= wanted[name] for name in members))

        shared_round = min(self.peers[name].events_of(events.RoundCommitted)[-1].round for name in members) - 1
        digests = {stored_digest(record_reader(Path(name)), shared_round) for name in members}
        assert len(digests) == 1 and None not in digests, digests
        rules = self.recorded_rules("ada")
        recorded_keys = {member.name: rules.key_of(member) for member in rules.active_members}
        assert recorded_keys == {name: self._key_of(name) for name in members}

        now_s = time.monotonic()
        seconds = round(now_s - self._step_began_s, 1)
        self._step_began_s = now_s
        self.steps.append({"step": step, "seconds": seconds, "members": members, "upgraded": sorted(self._upgraded)})
        print_progress(f"{step}: {seconds} s")


def govern_while_mixed(run: Consortium) -> None:
    """Two of four voters upgrade, so that every quorum needs both releases."""
    for name in ("ada", "bo"):
        run.upgrade(name)
        run.check_rounds(f"{name} upgrades")

    first_change = run.peers["ada"].round + 1
    run.replace_key("bo")
    run.check_rounds("bo replaces its key with 0.12")
    run.replace_key("cy")
    run.check_rounds("cy replaces its key with 0.11")
    run.roll_back(first_change, signers=("ada", "cy", "bo"))
    run.check_rounds("members of both releases roll back to before the key changes")
    assert not any(ADOPT_LOG in unwrap(peer.output) for peer in run.peers.values())

    for name in (SERVER, "cy", "di"):
        run.upgrade(name)
        run.check_rounds(f"{name} upgrades")
    for name in FOUNDERS:
        run.read_screen(name, re.escape(ADOPT_LOG))
    run.agree(("di", "bo", "cy"), *_command_in(ADOPT_LOG))
    run.check_rounds("the members adopt the ordered log")

    run.roll_back(run.recorded_rules("ada").since, signers=("bo", "cy", "di"))
    run.check_rounds("they roll back to before that")
    assert run.recorded_rules("ada").has_log


def repair_a_rollback(run: Consortium) -> None:
    """Release 0.11 puts the expulsion of eva's sponsor before its admission."""
    run.admit("eva", "IT", signers=("ada", "bo", "di"))
    run.check_rounds("eva is admitted")
    admitted_in = run.recorded_rules("ada").since
    run.withdraw("eva")
    run.expel("di", signers=("ada", "bo", "cy", "eva"))
    run.check_rounds("eva withdraws data, and di is expelled")
    run.roll_back(admitted_in, signers=("ada", "bo", "cy"))
    run.check_rounds("a rollback under 0.11 loses eva", without=["eva"])
    assert not run.recorded_rules("ada").revoked.withdrawals

    run.upgrade("ada")
    run.check_rounds("ada upgrades", without=["eva"])
    run.read_screen("ada", f"{_LOST}: the admission of eva")
    lost_admission, lost_withdrawal = _lost_decisions(run, "ada")
    assert "tapestry run withdraw" in lost_withdrawal

    run.upgrade("cy")
    run.check_rounds("cy upgrades", without=["eva"])
    refusal = run.steer_in_vain("cy", *_command_in(lost_admission))
    assert "Upgrade and restart these nodes" in refusal and " of bo" in refusal, refusal
    run.check_rounds("cy's signature is refused, because bo runs 0.11", without=["eva"])

    for name in (SERVER, "bo"):
        run.upgrade(name)
        run.check_rounds(f"{name} upgrades", without=["eva"])
    assert run.steer("cy", *_command_in(lost_admission))["in_force"]
    run.upgrade("eva")
    run.check_rounds("cy signs the admission, and eva returns")
    assert len(run.recorded_rules("bo").revoked.withdrawals) == 1
    assert not _lost_decisions(run, "ada")


def _lost_decisions(run: Consortium, member: str) -> list[str]:
    (status,) = run.type(member, "status", "--state", member)["peers"]
    return [line for line in status["member_news"] if _LOST in line]


def _command_in(text: str) -> list[str]:
    """Return what follows `tapestry run` in the first command that a text names."""
    return arguments_of(re.findall("`(.*?)`", text)[0])[1:]


PARTS = {"mixed": govern_while_mixed, "repair": repair_a_rollback}


def play(part: str, folder: Path) -> list[dict[str, Any]]:
    """Found a run in a new folder, play one part, and return its steps."""
    folder.mkdir(parents=True)
    with chdir(folder), ExitStack() as cleanup:
        run = Consortium(cleanup)
        try:
            run.found()
            run.check_rounds("the run begins under 0.11")
            PARTS[part](run)
        finally:
            for name, peer in run.peers.items():
                Path(f"{name}.screen").write_text(peer.output, encoding="utf-8")
    return run.steps


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--keep", type=Path, help="a folder in which the state folders and screens stay")
    options = parser.parse_args()

    result: dict[str, Any] = {"machine": fingerprint(), "command": "make lab NAME=upgrade"}
    with tempfile.TemporaryDirectory() as scratch:
        for part in options.parts:
            result[part] = play(part, (options.keep or Path(scratch)).resolve() / part)
    print(to_json(result))


if __name__ == "__main__":
    main()
