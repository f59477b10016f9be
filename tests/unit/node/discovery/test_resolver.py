"""Commands take a server's address in place of an invite, and notice when another run answers there."""

import asyncio
import socket
from collections.abc import Callable, Generator, Iterator
from contextlib import AsyncExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from types import SimpleNamespace
from typing import Any, cast

import pytest

import swarm
from peers.cli.by_address import resolve_peer_options, with_pinned_address
from peers.data.policy_help import policy_text
from peers.running.options import PeerOptions
from peers.tools.export.source import read_source
from swarm.charter.manifest import Charter
from swarm.charter.signing import run_id
from swarm.errors import CharterError, NetworkError, StateError, UsageError
from swarm.governance.invitations import fingerprint
from swarm.net.invite import Invite, decode, encode
from swarm.net.typed_address import is_address, parse_address
from swarm.node.discovery import known_runs, lookup
from swarm.node.discovery.resolver import resolve, resolve_hosts
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.unit.net.session_server import LOOPBACK, SessionServer
from tests.unit.node.discovery.bootstrap_stand_in import BootstrapStandIn
from tests.unit.peers.cli.invoking import expect_refusal, expect_usage_error

OUR_CHARTER = change_charter(legacy_charter(3), run={"name": "ours"})
OTHER_CHARTER = change_charter(OUR_CHARTER, run={"name": "other"})
OUR_ID = run_id(OUR_CHARTER)
OTHER_ID = run_id(OTHER_CHARTER)
PEER = "12D3KooWGzxzKZYveHXtpG6AsrUJBcWxHBFS2HsEoGTxrMLvKXtf"
INVITE = encode(Invite(OUR_ID, (f"/ip4/127.0.0.1/tcp/31337/p2p/{PEER}",)))


class Server:
    """A node on the loopback interface that serves a charter from a thread of its own."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = Thread(target=self._loop.run_forever)
        self._thread.start()
        self._stack = AsyncExitStack()
        self._node = self._run(self._listen())
        self.multiaddr = str(self._node.address)
        self.host = f"{LOOPBACK}:{self._node.port.number}"

    def serve(self, charter: Charter) -> None:
        network = SimpleNamespace(transport=lambda peer: self._node.transport)
        self._run(BootstrapStandIn(cast(Any, network), self._node.identity, charter).open())

    def stop_listening(self) -> None:
        self._run(self._stack.aclose())

    def close(self) -> None:
        self.stop_listening()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _listen(self) -> SessionServer:
        node = SessionServer(self._stack, LOOPBACK)
        await node.port.serve(node.transport.accept)
        return node

    def _run(self, work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()


@pytest.fixture(autouse=True)
def state_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture
def server() -> Iterator[Server]:
    server = Server()
    server.serve(OUR_CHARTER)
    yield server
    server.close()


@contextmanager
def unserved_port(*, listens: bool) -> Generator[str]:
    """Yield the HOST:PORT of a socket that refuses connections, or that accepts them and stays silent."""
    with socket.socket() as unserved:
        unserved.bind((LOOPBACK, 0))
        if listens:
            unserved.listen()
        yield f"{LOOPBACK}:{unserved.getsockname()[1]}"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("203.0.113.7", "/ip4/203.0.113.7/tcp/31337"),
        ("203.0.113.7:443", "/ip4/203.0.113.7/tcp/443"),
        ("2001:db8::7", "/ip6/2001:db8::7/tcp/31337"),
        ("[2001:db8::7]:443", "/ip6/2001:db8::7/tcp/443"),
        ("gpu-box", "/dns/gpu-box/tcp/31337"),
        ("Run.Example.org", "/dns/run.example.org/tcp/31337"),
        ("DESKTOP-7:443", "/dns/desktop-7/tcp/443"),
    ],
)
def test_a_host_may_have_a_port(text: str, expected: str) -> None:
    assert is_address(text)
    assert str(parse_address(text)) == expected


@pytest.mark.parametrize("text", ["203.0.113", "203.0.113.700", "gpu-box:0", "gpu-box:70000"])
def test_a_malformed_host_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="write HOST or HOST:PORT"):
        resolve(text, print)


def test_no_damaged_invite_or_placeholder_is_taken_for_a_host() -> None:
    beginnings = [INVITE[:length] for length in range(8, len(INVITE))]
    ends = [INVITE[-length:] for length in range(16, len(INVITE))]
    others = [f"{INVITE}.", f"{INVITE[:50]}...", INVITE.lower(), f"oslo:{INVITE}", "INVITE", "HOST", "HOST:PORT", ""]

    assert not list(filter(is_address, [*beginnings, *ends, *others]))


def test_both_kinds_of_address_lead_to_the_invite(server: Server) -> None:
    expected = Invite(OUR_ID, (server.multiaddr,))

    assert resolve(server.host, print) == expected
    assert resolve(server.multiaddr, print) == expected
    assert resolve_hosts([server.host, server.multiaddr, INVITE], print) == [encode(expected), server.multiaddr, INVITE]


def test_an_address_is_resolved_inside_a_running_event_loop(server: Server) -> None:
    async def notebook_cell() -> Invite:
        return resolve(server.multiaddr, print)

    assert asyncio.run(notebook_cell()).run_id == OUR_ID


def test_the_name_and_fingerprint_are_shown_only_the_first_time(server: Server) -> None:
    messages: list[str] = []
    resolve(server.host, messages.append)
    resolve(server.host, messages.append)

    assert messages == [f'the run at {server.host} is "ours", with the fingerprint {fingerprint(OUR_ID)}']


@pytest.mark.parametrize("kind", ["host", "multiaddr"])
def test_another_run_than_last_time_is_refused_until_the_named_file_is_deleted(server: Server, kind: str) -> None:
    address = getattr(server, kind)
    resolve(address, print)
    server.serve(OTHER_CHARTER)

    with pytest.raises(CharterError, match=r'another run answers .* "other" .* instead of "ours"') as refusal:
        resolve(address, print)

    file = known_runs.file_of(str(parse_address(address)))
    assert f"delete {file} " in str(refusal.value)
    file.unlink()
    assert resolve(address, print).run_id == OTHER_ID


@pytest.mark.parametrize("spell", [str, fingerprint])
def test_a_run_id_is_checked_and_replaces_the_remembered_run(server: Server, spell: Callable[[str], str]) -> None:
    resolve(server.host, print)
    server.serve(OTHER_CHARTER)

    with pytest.raises(CharterError, match="you asked for"):
        resolve(server.host, print, spell(OUR_ID))
    assert resolve(server.host, print, spell(OTHER_ID)).run_id == OTHER_ID
    assert resolve(server.host, print).run_id == OTHER_ID


@pytest.mark.parametrize("length", [0, 16])
def test_a_short_run_id_pins_nothing_and_is_refused(server: Server, length: int) -> None:
    with pytest.raises(UsageError, match="is no run's id"):
        resolve(server.host, print, OUR_ID[:length])


def test_a_multiaddr_refuses_a_server_with_another_key(server: Server) -> None:
    with pytest.raises(NetworkError, match="has another key"):
        resolve(f"{server.multiaddr.rpartition('/')[0]}/{PEER}", print)


def test_a_known_run_is_still_found_while_its_server_is_down(server: Server) -> None:
    invite = resolve(server.host, print)
    server.stop_listening()
    messages: list[str] = []

    assert resolve(server.host, messages.append) == invite
    assert "no longer answers" in messages[0]
    with pytest.raises(NetworkError, match="nobody answers"):
        resolve(server.host, print, OTHER_ID)


def test_a_damaged_file_is_named(server: Server) -> None:
    resolve(server.host, print)
    known_runs.file_of(str(parse_address(server.host))).write_bytes(b"\xff")

    with pytest.raises(StateError, match="is damaged: delete it"):
        resolve(server.host, print)


def test_a_run_that_cannot_be_remembered_only_causes_a_warning(server: Server, tmp_path: Path) -> None:
    (tmp_path / "state").touch()
    messages: list[str] = []

    assert resolve(server.host, messages.append).run_id == OUR_ID
    assert "cannot be remembered" in messages[-1]


@pytest.mark.parametrize("command", ["watch", "dashboard", "page --serve 0", "doctor --join"])
def test_an_address_where_nothing_listens_is_one_sentence(command: str) -> None:
    with unserved_port(listens=False) as host:
        refusal = expect_refusal(*command.split(), host)

    assert f"nobody answers at {host} (it is not running, or its port is closed): check the address" in refusal


def test_a_web_server_is_no_tapestry_server() -> None:
    class Handler(BaseHTTPRequestHandler):
        def handle(self) -> None:
            self.wfile.write(b"HTTP/1.0 400 Bad Request\r\n\r\n")

    with HTTPServer((LOOPBACK, 0), Handler) as web_server:
        thread = Thread(target=web_server.handle_request)
        thread.start()
        with pytest.raises(NetworkError, match="is no Tapestry server"):
            resolve(f"{LOOPBACK}:{web_server.server_port}", print)
        thread.join()


def test_a_silent_program_is_no_tapestry_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookup, "REACH_LIMIT_S", 0.3)

    with unserved_port(listens=True) as host, pytest.raises(NetworkError, match="is no Tapestry server"):
        resolve(host, print)


def test_a_source_is_an_address_only_if_it_can_be_nothing_else(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("10.0.0.1").mkdir()

    assert read_source(server.host) == read_source(server.multiaddr) == Invite(OUR_ID, (server.multiaddr,))
    for folder_or_model in ("gpt2", "model.v2", "Qwen/Qwen2.5-0.5B", "/no/such/folder", "10.0.0.1"):
        assert read_source(folder_or_model) is None


def write_policy(folder: Path, label: str) -> Path:
    (folder / "policy.toml").write_text(policy_text(["*.txt"], "DE").replace('"sovereign"', f'"{label}"'))
    return folder


def test_a_peer_does_not_remember_a_run_before_its_user_has_agreed(server: Server, tmp_path: Path) -> None:
    options, found = resolve_peer_options(PeerOptions(invite=server.host, data=write_policy(tmp_path, "open")))

    assert options.invited == Invite(OUR_ID, (server.multiaddr,))
    assert found is not None
    assert known_runs.recall(found.address) is None


def test_private_data_and_an_own_loop_need_a_pinned_run(server: Server, tmp_path: Path) -> None:
    data = write_policy(tmp_path, "sovereign")
    resolve(server.host, print)  # Having met the run before is not enough.
    choices: list[dict[str, Any]] = [{"data": data}, {"data": data / "unlabelled"}, {"trainer": "x"}, {"cluster": data}]

    for choice in choices:
        with pytest.raises(UsageError, match=r"anybody could answer .* add --run-id"):
            resolve_peer_options(PeerOptions(invite=server.host, **choice))
        with pytest.raises(UsageError, match="anybody could answer"):
            resolve_peer_options(PeerOptions(join=[server.host], **choice))
        for pinned in ({"invite": server.multiaddr}, {"invite": server.host, "run_id": OUR_ID}):
            options, _ = resolve_peer_options(PeerOptions(**pinned, **choice))
            assert options.invited == Invite(OUR_ID, (server.multiaddr,))


def test_a_multiaddr_after_the_join_option_keeps_its_meaning(server: Server) -> None:
    options = PeerOptions(join=[server.multiaddr])

    assert resolve_peer_options(options) == (options, None)


def test_a_script_needs_a_pinned_run(server: Server) -> None:
    with pytest.raises(UsageError, match="add run_id="):
        swarm.join(server.host)
    with pytest.raises(UsageError, match="add run_id="):
        swarm.join(bootstrap=server.host)
    with pytest.raises(CharterError, match="you asked for"):
        swarm.join(server.host, run_id=OTHER_ID)


@pytest.mark.parametrize("command", ["run finish", "run sign", f"admit {PEER} --jurisdiction DE --invite"])
def test_a_command_that_signs_refuses_a_bare_host(server: Server, command: str) -> None:
    refusal = expect_usage_error(*command.split(), server.host, "--identity", "key")

    assert "not enough for a command that signs" in refusal


def test_a_command_that_signs_gets_the_invite_of_a_pinned_address(server: Server) -> None:
    received: list[Invite] = []
    command = with_pinned_address(lambda invite: received.append(decode(invite)))

    command(invite=server.multiaddr, run_id=None)
    command(invite=server.host, run_id=OUR_ID)

    assert received == [Invite(OUR_ID, (server.multiaddr,))] * 2
    with pytest.raises(UsageError, match="leads to run"):
        command(invite=INVITE, run_id=OTHER_ID)


@pytest.mark.parametrize("argument", [None, "kyoto", "rome=IT", "proposal-1.jsonl", PEER])
def test_a_command_that_signs_takes_no_name_or_file_for_a_host(argument: str | None) -> None:
    received: list[str | None] = []
    command = with_pinned_address(lambda invite: received.append(invite))

    command(invite=argument, run_id=None)

    assert received == [argument]
    with pytest.raises(UsageError):
        command(invite=argument, run_id=OUR_ID)
