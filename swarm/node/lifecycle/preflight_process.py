"""The parent's handle on the process that inspects a run (`preflight.py`) and later becomes the peer's node.

This *preflight* happens before a newcomer joins, so that the user can be told what to expect. Using one process for
both means that the slow imports happen only once.
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path

import msgspec

from swarm import events
from swarm.errors import NetworkError
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.spawn import Child, Inspect, WaitForPassport, describe_exit, read_cause
from swarm.platform.memory import make_shared_fd

PASSPORT_NAME = "passport"
"""The file in the state folder that holds a passport which a member has signed for this peer."""


class AskAboutRest(Inspect, frozen=True, tag=True):
    """The order to ask the run's servers only whether the run still rests."""


class Findings(msgspec.Struct, frozen=True, kw_only=True):
    """The findings of a preflight. By then, the state folder holds the charter, or after a wait the passport."""

    peer_id: str
    peers: int = 0
    """The number of peers in the DHT that train."""
    auxiliary: int = 0
    """The number of other peers without a trainer."""
    dialable: int = 0
    """The number of other peers of either kind that can be dialled."""
    reachable: events.Reachable | None = None
    notes: tuple[str, ...] = ()
    """Sentences for the user about the port and the router."""
    round: int = 0
    """The newest round that any peer is in."""
    tokens_per_s: float = 0.0
    """The median speed of the trainers, or 0 if none reports one."""
    up_bps: float = 0.0
    down_bps: float = 0.0
    """The measured rates of this machine's link, or 0 if no peer could take part in a trial."""
    clock: events.ClockWrong | None = None
    """The warning about this machine's clock, or None if it agrees with the others."""
    is_rest_over: bool = False
    """The answer to `AskAboutRest`."""


class PreflightProcess(Child, AbstractContextManager["PreflightProcess"]):
    """A child process that is inspecting a run. Leaving the `with` block kills it, unless it has become a node."""

    def __init__(self, settings: NodeConfig, data: Sequence[Path], order: Inspect | None = None) -> None:
        """Start the process and its inspection, or else `order`. The caller must hold the state folder's lock."""
        super().__init__(settings, data, make_shared_fd())
        self._send_order(order or Inspect())

    def found(self) -> Findings:
        """Wait for the result of the last order.

        Raises:
            NetworkError: The process has failed. The message tells the user why.
        """
        assert self.process.stdout is not None and self.process.stderr is not None
        for line in self.process.stdout:
            try:
                return msgspec.json.decode(line, type=Findings)
            except msgspec.DecodeError:
                continue  # A library has printed to stdout.

        stderr = self.process.stderr.read()
        code = self.process.wait()
        raise NetworkError(read_cause(stderr, code) or f"the look at the run {describe_exit(code)}")

    def wait_for_passport(self, proof: bytes = b"") -> Findings:
        """Wait until a member or the server, for a `proof`, has admitted this peer. Errors are those of `found`."""
        self._send_order(WaitForPassport(proof))
        return self.found()

    def __exit__(self, *_: object) -> None:
        self.close()
