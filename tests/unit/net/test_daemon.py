"""Starting and watching p2pd, the libp2p daemon. Most tests replace it with a shell script.

A daemon that does not start is tried again, and then its log is shown. One that dies later is noticed.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path

import benchmarks.hivemind_patches  # noqa: F401

# isort: split
import pytest
from hivemind.p2p import PeerID
from hivemind.p2p.p2p_daemon_bindings.utils import P2PDaemonError
from multiaddr import Multiaddr

from swarm.errors import NetworkError
from swarm.identity.key import Identity
from swarm.net import daemon as daemon_module
from swarm.net.daemon import Daemon
from swarm.net.dial_errors import describe_dial_error, error_line
from swarm.net.libp2p import LibP2PTransport
from swarm.net.tcp.port import Port
from swarm.net.transport import Stream, StreamLostError
from swarm.node.discovery.network import open_network
from tests.async_tests import in_real_time
from tests.long import LONG
from tests.unit.net.keys import make_key_file

LISTEN = [Multiaddr("/ip4/127.0.0.1/tcp/0")]
CIRCUIT_RELAY_PROTOCOL = "/libp2p/circuit/relay/0.2.0/hop"
# A daemon counts as started once it has printed its peer id.
START_AND_THEN_DIE = "echo Peer ID: made up; sleep 0.1; echo bad news; exit 4"


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    return make_key_file(tmp_path / "key")


@pytest.fixture
def replace_p2pd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """A function that puts a shell script in the place of p2pd."""

    def install(script: str) -> None:
        path = tmp_path / "p2pd"
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o700)
        monkeypatch.setattr(daemon_module, "_binary", lambda: path)

    return install


async def start_daemon(key_file: Path) -> Daemon:
    return await Daemon.start(identity=key_file, listen=LISTEN, notify=lambda text: None)


async def wait_until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - a file has no event to wait for
        await asyncio.sleep(0.01)


@asynccontextmanager
async def connect_real_daemons(folder: Path) -> AsyncIterator[tuple[LibP2PTransport, LibP2PTransport]]:
    """Yield the transports of a server and of a client that has dialled it."""
    async with (
        open_network(make_key_file(folder / "server"), LISTEN) as server,
        open_network(make_key_file(folder / "client"), LISTEN) as client,
    ):
        await client.transport.connect(await server.transport.addresses())
        yield server.transport, client.transport


def test_a_daemon_that_does_not_start_is_tried_again_and_its_log_shown(
    key_file: Path, replace_p2pd: Callable[[str], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Each try adds a line to this file, and the clock advances by one second for each line.
    tries_file = tmp_path / "tries"
    tries_file.touch()
    replace_p2pd(f"echo x >> {tries_file}; echo out of luck; echo really >&2; exit 3")
    monkeypatch.setattr(daemon_module, "monotonic_s", lambda: float(len(tries_file.read_text().split())))
    notices: list[str] = []

    with pytest.raises(NetworkError) as raised:
        asyncio.run(Daemon.start(identity=key_file, listen=LISTEN, notify=notices.append, limit_s=2.0))

    assert str(raised.value).startswith("p2pd did not start within 2 s")
    assert str(raised.value).endswith("out of luck | really")
    assert notices == ["p2pd did not start, trying again"]
    assert tries_file.read_text() == "x\nx\n"


def test_a_binary_that_cannot_be_run_is_named(key_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(daemon_module, "_binary", lambda: tmp_path / "nothing")

    with pytest.raises(NetworkError, match="cannot be run: No such file or directory"):
        asyncio.run(Daemon.start(identity=key_file, listen=LISTEN, notify=lambda text: None, limit_s=2.0))


@in_real_time
async def test_a_daemon_that_dies_is_noticed(key_file: Path, replace_p2pd: Callable[[str], None]) -> None:
    replace_p2pd(START_AND_THEN_DIE)
    daemon = await start_daemon(key_file)
    folder = daemon.control.parent
    (folder / "p2pd.log").unlink()  # The log must still be shown if a program that tidies /tmp has removed it.

    try:
        with pytest.raises(NetworkError, match=r"ended with code 4; its log ends with: .*bad news"):
            await daemon.watch()
    finally:
        daemon.stop()

    assert not folder.exists()


@in_real_time
async def test_the_log_of_a_talkative_daemon_is_bounded(
    key_file: Path, replace_p2pd: Callable[[str], None], tmp_path: Path
) -> None:
    may_write = tmp_path / "may-write"
    has_written = tmp_path / "has-written"
    replace_p2pd(f"""
        echo Peer ID: made up
        until [ -e {may_write} ]; do sleep 0.01; done
        seq 400000
        touch {has_written}
        exec sleep 60
    """)
    daemon = await start_daemon(key_file)
    log_file = daemon.control.parent / "p2pd.log"
    try:
        may_write.touch()
        await wait_until(has_written.exists)
        assert log_file.stat().st_size > 2_000_000

        # `during` watches the daemon while other work runs, and trims the log meanwhile.
        async with asyncio.timeout(30):
            await daemon.during(wait_until(lambda: log_file.stat().st_size <= 1_000_000))

        assert daemon.log().endswith("399999 | 400000")
    finally:
        daemon.stop()


@in_real_time
async def test_work_over_a_daemon_ends_when_the_daemon_does(
    key_file: Path, replace_p2pd: Callable[[str], None]
) -> None:
    replace_p2pd(START_AND_THEN_DIE)
    daemon = await start_daemon(key_file)
    try:
        assert await daemon.during(asyncio.sleep(0, result="done")) == "done"

        endless_work = asyncio.Event().wait()
        with pytest.raises(NetworkError, match="ended with code 4"):
            await daemon.during(endless_work)
    finally:
        daemon.stop()


@in_real_time
async def test_daemon_that_exits_before_attaching_raises_a_clear_error(tmp_path: Path) -> None:
    control_path = tmp_path / "control.sock"
    port = Port(())
    with socket.socket(socket.AF_UNIX) as stale_socket:
        # A killed daemon leaves a socket file at which nobody listens.
        stale_socket.bind(str(control_path))

        with pytest.raises(NetworkError, match=r"\(p2pd\) ended as soon as it had started: .*refused"):
            await LibP2PTransport.attach(control_path, port, Identity.generate(), lambda text: None)
    await port.close()


@LONG
@in_real_time
async def test_no_answer_is_lost_when_its_stream_is_closed_at_once(tmp_path: Path) -> None:
    """Unless a closed stream lingers, p2pd drops about one answer in 500 on a busy machine."""
    max_frame_bytes = 8

    async def echo_and_close(stream: Stream) -> None:
        await stream.send(bytes(await stream.receive(max_frame_bytes)))
        stream.close()

    async def ask_500_times(server: LibP2PTransport, client: LibP2PTransport) -> None:
        for number in range(500):
            with closing(await client.open(server.peer_id)) as stream:
                await stream.send(b"%d" % number)
                assert await stream.receive(max_frame_bytes) == b"%d" % number
                # A client that keeps reading must still see the stream end. That is slow, so it is checked once.
                if number == 0:
                    with pytest.raises(StreamLostError):
                        await asyncio.wait_for(stream.receive(max_frame_bytes), timeout=30)

    async with connect_real_daemons(tmp_path) as (server, client):
        await server.serve(echo_and_close)
        await asyncio.gather(*(ask_500_times(server, client) for _ in range(4)))


# hivemind leaves the writer of a refused stream to the garbage collector.
@pytest.mark.filterwarnings("ignore:.*StreamWriter:pytest.PytestUnraisableExceptionWarning")
@in_real_time
async def test_a_daemon_does_not_offer_libp2ps_circuit_relay_to_strangers(tmp_path: Path) -> None:
    async with connect_real_daemons(tmp_path) as (server, stranger):
        with pytest.raises(P2PDaemonError, match="protocols not supported"):
            await stranger.p2p.call_binary_stream_handler(PeerID.from_base58(server.peer_id), CIRCUIT_RELAY_PROTOCOL)


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (OSError("failed to dial: * [/ip4/127.0.0.1/tcp/9] dial tcp4 127.0.0.1:9: connection refused"), "not running"),
        (OSError("failed to dial: all dials failed: dial tcp4 127.0.0.1:9: something new"), "it does not answer"),
        (TimeoutError(), "does not answer in time"),
        (OSError("protocols not supported"), "protocols not supported"),
    ],
)
def test_failed_dial_is_put_into_plain_words(error: Exception, cause: str) -> None:
    assert cause in describe_dial_error(error)
    assert "tcp4" not in describe_dial_error(error)


def test_long_error_is_shortened_and_keeps_its_cause() -> None:
    error = OSError("failed to dial: " + "address and error\n" * 50 + "connection refused")

    line = error_line(error)

    assert line.startswith("...")
    assert line.endswith("connection refused")
    assert len(line) < 250
