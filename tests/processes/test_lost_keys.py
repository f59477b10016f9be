"""Three real members with secure sums lose a key, then a disk, and at last both keys, and follow the screens."""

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
    arguments_of,
    kill_all_processes,
    run_in_process,
    run_json,
    unwrap,
    wait_for,
    wait_for_bootstrap,
)
from tests.processes.credentials import write_labelled_text
from tests.processes.member_texts import COUNTRIES
from tests.processes.starting import start_bootstrap, start_join

pytestmark = pytest.mark.usefixtures("in_tmp_path")


def start_members(cleanup: ExitStack, folder: str) -> tuple[Peer, dict[str, str], dict[str, Peer]]:
    """Serve a draft and enrol its members. Return the server, the invitations and the members' peers."""
    server = start_bootstrap(cleanup, Path(f"{folder}-server").absolute(), f"{folder}/charter.toml", "--json")
    invitations = wait_for_bootstrap(server)["invitations"]
    peers = {name: start_member(cleanup, folder, name, invitations[name]) for name in COUNTRIES}
    wait_for_all(peers)
    return server, invitations, peers


def start_member(cleanup: ExitStack, folder: str, name: str, invitation: str) -> Peer:
    state = Path(f"{folder}-{name}").absolute()
    return start_join(cleanup, state, invitation, "--data", f"{name}-data", "--yes", *STAND_IN_TRAINER)


def wait_for_all(peers: dict[str, Peer]) -> None:
    """Wait for a new round with the updates of all members."""
    peer_ids = {peer.wait_for(events.NodeStarted).peer for peer in peers.values()}
    berlin = peers["berlin"]
    # Count events and not rounds, because a rollback lowers the round.
    earlier = len(berlin.events_of(events.RoundCommitted))

    def has_round_of_all() -> bool:
        return any(peer_ids <= set(event.trained) for event in berlin.events_of(events.RoundCommitted)[earlier:])

    wait_for("a round with the updates of all members", has_round_of_all)


def error_of(*arguments: object) -> str:
    result = run_in_process(*arguments)
    assert result.returncode != 0
    return unwrap(result.stderr)


@LAB
@pytest.mark.timeout(900)
def test_a_run_of_three_outlives_its_keys(cleanup: ExitStack) -> None:
    for name in COUNTRIES:
        policy = write_labelled_text(Path(f"{name}-data"), name) / "policy.toml"
        policy.write_text(policy.read_text().replace('"DE"', f'"{COUNTRIES[name]}"'))
    members = [f"--member={name}={country}" for name, country in COUNTRIES.items()]
    model = ("--config", write_model_config(Path()), "--sequence-length=32", "--inner-steps=2")
    run_json("found", "run", "--name=r", *model, *members, "--secure")
    server, invitations, peers = start_members(cleanup, "run")
    (invite,) = re.findall(r"the run's invite, for .*: (\w+)", peers["berlin"].output)
    assert "run-paris-recovery.key: move it off this machine" in unwrap(peers["paris"].output)

    # Madrid's key is stolen while its peer runs. The run goes on, and the old key can do nothing.
    recovery = ("--identity", "run-madrid-recovery.key", "--new", "madrid.key")
    assert run_json("run", "rekey", invite, *recovery)["kept_peers"] == [peers["madrid"].id]
    wait_for_all(peers)
    stolen = ("--identity", "run-madrid-member.key")
    assert "has been replaced" in error_of("run", "rekey", invite, *stolen, "--new", "thief.key")
    assert "has been replaced" in error_of("run", "rollback", invite, *stolen, "--round=0")
    assert "has been replaced" in error_of("watch", invite, *stolen, "--once")
    watched = run_in_process("watch", invite, "--identity=madrid.key", "--once")
    assert watched.returncode == 0, watched.stderr
    assert "cannot be read" not in unwrap(watched.stdout)

    # Paris loses its disk with the peer and the member key, and types what `join` and `run invite` say.
    kill_all_processes(peers["paris"])
    shutil.rmtree("run-paris")
    Path("run-paris-member.key").unlink()
    Path("run-paris-recovery.key").rename("safe.key")
    assert "tapestry run rekey" in error_of("run", "invite", invite, "--identity=madrid.key", "paris=FR")
    advice = error_of("join", invitations["paris"], "--state=run-paris", "--data=paris-data", "--yes")
    (command,) = re.findall(r"`(tapestry run rekey [^`]+)`", advice)
    run_json(*arguments_of(command, RECOVERY_KEY="safe.key"))
    peers["paris"] = start_member(cleanup, "run", "paris", invitations["paris"])
    wait_for_all(peers)
    assert not Path("run-paris-recovery.key").exists()

    # Both new keys sign a rollback to before they existed.
    report = run_json("run", "rollback", invite, "--identity=madrid.key", "--round=0")
    for key in ("run-paris-member.key", "run-berlin-member.key"):
        report = run_json("run", "sign", invite, "--identity", key, "--proposal", report["proposal"])
    assert report["in_force"]
    wait_for_all(peers)
    assert "has been replaced" in error_of("run", "leave", invite, *stolen, "--yes")

    # Lyon is invited later, replaces its key in the same way, keeps its peer, and leaves with the new key.
    invitation = run_json("run", "invite", invite, "--identity=madrid.key", "lyon=FR")["invitation"]
    lyon = start_join(cleanup, Path("run-lyon").absolute(), invitation, "--data=paris-data", "--yes", *STAND_IN_TRAINER)
    pattern = re.compile(r"proposal (\w+): new member lyon")
    wait_for("the proposal that admits lyon", lambda: pattern.search(unwrap(peers["berlin"].output)))
    admission = pattern.findall(unwrap(peers["berlin"].output))[0]
    for key in ("madrid.key", "run-paris-member.key", "run-berlin-member.key"):
        run_json("run", "sign", invite, "--identity", key, "--proposal", admission)
    wait_for_all(peers | {"lyon": lyon})
    recovery = ("--identity", "run-lyon-recovery.key", "--new", "lyon.key")
    assert run_json("run", "rekey", invite, *recovery)["kept_peers"] == [lyon.id]
    wait_for_all(peers | {"lyon": lyon})
    assert "has been replaced" in error_of("run", "leave", invite, "--identity=run-lyon-member.key", "--yes")
    run_json("run", "leave", invite, "--identity=lyon.key", "--yes")
    kill_all_processes(lyon)

    # Now Paris loses both keys, and Berlin founds the successor.
    for process in (*peers.values(), server):
        process.process.send_signal(signal.SIGINT)
    for process in (*peers.values(), server):
        assert process.end() == 0, process.stderr
    successor = run_json("successor", "run-berlin", "next")
    assert successor["members"] == COUNTRIES
    _, _, peers = start_members(cleanup, "next")
    assert peers["berlin"].end(signal.SIGINT) == 0

    run_json("lineage", "sign", "--state=next-berlin")
    verdict = run_in_process("lineage", "verify", "next-berlin")
    earlier = successor["predecessor"]
    assert f"round {earlier['round']} of the earlier run {earlier['run_id']}" in unwrap(verdict.stdout)
