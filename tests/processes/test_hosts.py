"""Tests an unprivileged `tapestry join` on imitations of typical GPU hosts, with one device and with two."""

import json
import shlex
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from swarm import events
from swarm.sandbox import levels
from tests.hosts.table import HERE, HOSTS, STAND_IN_DRIVER, Host, imitation_prefix
from tests.long import LAB
from tests.processes.commands import COMMAND, Peer, descendants, is_alive, run_json, wait_for, wait_for_bootstrap
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import TINY_MODEL, write_labelled_text
from tests.simulated_device import KIND, Card, Machine

WITHOUT_TORCH = (sys.executable, "-c", f"{STAND_IN_DRIVER}import runpy; runpy.run_module('peers', run_name='__main__')")
SCRIPT = shlex.join(["python", str(HERE / "trainer.py"), str(Path(__file__).with_name("stand_in.py"))])
TABLE = [pytest.param(host, cards, id=f"{host.name}-{cards}") for host in HOSTS for cards in (1, 2)]


@pytest.fixture(scope="module")
def invite(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """An open run that brings its text. Its server votes alone, so volunteers may come and go."""
    folder = tmp_path_factory.mktemp("run")
    (folder / "model.json").write_text(json.dumps(TINY_MODEL))
    run_json("corpus", "pack", write_labelled_text(folder / "text", "ada"), "--out", folder / "packed")
    made = run_json(
        *("found", folder / "run", "--name", "hosts", "--config", folder / "model.json", "--open"),
        *("--corpus", folder / "packed", "--batch-size", 2, "--sequence-length", 32),
    )
    _, command, *argv = shlex.split(made["next"])
    server = Peer(folder / "server", *argv, "--json", "--listen", LOOPBACK, subcommand=command)
    try:
        yield wait_for_bootstrap(server)["invite"]
    finally:
        server.kill()


def listening(pid: int) -> list:
    """The TCP sockets on which a process listens in this machine's own network."""
    with suppress(psutil.Error):
        return [each for each in psutil.Process(pid).net_connections("tcp") if each.status == psutil.CONN_LISTEN]
    return []


def commits_rounds(invite: str, home: Path, command: Sequence[str], level: str, *words: object) -> Peer:
    """Joins until two rounds have counted this peer's updates, and checks the level on screen and on record."""
    peer = Peer(home / "state", invite, "--verbose", "--listen", LOOPBACK, *words, command=command, subcommand="join")
    try:
        first = peer.wait_for(events.FirstCounted)
        peer.wait_for(events.RoundCommitted, lambda event: event.round > first.round and peer.id in event.contributors)
        family = descendants(peer.pid)
        assert {each.laddr.ip for pid in family for each in listening(pid)} == {"127.0.0.1"}
        assert peer.end(signal.SIGINT) == 0, peer.stderr
    finally:
        peer.kill()
    wait_for("the end of all its processes", lambda: not any(map(is_alive, family)))
    assert (home / "state/ledger.jsonl").stat().st_uid != 0
    assert [event.isolation for event in peer.events_of(events.TrainerReady)] == [level]
    assert f"sandbox/{levels.format_option(level)}" in {entry["permit"] for entry in peer.ledger()}
    says = "the trainer has no sandbox" if level == levels.NONE else f'has no network (sandbox level "{level}")'
    assert says in peer.stdout
    return peer


@pytest.mark.parametrize(("host", "cards"), TABLE)
def test_open_text_commits_rounds(invite: str, tmp_path: Path, host: Host, cards: int) -> None:
    command = (*imitation_prefix(host.name, tmp_path, CARDS=cards), *WITHOUT_TORCH)
    argv = ("--data", write_labelled_text(tmp_path / "text", host.name), "--trainer", SCRIPT, "--devices", cards)
    peer = commits_rounds(invite, tmp_path, command, host.one_card_level if cards == 1 else host.two_cards_level, *argv)
    assert f"with {'2 x ' * (cards == 2)}Stand-in GPU" in peer.stdout


@pytest.mark.parametrize(
    ("host", "cards"), [TABLE[0], *(pytest.param(*each.values, id=each.id, marks=LAB) for each in TABLE[1:])]
)
def test_the_built_in_trainer_commits_rounds_of_the_runs_text(
    invite: str, tmp_path: Path, host: Host, cards: int
) -> None:
    machine = Machine(tmp_path, [Card()] * cards, starts_like_cuda=True)
    command = (*imitation_prefix(host.name, tmp_path, **machine.environment), *COMMAND)
    peer = commits_rounds(invite, tmp_path, command, host.one_card_level if cards == 1 else host.two_cards_level)
    (set_up, *_) = peer.events_of(events.TrainerSetUp)
    assert set_up.device == KIND
    assert set_up.name.startswith("2 x ") == (cards == 2)


def test_non_open_text_runs_without_a_sandbox_only_on_explicit_request(invite: str, tmp_path: Path) -> None:
    policy = write_labelled_text(tmp_path / "text", "own") / "policy.toml"
    policy.write_text(policy.read_text().replace('"open"', '"sovereign"'))
    command = (*imitation_prefix("docker", tmp_path, CARDS=2), *WITHOUT_TORCH)
    argv = ("--data", policy.parent, "--trainer", SCRIPT, "--devices", 2)
    refused = Peer(tmp_path / "state", invite, *argv, "--listen", LOOPBACK, command=command, subcommand="join")
    assert refused.end() == 1
    assert not (tmp_path / "state/trainer").exists()
    assert "--devices 1" in refused.stderr
    assert "--sandbox none lets the trainer use the network" in refused.stderr
    commits_rounds(invite, tmp_path, command, levels.NONE, *argv, "--sandbox", "None")
