"""Signs the head of a peer's log, and sends the log to the servers, which may have no records to read it from."""

from swarm.charter.rules import OPEN_MEMBER
from swarm.net import wire
from swarm.round.local_peer import LocalPeer
from swarm.storage.documents import DocumentStore


def sign_log_head(peer: LocalPeer, documents: DocumentStore) -> None:
    """Vouch for a log that this peer's own records prove (`swarm.chain.log_heads`). A volunteer's word is worthless."""
    log = documents.log
    if not log.documents or peer.passport.signed().payload.member == OPEN_MEMBER:
        return
    head = wire.LogHead(log.rules.run_id, len(log.documents), log.rules.in_force, peer.passport.encoded())
    documents.take((), [peer.seal(head)])
    peer.in_background(peer.push(peer.seeds, wire.PushDocuments(documents.held, documents.heads)))
