"""Valid announcements, the signed entries with which peers make themselves known in the DHT.

Peers are numbered as by `peer_identity`.
"""

from msgspec.structs import replace
from multiaddr import Multiaddr

from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.net import wire
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import small_charter

RUN = Run(small_charter())
ANNOUNCED_AT_S = CREATED_S + 1000.0
PASSPORT_EXPIRES_S = CREATED_S + 1500


def address_of(peer_number: int) -> Multiaddr:
    """Return a made-up address of this peer, for tests that dial nothing."""
    return Multiaddr(f"/ip4/127.0.0.1/tcp/{4000 + peer_number}/p2p/{peer_identity(peer_number).peer_id}")


def make_announcement(peer_number: int, **changes: object) -> wire.Announcement:
    """Return a dialable peer's announcement, with a passport from the first member, and with some fields changed."""
    peer = peer_identity(peer_number).peer_id
    passport = passports.issue(MEMBER_KEYS[0], RUN.charter, peer, "DE", PASSPORT_EXPIRES_S, now_s=CREATED_S)
    announcement = wire.Announcement(
        run_id=RUN.id,
        peer=peer,
        region="eu",
        passport=passports.encode(passport),
        addresses=(str(address_of(peer_number)),),
        round=7,
        tokens=10,
        tokens_per_s=1.5,
        phase="training",
        at=ANNOUNCED_AT_S,
        dialable=True,
        relays=(),
    )
    return replace(announcement, **changes)


def make_signed_announcement(peer_number: int, **changes: object) -> bytes:
    """Return that announcement as it is stored in the DHT, signed by its peer."""
    return wire.encode_sealed(wire.seal(peer_identity(peer_number), make_announcement(peer_number, **changes)))
