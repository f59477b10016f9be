"""A log of three entries that are valid only in their order, and the signed heads that certify it."""

from swarm.charter import passport as passports
from swarm.charter.log import Log
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.storage.documents import DocumentStore
from swarm.storage.store import Store
from tests.governing import make_revocation
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.charter.key_changes import NEW, OLD, OTHERS, WITH_LOG, change, withdraw

LOG = Log(WITH_LOG).extended(
    [
        withdraw(WITH_LOG, OLD),
        change(WITH_LOG, OLD, NEW),
        make_revocation(WITH_LOG.run_id, OTHERS[2].peer_id, [NEW, *OTHERS[:2]]),
    ]
)
"""Member 0 withdraws data and replaces its key, with which it then helps to expel member 3."""


def sign_head(
    log: Log,
    member: int,
    *,
    issuer: Identity | None = None,
    peer: Identity | None = None,
    role: passports.Role = "peer",
    run_id: str = WITH_LOG.run_id,
    length: int | None = None,
) -> wire.Sealed:
    """Return a log's head as the peer of the member with this number signs it, unless an option says otherwise."""
    peer = peer or peer_identity(member)
    passport = passports.issue(
        issuer or MEMBER_KEYS[member],
        WITH_LOG.charter,
        peer.peer_id,
        "DE",
        passports.RUN_END,
        CREATED_S,
        role,
        run=WITH_LOG.run_id,
        member=f"m{member}",
    )
    head = wire.LogHead(run_id, length or len(log.documents), log.rules.in_force, passports.encode(passport))
    return wire.seal(peer, head)


CERTIFICATE = (sign_head(LOG, 1), sign_head(LOG, 2))


def certified_store(store: Store | None = None) -> DocumentStore:
    """Return the documents of a node without records that has got `LOG` with its certificate."""
    documents = DocumentStore(WITH_LOG, store)
    documents.take(LOG.documents, CERTIFICATE)
    return documents
