"""A flood of identities takes only a bounded part of a DHT node's memory, and pushes no known peer out.

`EntryQuota` reserves space for each peer's entry until it expires. A reservation is the entry's size plus 64 bytes of
slack, rounded up to whole blocks of 256 bytes.
"""

from swarm.identity.peer_id import PeerId
from swarm.net.dht.listing import EntryQuota
from tests.manual_clock import ManualClock

BLOCK_BYTES = 256
SLACK_BYTES = 64


def reserve(quota: EntryQuota, peer: str, *, size_bytes: int = 100, until_s: float = 1030.0) -> bool:
    """Try to reserve space, by default one block."""
    return quota.try_reserve(PeerId(peer), size_bytes, expires_s=until_s)


def test_known_peers_can_renew_their_entries_while_a_flood_is_refused() -> None:
    clock = ManualClock(1000.0)
    quota = EntryQuota(max_bytes=3 * BLOCK_BYTES, now_s=clock)
    for peer in ("ada", "bo", "cy"):
        assert reserve(quota, peer, until_s=1030.0)

    # The quota is full, so only a peer that already has an entry gets space.
    assert not any(reserve(quota, f"flood {number}", until_s=1600.0) for number in range(1000))
    assert reserve(quota, "ada", until_s=1300.0)

    # The entries of Bo and Cy have expired, which frees two blocks.
    clock.now_s = 1100.0
    assert reserve(quota, "dee", until_s=1200.0)
    assert reserve(quota, "eve", until_s=1200.0)
    assert not reserve(quota, "fay", until_s=1200.0)

    # An older entry of Ada's does not shorten her reservation, so again only two blocks become free.
    assert reserve(quota, "ada", until_s=1150.0)
    clock.now_s = 1250.0
    assert reserve(quota, "fay", until_s=1300.0)
    assert reserve(quota, "gil", until_s=1300.0)
    assert not reserve(quota, "hal", until_s=1300.0)


def test_a_known_entry_may_grow_a_little_and_a_new_one_must_fit() -> None:
    quota = EntryQuota(max_bytes=4 * BLOCK_BYTES, now_s=ManualClock(1000.0))
    assert reserve(quota, "ada", size_bytes=128)  # one block
    assert reserve(quota, "bo", size_bytes=600)  # three blocks

    assert not reserve(quota, "cy", size_bytes=1)
    assert reserve(quota, "ada", size_bytes=BLOCK_BYTES - SLACK_BYTES)
    assert not reserve(quota, "ada", size_bytes=BLOCK_BYTES - SLACK_BYTES + 1)
    assert reserve(quota, "bo", size_bytes=100), "a shorter entry always fits"
