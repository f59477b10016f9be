"""Continues the tutorial's run on one machine: a fourth member is invited, counts in a round, and leaves."""

import json
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, chdir
from pathlib import Path
from typing import Any

from benchmarks.wan import namespace
from swarm import events
from tests.lab.consortium.tutorial import Tutorial
from tests.processes.commands import LIMIT_S, Peer, digests_by_round, run_json, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.person import Person

REAL_ROUND_S = 1800.0
"""Four trainers of the real model may share two cores."""
_FOUNDERS = ("berlin", "paris", "madrid")


class Terminals:
    """Gives each member a terminal. `stack` ends all that was started."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.people = dict[str, Person]()

    def start(self, name: str, command: str, argv: Sequence[str]) -> Peer:
        fd = None
        if command == "join":
            person = self.people[name] = Person()
            self._stack.callback(lambda: print(person.text[:6000], person.text[-1500:]))
            self._stack.callback(person.close)
            fd = person.fd
        peer = Peer(Path(name).absolute(), *argv, "--listen", LOOPBACK, subcommand=command, terminal_fd=fd)
        self._stack.callback(peer.kill)
        return peer


def add_a_fourth_member(tutorial: Tutorial, terminals: Terminals, round_s: float = LIMIT_S) -> dict[str, Any]:
    """Type the members' commands, check each outcome, and return the rounds in which they took effect."""
    start = terminals.start
    people = terminals.people

    def join(member: str) -> Peer:
        argv = ["join", "INVITATION", "--data", f"text/{member}", "--state", member, "--threads", "1"]
        return tutorial.join(start, argv)

    def run(command: str, member: str, *more: str) -> dict[str, Any]:
        return run_json("run", command, invite, "--identity", f"{member}-member.key", *more)

    peers = [join(member) for member in _FOUNDERS]
    invite = people["berlin"].wait_for_match(r"the run's invite.*: (\w+)\s")
    tutorial.invitations["rome"] = run("invite", "berlin", "rome=IT")["invitation"]
    rome = join("rome")
    key = people["rome"].wait_for_match(r"key fingerprint.*: ([0-9a-f-]{49})")
    assert 'residency = "IT"' in Path("text/rome/policy.toml").read_text()
    (proposal,) = {
        people[peer.state.name].wait_for_match(rf"proposal (\w+): .*rome with key fingerprint {key}") for peer in peers
    }
    assert [run("sign", member, "--proposal", proposal)["in_force"] for member in _FOUNDERS] == [False, False, True]
    counted = peers[0].wait_for(events.RoundCommitted, lambda event: len(event.trained) == 4, round_s)
    assert rome.id in counted.trained
    assert counted.crossed == "masked"
    assert run("leave", "rome")["members"] == 3
    rome.wait_for(events.NodeStopped, limit_s=round_s)
    for peer in peers:
        peer.wait_for(
            events.RoundCommitted, lambda event: event.round > rome.round and len(event.trained) == 3, round_s
        )
    for peer in peers:
        peer.kill()  # or they would fill the cores while Rome writes its model
    assert rome.end(limit_s=round_s) == 0
    assert (rome.state / "final-model").is_dir()
    assert all(len(digests) == 1 for digests in digests_by_round(rome, *peers).values())
    assert len(list(Path().glob("proposal-*"))) == 1, "the first signer writes a file for offline keys"
    return {"counted_in_round": counted.round, "left_after_round": rome.round, "last_round": peers[0].round}


def continue_with_fourth_member(homes: Path, tutorial: Tutorial) -> dict[str, Any]:
    """Adds the member to a copy of the run that has ended in `homes`. This thread leaves its network namespace."""
    folder = Path("fourth")
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree("text", folder / "text")
    for home in homes.iterdir():
        shutil.copytree(home, folder, dirs_exist_ok=True)
    entrance = json.loads((homes / "bootstrap/screen.txt").read_text().splitlines()[0])
    tutorial.invitations = entrance["invitations"]
    address = entrance["join"].partition("/p2p/")[0]
    namespace.enter_new()
    setup = f"link set lo up\naddress add {address.split('/')[2]} dev lo\n"  # the invitations name this address
    subprocess.run(("ip", "-batch", "-"), input=setup, text=True, check=True)
    with chdir(folder), ExitStack() as stack:
        (listed,) = Path().glob("*/invitations.json")
        argv = ("--charter", listed.with_name("charter.toml"), "--listen", address)
        node = Peer(Path("state").absolute(), *argv, subcommand="bootstrap")
        stack.callback(node.kill)
        wait_for("the bootstrap node", lambda: bool(node.stdout) or not node.is_running)
        assert node.is_running, node.stderr
        return add_a_fourth_member(tutorial, Terminals(stack), REAL_ROUND_S)
