"""Tells the operator if a restart of the run has lost an entry of this server's log.

A peer learns that from the records. A consortium's server has none, and no message may make it forget a decision, so
it goes on refusing the documents that conflict with that entry.
"""

from pathlib import Path

from swarm.chain.log_heads import signed_length
from swarm.charter.epochs import decode, digest_of
from swarm.charter.log import MAX_DOCUMENTS
from swarm.errors import CharterError
from swarm.net import wire
from swarm.storage.document_files import describe_document
from swarm.storage.log_replica import LogReplica


def describe_conflict(replica: LogReplica, push: wire.PushDocuments, state: Path) -> str:
    """Return a warning if a peer's log, which the replica has just been offered, conflicts with its own, or else ""."""
    their_entries = push.documents[: min(signed_length(push.heads), MAX_DOCUMENTS)]
    # Digests are compared, because two copies of a document may have different signatures.
    try:
        their_digests = set(map(digest_of, their_entries))
    except CharterError:
        return ""
    omitted = [data for data in replica.log.documents if digest_of(data) not in their_digests]
    if not omitted or their_digests.issubset(map(digest_of, replica.held)):
        return ""  # One of the two logs can still catch up with the other.

    told = describe_document(decode(omitted[0]), replica.log.rules)
    return (
        f"a peer's log conflicts with a decision that this server has seen ({told}). If the members confirm that a "
        f"restart has lost it, stop this server, empty {state / 'governance'}, and start it again"
    )
