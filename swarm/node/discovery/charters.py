"""Asks peers for a run's charter, and for the amendments and revocations that follow it.

Any peer may serve them. A charter counts if its founders' signatures hold and its run id is the one that the user has
pinned. If a peer serves another charter, or none, the next peer is asked.
"""

from collections.abc import Callable, Sequence

from multiaddr import Multiaddr

from swarm.chain.run import Run
from swarm.charter import files, signing
from swarm.charter.holdings import newest_of
from swarm.charter.manifest import Charter
from swarm.errors import CharterError, NetworkError, ProtocolError
from swarm.net import wire
from swarm.net.addresses import peer_of
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.storage.documents import DocumentStore
from swarm.storage.memory_store import MemoryStore
from swarm.storage.store import Store

_LIMIT_S = 5.0
_TRIES = 3
"""How often each peer that gives no charter is asked."""
_MAX_BYTES = wire.MAX_CHARTER_BYTES + wire.MAX_CHUNK_OVERHEAD_BYTES


def quiet(text: str) -> None:
    """For callers that need not hear which peers did not answer."""


def verified(data: bytes, run_id: str | None) -> Charter:
    """The founding charter in these bytes; an amendment may have moved its expiry since.

    Raises:
        CharterError: the charter does not hold, or `run_id` is given and is not its run id.
    """
    charter = signing.verify_charter(files.decode_bytes(data))
    found = signing.run_id(charter)
    if run_id not in (None, found):
        raise CharterError(f"the swarm's charter has run id {found}, not the {run_id} you asked for")
    return charter


async def ask_charter(
    caller: Caller, addresses: Sequence[Multiaddr], run_id: str | None = None, say: Callable[[str], None] = quiet
) -> tuple[bytes, Charter]:
    """Returns the first charter that holds, of those that the peers at `addresses` serve: its bytes and its payload.

    Raises:
        CharterError: no charter holds; the error is that of the first one (`verified`).
        NetworkError: no peer gave a charter.
    """
    refused: CharterError | None = None
    silent, cause = list(addresses), "nobody was asked"
    for _ in range(_TRIES):
        for address in [*silent]:
            try:
                answer = await caller.ask(peer_of(address), wire.GetCharter(), wire.CharterIs, _MAX_BYTES, _LIMIT_S)
            except (StreamLostError, ProtocolError) as error:
                cause = str(error)
                say(f"{address} did not give its charter: {cause}")
                continue
            silent.remove(address)
            try:
                return answer.charter, verified(answer.charter, run_id)
            except CharterError as error:
                refused = refused or error
                say(f"{address} gave a charter that does not count: {error}")
    if refused is not None:
        raise refused
    raise NetworkError(f"nobody gave a charter ({cause}): join through a peer or bootstrap node that is running")


async def ask_documents(
    caller: Caller, addresses: Sequence[Multiaddr], say: Callable[[str], None] = quiet
) -> tuple[bytes, ...]:
    """The amendments and revocations that the peers at `addresses` hold, not verified yet.

    Peers that hold none or do not answer are skipped: records bring the documents that are in force.
    """
    found: list[bytes] = []
    for address in addresses:
        try:
            answer = await caller.ask(
                peer_of(address), wire.GetDocuments(), wire.DocumentsAre, wire.MAX_CONTROL_BYTES, _LIMIT_S
            )
            found += answer.documents
        except (StreamLostError, ProtocolError) as error:
            say(f"{address} did not give its amendments and revocations: {error}")
    return tuple(dict.fromkeys(found))


async def governed(run: Run, documents: Sequence[bytes], store: Store) -> Run:
    """The run under the amendments and revocations in `documents` and in the store, which keeps the new ones."""
    document_store = DocumentStore(store)  # the engine reports what it takes from the folder
    document_store.look(run.rules)
    # This peer may have left with an amendment that then lost to another. The others have built on the winner.
    theirs = newest_of(run.rules, DocumentStore(MemoryStore()).take(run.rules, documents))
    if theirs.epoch > newest_of(run.rules, document_store.held).epoch:
        document_store.drop_outvoted(theirs)
    await document_store.save(document_store.take(run.rules, documents))
    return run.under(newest_of(run.rules, document_store.held))


async def ask_run(caller: Caller, addresses: Sequence[Multiaddr], run_id: str | None = None) -> Run:
    """The run of the peers at `addresses`, under its newest amendment. Raises as `ask_charter`."""
    _, charter = await ask_charter(caller, addresses, run_id)
    return await governed(Run(charter), await ask_documents(caller, addresses), MemoryStore())
