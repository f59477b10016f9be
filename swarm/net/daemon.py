"""Starts and stops p2pd, the libp2p daemon inside hivemind's wheel, as a child that cannot outlive this process.

hivemind's own launcher gives up after 15 s, writes RSA identities and leaves the daemon running when its parent is
killed. This module therefore starts the daemon itself, and hivemind only attaches to its control socket. That socket is
kept in a private folder, because any process that can open it can act as this peer.
"""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Coroutine, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, BinaryIO, NoReturn

import psutil
from multiaddr import Multiaddr

from swarm.clock import monotonic_s
from swarm.errors import NetworkError, UsageError
from swarm.net.private_folder import PrivateFolder
from swarm.net.tasks import cancel_all
from swarm.net.wire import MAX_PEERS
from swarm.platform.files import read_at
from swarm.platform.processes import start_detached
from swarm.platform.program import Program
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
"""Disables libp2p's own relay, which serves strangers. Ours (`nat/relay.py`) checks passports and keeps a ledger."""


class Daemon:
    """A running p2pd process, with its control socket and its log."""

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
        notify: Callable[[str], None],
        announce: Sequence[Multiaddr] = (),
        limit_s: float = START_LIMIT_S,
    ) -> Daemon:
        """Start p2pd, retrying for up to `limit_s` seconds.

        Args:
            identity: The peer's key file.
            listen: The addresses on which the daemon listens.
            notify: Receives a message for the user before each retry.
            announce: The addresses that the daemon gives to other daemons. The default is `listen`.

        Raises:
            NetworkError: The daemon does not start. The message ends with its log.
        """
        deadline = monotonic_s() + limit_s
        while True:
            daemon, log_tail = await cls._try_start(identity, listen, announce or listen)
            if daemon is not None:
                return daemon
            if monotonic_s() + _RETRY_AFTER_S > deadline:
                last_lines = log_tail or "nothing"
                raise NetworkError(f"p2pd did not start within {limit_s:.0f} s; its log ends with: {last_lines}")
            notify("p2pd did not start, trying again")
            await asyncio.sleep(_RETRY_AFTER_S)

    @classmethod
    async def _try_start(
        cls, identity: Path, listen: Sequence[Multiaddr], announce: Sequence[Multiaddr]
    ) -> tuple[Daemon | None, str]:
        """Start p2pd once, and return either the ready daemon, or None and the cause of the failure."""
        folder = PrivateFolder()
        (folder.path / _SETTINGS).write_text(_NO_RELAY, encoding="utf-8")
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
            "-relay=0",  # Without this option, p2pd uses its own default instead of the settings file.
            "-natPortMap=0",
            "-quic=0",
        ]
        # Kept open, because cleaners of /tmp remove files that were not touched for days.
        log_file = (folder.path / _LOG).open("a+b")
        try:
            process = start_detached(Program(arguments, stdout=log_file, stderr=log_file))
        except OSError as error:
            log_file.close()
            folder.remove()
            return None, f"{arguments[0]} cannot be run: {error.strerror}"

        daemon = cls(process, folder, log_file)
        deadline = monotonic_s() + _ATTEMPT_LIMIT_S
        try:
            while monotonic_s() < deadline and process.poll() is None:
                if "Peer ID:" in daemon._read_log_tail():  # p2pd prints its id once it is ready.
                    return daemon, ""
                await asyncio.sleep(_POLL_S)
        except asyncio.CancelledError:
            daemon.stop()
            raise

        last_lines = daemon.log()
        daemon.stop()
        return None, last_lines

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def carried_bytes(self) -> int:
        """An estimate of the bytes sent and received, or 0 if the system does not report it.

        The daemon reads every byte once, from either the node or the network, so its reads count both directions.
        """
        try:
            return psutil.Process(self.pid).io_counters().read_chars
        except psutil.Error, AttributeError:
            return 0

    def log(self) -> str:
        """Return the last lines of the daemon's log, joined into one."""
        lines = self._read_log_tail().splitlines()
        return " | ".join(line.strip() for line in lines[-_LOG_LINES_SHOWN:] if line.strip())

    def _read_log_tail(self) -> str:
        descriptor = self._log.fileno()
        offset = max(0, os.fstat(descriptor).st_size - _LOG_BYTES_READ)
        # The daemon writes through the same open file, so reading must not move the file's position.
        return read_at(descriptor, _LOG_BYTES_READ, offset).decode(errors="replace")

    async def watch(self) -> NoReturn:
        """Keep the log short, and raise NetworkError as soon as the daemon ends, which other code would notice late."""
        while self._process.poll() is None:
            trim(self._log.fileno(), _MAX_LOG_BYTES)
            await asyncio.sleep(_WATCH_EVERY_S)
        code = self._process.returncode
        raise NetworkError(
            f"the libp2p daemon (p2pd) ended with code {code}; its log ends with: {self.log() or 'nothing'}"
        )

    async def during[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` while watching the daemon, and return its result.

        Raises:
            NetworkError: The daemon ended first. `work` is then cancelled, because it might wait for ever.
        """
        working = asyncio.create_task(work)
        watching = asyncio.create_task(self.watch())
        try:
            await asyncio.wait((working, watching), return_when=asyncio.FIRST_COMPLETED)
            # `watch` ends only by raising, so its `result()` raises the NetworkError.
            return working.result() if working.done() else watching.result()
        finally:
            await cancel_all(working, watching)

    def stop(self) -> None:
        """Kill the daemon, and remove its socket and log."""
        self._process.kill()
        self._process.wait()
        self._log.close()
        self._folder.remove()


def has_daemon() -> bool:
    """Return whether this installation includes hivemind, and so p2pd. It has no build for Windows."""
    return sys.platform != "win32" and find_spec("hivemind") is not None


def require_daemon(purpose: str) -> None:
    """Raise UsageError if this machine cannot accept connections. `purpose` names what would need them."""
    if not has_daemon():
        raise UsageError(
            f"{purpose} needs an open port, and this machine only dials out, because it has no libp2p daemon: "
            "for that, use Linux, macOS or WSL2, with hivemind installed"
        )


def _binary() -> Path:
    """Return the path of p2pd inside hivemind's wheel, without importing hivemind."""
    spec = find_spec("hivemind")
    path = Path(spec.origin).parent / "hivemind_cli" / "p2pd" if spec and spec.origin else None
    if path is None or not path.is_file():
        raise NetworkError("the p2pd binary is missing: reinstall hivemind from its wheel")
    return path
