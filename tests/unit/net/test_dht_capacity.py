"""A flood of identities takes no more of a directory node's memory than a run can need, and no peer is pushed out."""

from swarm.identity.peer_id import PeerId
from swarm.net.dht.listing import EntryQuota


def test_known_peers_can_renew_their_entries_while_a_flood_is_refused() -> None:
    now_s = [1000.0]
    quota = EntryQuota(3 * 256, lambda: now_s[0])
    for name in ("ada", "bo", "cy"):
        assert quota.try_reserve(PeerId(name), 100, 1030.0)
    assert not any(quota.try_reserve(PeerId(f"minted {number}"), 100, 1600.0) for number in range(1000))
    assert quota.try_reserve(PeerId("ada"), 100, 1300.0)
    now_s[0] = 1100.0
    assert quota.try_reserve(PeerId("dee"), 100, 1200.0) and quota.try_reserve(PeerId("eve"), 100, 1200.0), (
        "bo and cy are gone"
    )
    assert not quota.try_reserve(PeerId("fay"), 100, 1200.0)
    assert quota.try_reserve(PeerId("ada"), 100, 1150.0), "an older entry shortens nothing"
    now_s[0] = 1250.0
    assert quota.try_reserve(PeerId("fay"), 100, 1300.0)
    assert quota.try_reserve(PeerId("gil"), 100, 1300.0)
    assert not quota.try_reserve(PeerId("hal"), 100, 1300.0)


def test_a_known_entry_may_grow_a_little_and_a_new_one_must_fit() -> None:
    quota = EntryQuota(1024, lambda: 1000.0)
    assert quota.try_reserve(PeerId("ada"), 128, 1030.0)
    assert quota.try_reserve(PeerId("bo"), 600, 1030.0)
    assert not quota.try_reserve(PeerId("cy"), 1, 1030.0), "full"
    assert quota.try_reserve(PeerId("ada"), 192, 1030.0)
    assert not quota.try_reserve(PeerId("ada"), 193, 1030.0)
    assert quota.try_reserve(PeerId("bo"), 100, 1030.0), "a shorter one always fits"
