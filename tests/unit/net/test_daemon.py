"""A p2pd that does not start is tried again, and then its log is shown; one that dies is noticed. Real processes."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncGenerator
from pathlib import Path

import pytest
from hivemind.p2p import PeerID
from hivemind.p2p.p2p_daemon_bindings.utils import P2PDaemonError
from multiaddr import Multiaddr

from swarm.errors import NetworkError
from swarm.identity.key import Identity
from swarm.net import daemon
from swarm.net.daemon import Daemon
from swarm.net.libp2p import LibP2PTransport, _one_line
from swarm.net.tcp.port import Port
from swarm.net.transport import Stream, StreamLostError
from swarm.node.discovery.network import open_network
from tests.long import LONG

_RESERVE_A_RELAY = "/libp2p/circuit/relay/0.2.0/hop"
LISTEN = [Multiaddr("/ip4/127.0.0.1/tcp/0")]


@pytest.fixture
def identity(tmp_path: Path) -> Path:
    Identity.generate().save(tmp_path / "key")
    return tmp_path / "key"


def fake_binary(path: Path, script: str, monkeypatch: pytest.MonkeyPatch) -> None:
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o700)
    monkeypatch.setattr(daemon, "_binary", lambda: path)


def start_fails(identity: Path, said: list[str]) -> str:
    with pytest.raises(NetworkError) as caught:
        asyncio.run(Daemon.start(identity=identity, listen=LISTEN, notify=said.append, limit_s=2.0))
    return str(caught.value)


def test_a_daemon_that_does_not_start_is_tried_again_and_its_log_shown(
    identity: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tries = tmp_path / "tries"
    tries.touch()
    fake_binary(tmp_path / "p2pd", f"echo x >> {tries}; echo out of luck; echo really >&2; exit 3", monkeypatch)
    monkeypatch.setattr(daemon, "monotonic_s", lambda: float(len(tries.read_text().split())))  # each takes a second
    reported: list[str] = []
    message = start_fails(identity, reported)
    assert message.startswith("p2pd did not start within 2 s")
    assert message.endswith("out of luck | really")
    assert reported == ["p2pd did not start, trying again"]
    assert tries.read_text() == "x\nx\n"


def test_a_binary_that_cannot_be_run_is_named(identity: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(daemon, "_binary", lambda: tmp_path / "nothing")
    assert "cannot be run: No such file or directory" in start_fails(identity, [])


def test_a_daemon_that_dies_is_noticed(identity: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_binary(tmp_path / "p2pd", "echo Peer ID: made up; sleep 0.1; echo bad news; exit 4", monkeypatch)

    async def scenario() -> None:
        running = await Daemon.start(identity=identity, listen=LISTEN, notify=lambda text: None)
        folder = running.control.parent
        (folder / "p2pd.log").unlink()  # by a program that tidies /tmp
        try:
            await running.watch()
        finally:
            running.stop()
            assert not folder.exists()

    with pytest.raises(NetworkError, match=r"ended with code 4; its log ends with: .*bad news"):
        asyncio.run(scenario())


def test_the_log_of_a_talkative_daemon_is_bounded(
    identity: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    talk = f"echo Peer ID: made up; until [ -e {tmp_path}/go ]; do sleep 0.01; done; seq 400000; touch {tmp_path}/said"
    fake_binary(tmp_path / "p2pd", f"{talk}; exec sleep 60", monkeypatch)

    async def scenario() -> None:
        running = await Daemon.start(identity=identity, listen=LISTEN, notify=lambda text: None)
        log = running.control.parent / "p2pd.log"

        async def until_trimmed() -> None:
            while log.stat().st_size > 1_000_000:  # noqa: ASYNC110 - a file sets no event
                await asyncio.sleep(0.01)

        try:
            (tmp_path / "go").touch()
            while not (tmp_path / "said").exists():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            assert log.stat().st_size > 2_000_000
            await asyncio.wait_for(running.during(until_trimmed()), 30)
            assert running.log().endswith("399999 | 400000")
        finally:
            running.stop()

    asyncio.run(scenario())


def test_work_over_a_daemon_ends_when_the_daemon_does(
    identity: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_binary(tmp_path / "p2pd", "echo Peer ID: made up; sleep 0.1; echo bad news; exit 4", monkeypatch)

    async def scenario() -> None:
        running = await Daemon.start(identity=identity, listen=LISTEN, notify=lambda text: None)
        try:
            assert await running.during(asyncio.sleep(0, "done")) == "done"
            await running.during(asyncio.Event().wait())
        finally:
            running.stop()

    with pytest.raises(NetworkError, match="ended with code 4"):
        asyncio.run(scenario())


def test_daemon_that_exits_before_attaching_raises_a_clear_error(tmp_path: Path) -> None:
    async def attach() -> None:
        port = Port(())
        try:
            await LibP2PTransport.attach(tmp_path / "control.sock", port, lambda text: None)
        finally:
            await port.close()

    refused = r"\(p2pd\) ended as soon as it had started: .*refused"
    with socket.socket(socket.AF_UNIX) as left_behind, pytest.raises(NetworkError, match=refused):
        left_behind.bind(str(tmp_path / "control.sock"))  # a file without a listener, as a killed daemon leaves it
        asyncio.run(attach())


@contextlib.asynccontextmanager
async def connected(folder: Path) -> AsyncGenerator[tuple[LibP2PTransport, LibP2PTransport]]:
    for name in ("dialled", "dialler"):
        Identity.generate().save(folder / name)
    async with open_network(folder / "dialled", LISTEN) as dialled, open_network(folder / "dialler", LISTEN) as dialler:
        await dialler.transport.connect(await dialled.transport.addresses())
        yield dialled.transport, dialler.transport


@LONG
def test_no_answer_is_lost_when_its_stream_is_closed_at_once(tmp_path: Path) -> None:
    """Without lingering, p2pd drops about one answer in 500 on a busy machine."""

    async def echo(stream: Stream) -> None:
        await stream.send(bytes(await stream.receive(8)))
        stream.close()

    async def ask(server: LibP2PTransport, client: LibP2PTransport) -> None:
        for number in range(500):
            with contextlib.closing(await client.open(server.peer_id)) as stream:
                await stream.send(b"%d" % number)
                assert await stream.receive(8) == b"%d" % number
                if not number:  # a client that stays still sees the end
                    with pytest.raises(StreamLostError):
                        await asyncio.wait_for(stream.receive(8), 30)

    async def scenario() -> None:
        async with connected(tmp_path) as (server, client):
            await server.serve(echo)
            await asyncio.gather(*(ask(server, client) for _ in range(4)))

    asyncio.run(scenario())


@pytest.mark.filterwarnings("ignore:.*StreamWriter:pytest.PytestUnraisableExceptionWarning")  # hivemind's, when refused
def test_a_daemon_relays_nothing_for_strangers(tmp_path: Path) -> None:
    """libp2p's circuit relay is asked for by a peer that the daemon knows nothing of."""

    async def scenario() -> None:
        async with connected(tmp_path) as (dialled, stranger):
            with pytest.raises(P2PDaemonError, match="protocols not supported"):
                await stranger.p2p.call_binary_stream_handler(PeerID.from_base58(dialled.peer_id), _RESERVE_A_RELAY)

    asyncio.run(scenario())


def test_long_error_is_shortened_and_keeps_its_cause() -> None:
    line = _one_line(OSError("failed to dial: " + "address and error\n" * 50 + "connection refused"))
    assert line.startswith("...")
    assert line.endswith("connection refused")
    assert len(line) < 250
