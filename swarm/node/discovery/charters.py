"""Asks peers for a run's charter, and for the amendments and revocations that have followed it.

Any peer may serve them, because a charter is valid only if its founders' signatures verify, and its digest matches the
run id if the user has given one. If a peer serves another charter or none, the next peer is asked.
"""

from collections.abc import Callable, Sequence

from multiaddr import Multiaddr

from swarm.chain.run import Run
from swarm.charter import files, signing
from swarm.charter.amendment import SignedAmendment
from swarm.charter.epochs import decode
from swarm.charter.log import is_applied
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
"""The number of times that a peer which does not answer is asked."""
_MAX_BYTES = wire.MAX_CHARTER_BYTES + wire.MAX_CHUNK_OVERHEAD_BYTES


def quiet(text: str) -> None:
    """Discard a message. This is the default for callers that need not hear which peers did not answer."""


def decode_and_verify(data: bytes, run_id: str | None) -> Charter:
    """Decode and verify a founding charter. Its expiry is not checked, because an amendment may have extended it.

    Raises:
        CharterError: The charter is invalid, or `run_id` is given and does not match.
    """
    charter = signing.verify_charter(files.decode_bytes(data))
    actual_id = signing.run_id(charter)
    if run_id is not None and run_id != actual_id:
        raise CharterError(f"the swarm's charter has run id {actual_id}, not the {run_id} you asked for")
    return charter


async def ask_charter(
    caller: Caller, addresses: Sequence[Multiaddr], run_id: str | None = None, notify: Callable[[str], None] = quiet
) -> tuple[bytes, Charter]:
    """Return the first valid charter that a peer at one of `addresses` serves, both as bytes and decoded.

    Raises:
        CharterError: Only invalid charters were served. The error is that of the first one.
        NetworkError: No peer served a charter.
    """
    first_rejection: CharterError | None = None
    last_cause = "nobody was asked"
    unanswered = list(addresses)
    for _ in range(_TRIES):
        for address in list(unanswered):
            try:
                answer = await caller.ask(peer_of(address), wire.GetCharter(), wire.CharterIs, _MAX_BYTES, _LIMIT_S)
            except (StreamLostError, ProtocolError) as error:
                last_cause = str(error)
                notify(f"{address} did not give its charter: {last_cause}")
                continue

            unanswered.remove(address)
            try:
                return answer.charter, decode_and_verify(answer.charter, run_id)
            except CharterError as error:
                if first_rejection is None:
                    first_rejection = error
                notify(f"{address} gave a charter that does not count: {error}")

    if first_rejection is not None:
        raise first_rejection
    raise NetworkError(f"nobody gave a charter ({last_cause}): join through a peer or bootstrap node that is running")


async def ask_documents(
    caller: Caller, addresses: Sequence[Multiaddr], notify: Callable[[str], None] = quiet
) -> list[wire.DocumentsAre]:
    """Return the governance documents of each peer at `addresses`, without verifying them.

    A peer that does not answer is skipped, because the commit records will supply any document that is in force.
    """
    answers: list[wire.DocumentsAre] = []
    for address in addresses:
        try:
            answer = await caller.ask(
                peer_of(address), wire.GetDocuments(), wire.DocumentsAre, wire.MAX_CONTROL_BYTES, _LIMIT_S
            )
            answers.append(answer)
        except (StreamLostError, ProtocolError) as error:
            notify(f"{address} did not give its amendments and revocations: {error}")
    return answers


async def apply_documents(run: Run, answers: Sequence[wire.DocumentsAre], store: Store) -> Run:
    """Add other nodes' governance documents to those in a store, and return the run under the newest rules."""
    # This store gets no event sink, because the engine reports the documents when it reads the folder later.
    documents = DocumentStore(run.genesis.rules, store)
    documents.load()

    # Two amendments can compete for one epoch. This peer may have gone offline with the one that then lost, so it drops
    # that if the others are further ahead.
    theirs = DocumentStore(run.genesis.rules)
    theirs.record(documents.log.documents)
    theirs.take_answers(answers)
    if theirs.newest.epoch > documents.newest.epoch:
        amendments = [data for data in documents.requests if isinstance(decode(data), SignedAmendment)]
        documents.drop({data for data in amendments if not is_applied(theirs.newest, data)})

    documents.take_answers(answers)
    await documents.save()
    return run.under(documents.newest)


async def ask_run(caller: Caller, addresses: Sequence[Multiaddr], run_id: str | None = None) -> Run:
    """Return the run of the peers at `addresses` under its newest amendment. Errors are those of `ask_charter`."""
    _, charter = await ask_charter(caller, addresses, run_id)
    return await apply_documents(Run(charter), await ask_documents(caller, addresses), MemoryStore())
