"""Network access for a program that takes no part in a run: it dials other peers, and sends nothing but requests."""

import contextlib
from collections.abc import Callable, Coroutine, Generator, Sequence
from pathlib import Path
from typing import Any, TypeVar

from multiaddr import Multiaddr

from swarm.identity.key import Identity
from swarm.net import wire
from swarm.net.audited import AuditedTransport
from swarm.net.private_folder import PrivateFolder
from swarm.net.transport import Transport
from swarm.node.discovery.network import Network, open_network
from swarm.node.lifecycle.paths import IDENTITY_NAME
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger

T = TypeVar("T")


def strangers_door(transport: Transport, ledger: Ledger, needs: str = "") -> AuditedTransport:
    """A transport for a program without a charter, or without a part in its run: only requests leave, all on record.

    `needs` is the release that the charter asks for, once there is a charter.
    """
    gate = Gate(region="", label=Label.PRIVATE, min_contributors=wire.MAX_PEERS)
    return AuditedTransport(transport, ledger, gate.standing, needs)


async def from_outside(
    identity: Path, work: Callable[[Network], Coroutine[Any, Any, T]], listen: Sequence[Multiaddr] = ()
) -> T:
    """Runs `work` over a daemon with the key file `identity`, and returns its result. The daemon ends with it.

    Other peers may dial the daemon at `listen` meanwhile; by default none can.

    Raises:
        NetworkError: the daemon does not start, or dies before `work` is done.
    """
    async with open_network(identity, listen) as network:
        return await network.daemon.during(work(network))


@contextlib.contextmanager
def fresh_identity() -> Generator[Path]:
    """The key file of a new identity, removed at the end of the block."""
    folder = PrivateFolder()
    try:
        path = folder.path / IDENTITY_NAME
        Identity.generate().save(path)
        yield path
    finally:
        folder.remove()
