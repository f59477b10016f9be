"""Reads from the state folder of a release before 0.12 what the members had decided before a rollback.

Those releases keep no log, but they set the abandoned records aside, which have the documents in their order. A second
rollback may overwrite those records, and then only the documents' files remain. `swarm.compat.lost_decisions` compares
the result with the rules in force.
"""

from collections.abc import Sequence
from contextlib import suppress

from swarm.chain.position import carried_documents, stored_digest
from swarm.chain.records import Record, Value, value_digest
from swarm.charter.epochs import Rules, digest_of
from swarm.charter.log import Log
from swarm.compat.lost_decisions import FormerLog
from swarm.compat.unordered_documents import guess_order
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.storage.store import Store


def read_former_logs(founding_rules: Rules, store: Store, files: Sequence[bytes]) -> list[FormerLog]:
    """Return the logs of a folder's abandoned chains, and a guessed one for the documents that those do not explain."""
    chains, unplaced = _read_abandoned_chains(store)
    logs = [Log(founding_rules).extended(documents) for documents in chains]
    former_logs = [FormerLog(documents=log.documents) for log in logs if log.documents]
    if store.load_restarts() is None:
        return former_logs

    proven = {digest for log in logs for digest in log.digests}
    candidates = list(dict.fromkeys((*(data for log in logs for data in log.documents), *unplaced, *files)))
    guessed = Log(founding_rules).extended(guess_order(founding_rules, candidates))
    if any(digest_of(data) not in proven for data in guessed.documents):
        former_logs.append(FormerLog(documents=guessed.documents, is_guessed=True))
    return former_logs


def _read_abandoned_chains(store: Store) -> tuple[list[list[bytes]], list[bytes]]:
    """Return each abandoned chain's documents from round 1 on, and the documents of records that follow no known one.

    The votes need no second check, because a record is verified before it is saved, and each document is signed.
    """
    chains: list[list[bytes]] = []
    unplaced: list[bytes] = []
    current = unplaced
    previous_digest: bytes | None = None
    for data in store.load_aside_records():
        try:
            encoded = wire.decode(data, Record).value
            value = wire.decode(encoded, Value)
        except ProtocolError:
            continue  # This one was set aside because it is damaged.

        if value.previous != previous_digest:
            current = unplaced
            if value.previous == stored_digest(store.load_record, value.round - 1):
                with suppress(ProtocolError):
                    current = carried_documents(store.load_record, value.round - 1)
                    chains.append(current)
        current.extend(value.documents)
        previous_digest = value_digest(encoded)
    return chains, unplaced
