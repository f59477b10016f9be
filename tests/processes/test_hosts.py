"""Tests an unprivileged `tapestry join` on imitations of typical GPU hosts, with one card and with two.

Hosts such as Docker or WSL2 restrict the kernel features that the trainer's sandbox needs. tests/hosts imitates those
restrictions, and lists the sandbox level that a trainer must still get on each host.
"""

import shlex
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

from swarm import events
from swarm.sandbox import levels
from tests.hosts.table import HERE, HOSTS, STAND_IN_DRIVER, Host, imitation_prefix
from tests.long import LAB
from tests.needs import NEEDS_USER_NAMESPACES
from tests.processes.charters import write_model_config
from tests.processes.commands import COMMAND, Peer, descendants, run_json, wait_for_bootstrap, wait_until_ended
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_peer, start_printed_command
from tests.simulated_device import KIND, Card, Machine

pytestmark = NEEDS_USER_NAMESPACES

RUN_TAPESTRY = "import runpy; runpy.run_module('peers', run_name='__main__')"
TAPESTRY_WITH_STAND_IN_DRIVER = (sys.executable, "-c", STAND_IN_DRIVER + RUN_TAPESTRY)
"""The command `tapestry`, which finds as many GPUs as the variable CARDS says, without importing torch."""
STAND_IN_GPU_TRAINER = shlex.join(["python", str(HERE / "trainer.py"), str(Path(__file__).with_name("stand_in.py"))])
"""A trainer that makes the system calls of a GPU's driver, and then sends random updates."""
CASES = [pytest.param(host, cards, id=f"{host.name}-{cards}") for host in HOSTS for cards in (1, 2)]
EVERY_HOST_AND_LAB_CASES = [
    pytest.param(host, cards, id=f"{host.name}-{cards}", marks=() if cards == (2 if host == HOSTS[0] else 1) else LAB)
    for host in HOSTS
    for cards in (1, 2)
]
"""CI tries the first host with two cards, because the built-in trainer tries it with one, and the others with one."""
FIRST_CASE_AND_LAB_CASES = [CASES[0], *(pytest.param(*case.values, id=case.id, marks=LAB) for case in CASES[1:])]


@pytest.fixture(scope="module")
def invite(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The invite of an open run that provides its text. Its server votes alone, so volunteers may come and go."""
    folder = tmp_path_factory.mktemp("run")
    run_json("corpus", "pack", write_labelled_text(folder / "text", "ada"), "--out", folder / "packed")
    training = ("--config", write_model_config(folder), "--batch-size", 2, "--sequence-length", 32, "--keep-training")
    report = run_json("found", folder / "run", "--name", "hosts", "--open", "--corpus", folder / "packed", *training)
    with ExitStack() as stack:
        server = start_printed_command(stack, folder / "server", report["next"], "--json")
        yield wait_for_bootstrap(server)["invite"]


def listening_addresses(pids: Sequence[int]) -> set[str]:
    """Return the IP addresses on which these processes listen for TCP, outside any sandbox's private network."""
    addresses = set()
    for pid in pids:
        with suppress(psutil.Error):
            for connection in psutil.Process(pid).net_connections("tcp"):
                if connection.status == psutil.CONN_LISTEN:
                    addresses.add(connection.laddr.ip)
    return addresses


def train_two_rounds(invite: str, home: Path, command: Sequence[str], *options: object) -> Peer:
    """Join with `command` until two rounds have counted the peer's updates, and check that it stops cleanly."""
    with ExitStack() as stack:
        peer = start_peer(stack, home / "state", invite, "--verbose", *options, subcommand="join", command=command)
        first_round = peer.wait_for(events.FirstCounted).round
        peer.wait_for_own_update(after_round=first_round)
        subprocesses = descendants(peer.pid)
        assert listening_addresses(subprocesses) == {"127.0.0.1"}
        assert peer.end(signal.SIGINT) == 0, peer.stderr

    wait_until_ended(subprocesses)
    assert (peer.state / "ledger.jsonl").stat().st_uid != 0, "the peer must not have run as root"
    return peer


def assert_sandbox_level(peer: Peer, level: str) -> None:
    """Check that the peer's events, its ledger and its output all report this level."""
    assert [event.isolation for event in peer.events_of(events.TrainerReady)] == [level]
    assert f"sandbox/{levels.format_option(level)}" in {entry["permit"] for entry in peer.ledger()}
    if level == levels.NONE:
        assert "the trainer has no sandbox" in peer.stdout
    else:
        assert f'has no network (sandbox level "{level}")' in peer.stdout


@pytest.mark.parametrize(("host", "cards"), EVERY_HOST_AND_LAB_CASES)
def test_open_text_commits_rounds(invite: str, tmp_path: Path, host: Host, cards: int) -> None:
    command = (*imitation_prefix(host.name, tmp_path, CARDS=cards), *TAPESTRY_WITH_STAND_IN_DRIVER)
    data = write_labelled_text(tmp_path / "text", host.name)

    peer = train_two_rounds(
        invite, tmp_path, command, "--data", data, "--trainer", STAND_IN_GPU_TRAINER, "--devices", cards
    )

    assert_sandbox_level(peer, host.level_with(cards))
    assert ("with Stand-in GPU" if cards == 1 else "with 2 x Stand-in GPU") in peer.stdout


@pytest.mark.parametrize(("host", "cards"), FIRST_CASE_AND_LAB_CASES)
@pytest.mark.usefixtures("slow_steps")
def test_the_built_in_trainer_commits_rounds_of_the_runs_text(
    invite: str, tmp_path: Path, host: Host, cards: int
) -> None:
    machine = Machine(tmp_path, [Card()] * cards, starts_like_cuda=True)
    command = (*imitation_prefix(host.name, tmp_path, **machine.environment), *COMMAND)

    peer = train_two_rounds(invite, tmp_path, command)

    assert_sandbox_level(peer, host.level_with(cards))
    set_up = peer.events_of(events.TrainerSetUp)[0]
    assert set_up.device == KIND
    assert set_up.name.startswith("2 x ") == (cards == 2)


def test_non_open_text_runs_without_a_sandbox_only_on_explicit_request(
    invite: str, cleanup: ExitStack, tmp_path: Path
) -> None:
    """In Docker, a trainer with two cards cannot have a sandbox."""
    data = write_labelled_text(tmp_path / "text", "own")
    policy = data / "policy.toml"
    policy.write_text(policy.read_text().replace('"open"', '"sovereign"'))
    command = (*imitation_prefix("docker", tmp_path, CARDS=2), *TAPESTRY_WITH_STAND_IN_DRIVER)
    options = ("--data", data, "--trainer", STAND_IN_GPU_TRAINER, "--devices", 2)

    # The peer refuses to start a trainer, and names both remedies.
    refused = start_peer(cleanup, tmp_path / "state", invite, *options, subcommand="join", command=command)
    assert refused.end() == 1
    assert not (tmp_path / "state/trainer").exists()
    assert "--devices 1" in refused.stderr
    assert "--sandbox none lets the trainer use the network" in refused.stderr

    peer = train_two_rounds(invite, tmp_path, command, *options, "--sandbox", "None")
    assert_sandbox_level(peer, levels.NONE)
