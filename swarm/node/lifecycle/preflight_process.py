"""Starts a process that looks at a run, and later becomes the peer's node.

The process looks at the run (`preflight.py`) and prints its findings. As it then becomes the node, it imports only
once.
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path

import msgspec

from swarm import events
from swarm.errors import NetworkError
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.spawn import Child, Look, describe_exit, make_shared_fd, read_cause

PASSPORT_NAME = "passport"
"""File in the state folder of a peer that a member has admitted."""


class Found(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a look or a wait. The state folder then holds the charter, or the passport."""

    peer_id: str
    peers: int = 0
    """Peers in the DHT that train."""
    auxiliary: int = 0
    dialable: int = 0
    """Other peers without a trainer; and other peers of both kinds that can be dialled."""
    reachable: events.Reachable | None = None
    notes: tuple[str, ...] = ()
    """Sentences about the port and the router."""
    round: int = 0
    """The newest round that a peer is in."""
    tokens_per_s: float = 0.0
    """The median peer's pace; 0 if no peer states one."""
    up_bps: float = 0.0
    down_bps: float = 0.0
    """Rates of this machine's link; 0 if no peer could try it."""
    clock: events.ClockWrong | None = None
    """None if this machine's clock agrees with the others."""


class PreflightProcess(Child, AbstractContextManager["PreflightProcess"]):
    """The process that looks at the run, and later becomes the node. As a context manager, it ends one that has not."""

    def __init__(self, settings: NodeConfig, data: Sequence[Path]) -> None:
        """The caller holds the state folder's lock."""
        super().__init__(settings, data, make_shared_fd())
        self._order(Look(waits=False))

    def found(self) -> Found:
        """Waits for the result of a look or a wait.

        Raises:
            NetworkError: the scout has failed; the message tells a person why.
        """
        assert self.process.stdout is not None and self.process.stderr is not None
        for line in self.process.stdout:
            try:
                return msgspec.json.decode(line, type=Found)
            except msgspec.DecodeError:
                continue  # a library printed to stdout
        errors, code = self.process.stderr.read(), self.process.wait()
        raise NetworkError(read_cause(errors, code) or f"the look at the run {describe_exit(code)}")

    def wait_for_passport(self) -> Found:
        """Returns once a member has admitted this peer. Raises as `found`."""
        self._order(Look(waits=True))
        return self.found()

    def __exit__(self, *_: object) -> None:
        self.close()
