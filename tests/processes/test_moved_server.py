"""Tests a consortium whose server moves, and which then finishes while one member's machine is off.

Every member has its own home for default state folders, and types only commands that a screen has suggested.
"""

import json
import re
import shutil
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from tests.long import LAB
from tests.processes.charters import write_model_config
from tests.processes.commands import (
    STAND_IN_TRAINER,
    Peer,
    RunningCommand,
    arguments_of,
    run_in_process,
    run_json,
    unwrap,
    wait_for,
    wait_for_bootstrap,
)
from tests.processes.conftest import LOOPBACK
from tests.processes.founded_run import FoundedRun
from tests.processes.member_texts import write_member_text
from tests.simulation import peer_identity

MEMBERS = ("lille", "lyon", "paris")
NEW_HOST = "/ip4/127.0.0.2/tcp/0"


class Member:
    """A member's machine, on which the peer uses its default state folder."""

    def __init__(self, cleanup: ExitStack, name: str, invitation: str, *options: object) -> None:
        self._cleanup = cleanup
        self.home = Path(name).absolute()
        self._options = (*options, "--yes", "--listen", LOOPBACK)
        self.command = self._start(RunningCommand("join", invitation, *self._options, environment=self._environment))

    @property
    def _environment(self) -> dict[str, str]:
        return {"XDG_STATE_HOME": str(self.home)}

    def _start(self, command: RunningCommand) -> RunningCommand:
        self._cleanup.callback(command.kill)
        return command

    @property
    def state(self) -> Path:
        (folder,) = (path.parent for path in self.home.glob("tapestry/run-*/identity.key"))
        return folder

    @property
    def key(self) -> str:
        return f"{self.state}-member.key"

    def join(self, invite: str) -> Peer:
        """Start the peer again with its usual options."""
        peer = Peer(self.state, "join", invite, *self._options, subcommand=None, environment=self._environment)
        self.command = self._start(peer)
        return peer

    def wait_for_text(self, pattern: str) -> str:
        """Wait until the screen matches a pattern, and return its group."""
        wait_for(pattern, lambda: bool(re.search(pattern, self.command.output)) or not self.command.is_running)
        matches = re.findall(pattern, self.command.output)
        assert matches, self.command.output
        return matches[0]

    def status(self) -> dict[str, object]:
        (peer,) = run_json("status", "--state", self.state)["peers"]
        return peer


def start_server(cleanup: ExitStack, listen: str) -> Peer:
    options = ("--charter", "run/charter.toml", "--json", "--listen", listen)
    server = Peer(Path("server").absolute(), *options, subcommand="bootstrap")
    cleanup.callback(server.kill)
    return server


@LAB
@pytest.mark.usefixtures("in_tmp_path")
def test_run_outlives_a_move_of_its_server_and_a_late_member_gets_the_final_model(
    cleanup: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = [f"--member={name}=FR" for name in MEMBERS]
    model = ("--config", write_model_config(Path()), "--sequence-length=32", "--inner-steps=2")
    run_json("found", "run", "--name=r", *model, *members)
    server = start_server(cleanup, LOOPBACK)
    invitations = wait_for_bootstrap(server)["invitations"]
    data = ("--data", write_member_text("paris"))
    training = (*data, *STAND_IN_TRAINER)
    hook = "sh -c '(echo $TAPESTRY_NOTICE; cat) >> notices'"
    lille = Member(cleanup, "lille", invitations["lille"], *training, "--hook", hook)
    lyon = Member(cleanup, "lyon", invitations["lyon"], *training)
    paris = Member(cleanup, "paris", invitations["paris"], *data)
    old_invite = lille.wait_for_text(r"the run's invite, for `tapestry run`: (\w+)\n")
    for member in (lille, lyon, paris):
        member.wait_for_text(r"round \d+ committed by 3 peers")
    wait_for("the server's address book", Path("server/addresses").exists)

    # The server moves. It finds its peers, and they tell their operators.
    assert server.end(signal.SIGINT) == 0
    # Meanwhile, commands go through the peers that this machine has met, whatever the key is called.
    renamed_key = Path(shutil.copy(lille.key, lille.state.with_name("replaced.key")))
    as_lille = ("--identity", renamed_key)
    assert "lyon" in run_in_process("watch", old_invite, *as_lille, "--once").stdout
    assert "no open proposal" in unwrap(run_in_process("run", "sign", old_invite, *as_lille).stderr)
    assert run_json("export", old_invite, *as_lille, "--out", "without-server")["round"]
    server = start_server(cleanup, NEW_HOST)
    new_invite = wait_for_bootstrap(server)["invite"]
    assert f"its invite has changed. The new invite: {new_invite}" in server.stderr
    for member in (lille, lyon, paris):
        assert member.wait_for_text(r"The new invite: (\w+)\n") == new_invite
        assert member.status()["invite"] == new_invite
    wait_for("the hook", lambda: Path("notices").exists() and new_invite in Path("notices").read_text())
    assert "moved\nrun r: " in Path("notices").read_text()

    # The new invite continues the member's own peer, and the old invitation now prints the new invite.
    assert lyon.command.end(signal.SIGINT) == 0
    assert lyon.join(new_invite).wait_for(events.NodeStarted).member == "lyon"
    lyon.wait_for_text(r"round \d+ committed by 3 peers")
    assert lille.command.end(signal.SIGINT) == 0
    lille.join(invitations["lille"])
    assert lille.wait_for_text(r"the run's invite, for `tapestry run`: (\w+)\n") == new_invite
    lille.wait_for_text(r"round \d+ committed by 3 peers")

    # Other commands follow the move too, on a machine whose peer knows of it.
    assert run_json("page", old_invite, *as_lille, "--out", "site", "--state", "page")["round"]
    assert new_invite in Path("site/index.html").read_text()
    watched = run_in_process("watch", old_invite, *as_lille, "--once")
    assert watched.returncode == 0, watched.stderr
    assert "lyon" in watched.stdout
    assert run_json("export", old_invite, *as_lille, "--out", "early")["round"]
    run_json("lineage", "verify", "early", "--invite", old_invite, *as_lille)
    nobody = peer_identity(1).peer_id
    admitted = run_in_process("admit", nobody, "--invite", old_invite, *as_lille, "--jurisdiction", "FR")
    assert f"no peer {nobody} waits for this run" in unwrap(admitted.stderr)
    assert new_invite in admitted.stderr
    assert "If it has moved, use the new invite" in unwrap(run_in_process("watch", old_invite, "--once").stderr)
    with monkeypatch.context() as on_lilles_machine:
        on_lilles_machine.setenv("XDG_STATE_HOME", str(lille.home))
        assert new_invite in run_in_process("doctor", "--join", old_invite).stderr

    # The members finish the run with the old invite, while Paris is off.
    assert paris.command.end(signal.SIGINT) == 0
    proposed = run_in_process("run", "finish", old_invite, "--identity", lille.key, "--rounds", 2)
    assert new_invite in proposed.stderr
    assert "Leave the server running" in proposed.stdout
    assert lyon.wait_for_text(r"to read and sign: (.*)\n") == "tapestry run sign"
    (proposal,) = re.findall(r"show proposal (\w+)", proposed.stdout)
    sign = ("run", "sign", old_invite, "--yes", "--proposal", proposal, "--identity")
    with monkeypatch.context() as on_lyons_machine:  # Its folder has the old invite, and the server's new address.
        on_lyons_machine.setenv("XDG_STATE_HOME", str(lyon.home))
        assert new_invite in run_json("run", "sign", "--yes", "--proposal", proposal)["next"]
    last_round = run_json(*sign, paris.key)["last_round"]
    for member in (lille, lyon):
        assert member.command.end() == 0, member.command.stderr
        assert member.status()["finished"] == {"round": last_round, "has_final_model": True}

    # Even a restarted server tells Paris, which trains no more, and writes nothing that could pass for the final model.
    assert server.end(signal.SIGINT) == 0
    server = start_server(cleanup, NEW_HOST)
    wait_for("the server's notice", lambda: f"has finished with round {last_round}" in server.stderr)
    assert "has changed" not in server.stderr
    late = paris.join(old_invite)
    assert late.end() == 0, late.stderr
    assert late.events_of(events.RunEnded)[0].missed_round == last_round
    assert not late.events_of(events.UpdateReady)
    assert "These members have it: lille, lyon" in unwrap(late.stdout)
    assert not (paris.state / "final-model").exists()
    assert paris.status()["finished"] == {"round": last_round, "has_final_model": False}

    refused = run_in_process("export", new_invite, "--identity", paris.key, "--out", "model")
    assert refused.returncode == 1
    assert "--no-trainer --stay" in unwrap(refused.stderr)
    assert "this is only round" in run_json("export", paris.state, "--out", "stale")["warnings"][0]
    assert "has finished" in run_in_process("run", "set", new_invite, "--identity", paris.key, "--days", 1).stderr

    # Lille types the line that its screen has suggested, and Paris gets the model in both ways.
    stay_command = lille.wait_for_text(r"off at the finish: (.*)\n")
    giver = Peer(lille.state, *arguments_of(stay_command), "--listen", LOOPBACK, subcommand=None)
    cleanup.callback(giver.kill)
    giver.wait_for_note("gives its model until Ctrl+C")
    wait_for("the giver's screen", lambda: "gives its model until Ctrl+C" in giver.output)
    assert run_json("export", new_invite, "--identity", paris.key, "--out", "model")["round"] == last_round
    late = paris.join(new_invite)
    assert late.end() == 0, late.stderr
    folders = (lille.state / "final-model", paris.state / "final-model", Path("model"))
    assert len({(folder / "model.safetensors").read_bytes() for folder in folders}) == 1
    assert giver.end(signal.SIGINT) == 0
    assert json.loads(server.stdout)["invite"] == new_invite


@LAB
def test_server_that_keeps_the_model_finds_its_volunteer_after_a_move(cleanup: ExitStack, tmp_path: Path) -> None:
    run = FoundedRun(tmp_path, cleanup, "--round-seconds", 1)
    server = run.bootstrap()
    ada = run.train("ada")
    ada.wait_for(events.FirstCounted)
    wait_for("the server's address book", lambda: ada.id.encode() in (server.state / "addresses").read_bytes())
    assert server.end(signal.SIGINT) == 0

    notices = tmp_path / "notices"
    options = ("--charter", run.charter, "--json", "--listen", NEW_HOST, "--hook", f"sh -c 'cat >> {notices}'")
    moved = Peer(server.state, *options, subcommand="bootstrap")
    cleanup.callback(moved.kill)
    new_invite = wait_for_bootstrap(moved)["invite"]

    assert new_invite != run.invite
    assert ada.wait_for(events.ServerMoved).invite == new_invite
    moved.wait_for_updates_of([ada.id], after_round=ada.round)
    wait_for("the hook", lambda: notices.exists() and new_invite in notices.read_text())
