"""A real member that nobody can dial withdraws a data set, and the run returns to the base that only it has kept."""

import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from swarm.storage.store import snapshot_rounds
from tests.long import LAB
from tests.processes.charters import write_model_config
from tests.processes.commands import STAND_IN_TRAINER, Peer, kill_all_processes, run_json, wait_for, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_bootstrap, start_join

UNDIALABLE = "/ip4/127.0.0.2/tcp/0"
"""Its connections come from 127.0.0.1, where dial-backs then fail, as they do at a NAT."""
_LETTERS = """
[[dataset]]
name = "letters"
files = ["letters/*.txt"]
label = "open"
residency = "DE"
licence = "CC0-1.0"
language = "de"
uses = ["shared-base"]
"""


def start_madrid(cleanup: ExitStack, invitation: str) -> Peer:
    options = ("--data", "madrid-data", "--yes", *STAND_IN_TRAINER, "--listen", UNDIALABLE)
    peer = Peer(Path("madrid").absolute(), invitation, *options, subcommand="join")
    cleanup.callback(peer.kill)
    return peer


def add_letters(data: Path) -> None:
    (data / "letters").mkdir()
    (data / "letters/letters.txt").write_text((data / "text.txt").read_text()[::-1])
    policy = data / "policy.toml"
    policy.write_text(policy.read_text() + _LETTERS)


@LAB
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("in_tmp_path")
@pytest.mark.parametrize("others", [("berlin", "paris"), ("berlin", "paris", "rome")], ids=["three", "four"])
def test_run_returns_to_the_base_of_a_peer_that_only_dials_out(others: tuple[str, ...], cleanup: ExitStack) -> None:
    names = (*others, "madrid")
    for name in names:
        write_labelled_text(Path(f"{name}-data"), name)
    members = [f"--member={name}=DE" for name in names]
    model = ("--config", write_model_config(Path()), "--sequence-length=32", "--inner-steps=2")
    run_json("found", "run", "--name=r", *model, *members, "--secure", "--rounds=5000")
    server = start_bootstrap(cleanup, Path("server").absolute(), "run/charter.toml", "--json")
    invitations = wait_for_bootstrap(server)["invitations"]
    peers = []
    for name in others:
        options = ("--data", f"{name}-data", "--yes", *STAND_IN_TRAINER)
        peers.append(start_join(cleanup, Path(name).absolute(), invitations[name], *options))
    madrid = start_madrid(cleanup, invitations["madrid"])
    madrid.wait_for_own_update(after_round=1)
    (invite,) = re.findall(r"the run's invite, for .*: (\w+)", peers[0].output)

    # Madrid adds the letters. The run goes on until the others have no checkpoint from before them.
    # The rounds wait for it afterwards, as three members need its update, and among four it has kept its vote.
    kill_all_processes(madrid)
    add_letters(Path("madrid-data"))
    madrid = start_madrid(cleanup, invitations["madrid"])
    round_with_letters = madrid.wait_for_own_update().round

    def has_only_later_checkpoints(peer: Peer) -> bool:
        return all(number == 0 or number > round_with_letters for number in snapshot_rounds(peer.state))

    for peer in peers:
        peer.wait_for_round(round_with_letters + 20)
        wait_for("newer checkpoints", lambda peer=peer: has_only_later_checkpoints(peer))
    assert madrid.events_of(events.Reachable)[-1].how == "behind NAT"

    withdraw = ("run", "withdraw", invite, "letters", "--identity=madrid-member.key", "--state=madrid", "--yes")
    report = run_json(*withdraw)
    clean_round = report["round"]
    assert 0 < clean_round == report["last_clean"]["round"]
    for name in others:
        if not report["in_force"]:
            signer = f"--identity={name}-member.key"
            report = run_json("run", "sign", invite, signer, "--proposal", report["proposal"])

    assert report["in_force"]
    assert len(report["voters"]) == (4 if len(names) == 4 else 1)
    for peer in peers:
        assert peer.wait_for(events.ChainSwitched).fork_round == clean_round
    assert any(entry["kind"] == "state" for entry in madrid.ledger())
