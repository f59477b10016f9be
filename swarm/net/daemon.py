"""Starts and stops p2pd, the libp2p daemon inside hivemind's wheel, as a child that cannot outlive this process.

hivemind's own launcher gives up after 15 s, writes RSA identities and leaves the daemon running when its parent is
killed. So this module starts the daemon, and hivemind attaches to its control socket (`P2P.replicate`). The socket lies
in a private folder, because every process that can open it can speak as this peer.
"""

import asyncio
import os
import subprocess
from collections.abc import Callable, Coroutine, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, BinaryIO, NoReturn, TypeVar

import psutil
from multiaddr import Multiaddr

from swarm.clock import monotonic_s
from swarm.errors import NetworkError
from swarm.net.lifeline import tie_to_parent
from swarm.net.private_folder import PrivateFolder
from swarm.net.tasks import cancel_all
from swarm.net.wire import MAX_PEERS
from swarm.runtime.output_log import trim

START_LIMIT_S = 60.0
_ATTEMPT_LIMIT_S = 20.0
_RETRY_AFTER_S = 1.0
_POLL_S = 0.02
_WATCH_EVERY_S = 0.5
_LOG_LINES_SHOWN = 8
_LOG_BYTES_READ = 65_536
_MAX_LOG_BYTES = 1_000_000
_CONTROL = "control.sock"
_LOG = "p2pd.log"
_SETTINGS = "p2pd.json"
_NO_RELAY = '{"Relay": {"Enabled": false}}'
"""libp2p's own relay serves strangers. Peers relay for admitted peers only (`relay.py`), with every byte on record."""

T = TypeVar("T")


class Daemon:
    """A running p2pd."""

    def __init__(self, process: subprocess.Popen[bytes], folder: PrivateFolder, log: BinaryIO) -> None:
        self._process = process
        self._log = log
        self._folder = folder
        self.control = folder.path / _CONTROL

    @classmethod
    async def start(
        cls,
        *,
        identity: Path,
        listen: Sequence[Multiaddr],
        say: Callable[[str], None],
        announce: Sequence[Multiaddr] = (),
        limit_s: float = START_LIMIT_S,
    ) -> "Daemon":
        """Starts p2pd, trying again for up to `limit_s`. It tells other daemons `announce`, or else `listen`.

        Raises:
            NetworkError: the daemon does not start; the message ends with its log.
        """
        deadline = monotonic_s() + limit_s
        while True:
            daemon, log = await cls._try_start(identity, listen, announce or listen)
            if daemon is not None:
                return daemon
            if monotonic_s() + _RETRY_AFTER_S > deadline:
                raise NetworkError(f"p2pd did not start within {limit_s:.0f} s; its log ends with: {log or 'nothing'}")
            say("p2pd did not start, trying again")
            await asyncio.sleep(_RETRY_AFTER_S)

    @classmethod
    async def _try_start(
        cls, identity: Path, listen: Sequence[Multiaddr], announce: Sequence[Multiaddr]
    ) -> tuple["Daemon | None", str]:
        folder = PrivateFolder()
        (folder.path / _SETTINGS).write_text(_NO_RELAY)
        arguments = [
            str(_binary()),
            f"-f={folder.path / _SETTINGS}",
            f"-listen=/unix{folder.path / _CONTROL}",
            f"-id={identity}",
            f"-hostAddrs={','.join(str(address) for address in listen)}",
            f"-announceAddrs={','.join(str(address) for address in announce)}",
            "-dhtServer",
            "-tls=1",
            "-connManager=1",
            # By default p2pd cuts back to 256 connections once it has 512, and a leader has one to every peer.
            f"-connLo={MAX_PEERS}",
            f"-connHi={2 * MAX_PEERS}",
            "-relay=0",  # without this option p2pd uses its own default, not the file
            "-natPortMap=0",
            "-quic=0",
        ]
        # Kept open, because cleaners of /tmp remove files that were not touched for days.
        log = (folder.path / _LOG).open("a+b")
        try:
            process = subprocess.Popen(  # noqa: ASYNC220 - returns at once; readiness is awaited below
                arguments, stdin=subprocess.DEVNULL, stdout=log, stderr=log, preexec_fn=tie_to_parent()
            )
        except OSError as error:
            log.close()
            folder.remove()
            return None, f"{arguments[0]} cannot be run: {error.strerror}"
        daemon = cls(process, folder, log)
        deadline = monotonic_s() + _ATTEMPT_LIMIT_S
        try:
            while monotonic_s() < deadline and process.poll() is None:
                if "Peer ID:" in daemon._read():
                    return daemon, ""
                await asyncio.sleep(_POLL_S)
        except asyncio.CancelledError:
            daemon.stop()
            raise
        text = daemon.log()
        daemon.stop()
        return None, text

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def carried_bytes(self) -> int:
        """About the bytes sent and received: the daemon reads each once, from the node or the network. 0 if unknown."""
        try:
            return psutil.Process(self.pid).io_counters().read_chars
        except (psutil.Error, AttributeError):  # some kernels do not count
            return 0

    def log(self) -> str:
        """The last lines of the daemon's log, joined into one."""
        lines = self._read().splitlines()
        return " | ".join(line.strip() for line in lines[-_LOG_LINES_SHOWN:] if line.strip())

    def _read(self) -> str:
        """The end of the log. The daemon writes through the same open file, so its position must not move."""
        descriptor = self._log.fileno()
        begin = max(0, os.fstat(descriptor).st_size - _LOG_BYTES_READ)
        return os.pread(descriptor, _LOG_BYTES_READ, begin).decode(errors="replace")

    async def watch(self) -> NoReturn:
        """Waits until the daemon ends, and raises NetworkError. Other parts of this peer would notice it late."""
        while (code := self._process.poll()) is None:
            trim(self._log.fileno(), _MAX_LOG_BYTES)
            await asyncio.sleep(_WATCH_EVERY_S)
        raise NetworkError(
            f"the libp2p daemon (p2pd) ended with code {code}; its log ends with: {self.log() or 'nothing'}"
        )

    async def during(self, work: Coroutine[Any, Any, T]) -> T:
        """Runs `work`, and returns or raises what it does.

        Raises:
            NetworkError: the daemon ended first. Without it `work` might wait for ever.
        """
        working, watching = asyncio.create_task(work), asyncio.create_task(self.watch())
        try:
            await asyncio.wait((working, watching), return_when=asyncio.FIRST_COMPLETED)
            return working.result() if working.done() else watching.result()
        finally:
            await cancel_all(working, watching)

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()
        self._log.close()
        self._folder.remove()


def _binary() -> Path:
    spec = find_spec("hivemind")  # finds the wheel without importing it
    path = Path(spec.origin).parent / "hivemind_cli" / "p2pd" if spec and spec.origin else None
    if path is None or not path.is_file():
        raise NetworkError("the p2pd binary is missing: reinstall hivemind from its wheel")
    return path
