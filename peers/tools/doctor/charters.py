"""Whether a reached node serves the charter of a run that still goes on. Asks without a passport."""

from multiaddr import Multiaddr

from peers.tools.doctor.finding import Finding, good, wrong
from swarm.chain.run import Run
from swarm.charter.signing import check_not_expired
from swarm.clock import unix_s
from swarm.errors import CharterError, NetworkError
from swarm.net.calls import Caller
from swarm.node.discovery.charters import ask_charter, ask_documents, governed
from swarm.storage.memory_store import MemoryStore


async def run_at(caller: Caller, address: Multiaddr) -> Run:
    """The node's run under its newest amendment. Raises NetworkError or CharterError."""
    _, founding = await ask_charter(caller, [address])
    return await governed(Run(founding), await ask_documents(caller, [address]), MemoryStore())


async def charter_of(caller: Caller, address: Multiaddr) -> Finding:
    """Whether the node at this address serves a valid charter of a run that has not expired by its newest amendment."""
    try:
        run = await run_at(caller, address)
        charter = run.charter
        check_not_expired(charter, unix_s())
    except (NetworkError, CharterError) as error:
        return wrong("charter", f"{address}: {error}", "ask whoever runs it")
    return good(
        "charter", f'"{charter.run.name}", {charter.admission.kind} admission; pin it with `peer --run-id {run.id}`'
    )
