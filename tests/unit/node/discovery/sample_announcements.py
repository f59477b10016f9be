"""Sample announcements for the DHT."""

from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.passport import issue
from swarm.net import wire
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import small_charter

RUN = Run(small_charter())
AUTHOR = peer_identity(1)
EXPIRES_S = CREATED_S + 1500
PASSPORT = passports.encode(issue(MEMBER_KEYS[0], RUN.charter, AUTHOR.peer_id, "DE", EXPIRES_S, CREATED_S))
ENTRY = wire.Announcement(
    run_id=RUN.id,
    peer=AUTHOR.peer_id,
    region="eu",
    passport=PASSPORT,
    addresses=(),
    round=7,
    tokens=10,
    tokens_per_s=1.5,
    phase="ready",
    at=CREATED_S + 1000.0,
    dialable=True,
    relays=(),
)


def sealed(entry: wire.Announcement = ENTRY) -> bytes:
    return wire.encode_sealed(wire.seal(AUTHOR, entry))
