"""`join`, `service install`, `bootstrap` and `doctor` with a server's address. A stand-in answers for the server."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from multiaddr import Multiaddr
from rich.cells import cell_len

from peers.cli import service
from peers.cli.bootstrap import server
from swarm.charter.needs import with_needs
from swarm.errors import NetworkError
from swarm.governance.invitations import fingerprint
from swarm.net.invite import decode
from swarm.node.discovery import known_runs, lookup
from swarm.node.discovery.known_runs import RunAtAddress
from tests.command_line import tapestry
from tests.simulated.acceptance.gated_peer import dataset_table, write_data_folder
from tests.unit.peers.machine.charters import large_charter
from tests.unit.peers.running.command_lines import INVITE
from tests.unit.peers.running.members_machine import MembersMachine

RUN = decode(INVITE)
HOST = "127.0.0.1:4001"
HOST_AS_MULTIADDR = "/ip4/127.0.0.1/tcp/4001"
MULTIADDR = RUN.addresses[0]


@pytest.fixture(autouse=True)
def answering_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def look_up(address: Multiaddr) -> RunAtAddress:
        return RunAtAddress(str(address), RUN, "stories")

    monkeypatch.setattr(lookup, "look_up", look_up)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def pc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MembersMachine:
    return MembersMachine(monkeypatch, with_needs(large_charter()), command="join --no-trainer --anyway --state state")


def test_the_one_question_shows_the_fingerprint_which_is_remembered_after_a_yes(pc: MembersMachine) -> None:
    fingerprint_line = f"Its fingerprint is {fingerprint(RUN.run_id)}."

    declined = pc.run(HOST, terminal_input="n\n")
    assert fingerprint_line in declined.stdout.splitlines()
    assert cell_len(fingerprint_line) < 80
    assert known_runs.recall(HOST_AS_MULTIADDR) is None

    agreed = pc.run(HOST, terminal_input="y\n")
    assert agreed.stdout.count("Take part") == 1
    assert known_runs.recall(HOST_AS_MULTIADDR) == RunAtAddress(HOST_AS_MULTIADDR, RUN, "stories")

    again = pc.run(HOST, terminal_input="")
    assert "Take part" not in again.stdout
    assert "fingerprint" not in again.stdout
    assert [(peer.node.run_id, peer.node.join) for peer in pc.started] == [(RUN.run_id, RUN.addresses)] * 2


def test_private_data_is_refused_before_any_file_is_made(tmp_path: Path) -> None:
    write_data_folder(tmp_path / "data", dataset_table(label="sovereign"))

    refusal = tapestry("join", HOST, "--data", "data", code=2)

    assert "not enough for private data" in refusal
    assert not (tmp_path / "home").exists()


def test_a_service_is_given_the_invite_instead_of_the_address(monkeypatch: pytest.MonkeyPatch) -> None:
    manager = Mock(file=Path("unit"), log="log")
    manager.state.return_value = None
    manager.definition.return_value = b""
    manager.outlast_logout.return_value = ""
    monkeypatch.setattr(service, "local_service_manager", lambda: manager)
    monkeypatch.setattr("peers.running.run.ask_to_take_part", Mock())

    tapestry("service", "install", HOST)

    command, *_ = manager.definition.call_args.args
    assert f"--join={INVITE}" in command


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--join", HOST], [INVITE]),
        (["--join", MULTIADDR], [INVITE]),
        (["--join", INVITE, "--join", MULTIADDR], [INVITE, MULTIADDR]),
        (["--join", MULTIADDR, "--charter", "charter.toml"], [MULTIADDR]),
    ],
)
def test_a_server_looks_a_multiaddr_up_only_if_nothing_else_names_its_run(
    options: list[str], expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    run_server = Mock()
    monkeypatch.setattr(server, "run_server", run_server)

    tapestry("bootstrap", *options)

    assert run_server.call_args.args[0].join == expected


def test_doctor_asks_a_domain_name_at_the_default_port(monkeypatch: pytest.MonkeyPatch) -> None:
    look_up = AsyncMock(side_effect=NetworkError("nobody answers"))
    monkeypatch.setattr(lookup, "look_up", look_up)

    assert "nobody answers" in tapestry("doctor", "--join", "tapestry.localhost", code=1)
    look_up.assert_awaited_once_with(Multiaddr("/dns/tapestry.localhost/tcp/31337"))


def test_doctor_takes_no_stray_word_for_a_host() -> None:
    assert "is not a multiaddr" in tapestry("doctor", "--join", "nonsense", code=2)
