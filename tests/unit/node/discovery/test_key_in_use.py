"""Two machines with one key both report it, when each finds the other's announcement under its own id in the DHT.

A restarted peer does not take its earlier self for another machine.
"""

from collections.abc import Sequence

from swarm.node.discovery.watched_dht import WatchedDHT
from tests.async_tests import in_virtual_time
from tests.simulation import peer_identity
from tests.unit.node.discovery.sample_announcements import ANNOUNCED_AT_S, make_signed_announcement

PEER_NUMBER = 1


class SingleEntryDHT:
    """A DHT for one peer id, which keeps only the newest announcement."""

    def __init__(self) -> None:
        self.entry = b""

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        self.entry = sealed

    async def announcements(self) -> Sequence[bytes]:
        return (self.entry,)


class Machine:
    """A machine that uses the peer's key."""

    def __init__(self, name: str, dht: SingleEntryDHT, started_at_s: float = ANNOUNCED_AT_S) -> None:
        self.address = f"/dns/{name}/tcp/1"
        self.warnings: list[str] = []
        self.dht = WatchedDHT(
            dht,
            me=peer_identity(PEER_NUMBER).peer_id,
            wall_clock=lambda: started_at_s,
            notify=self.warnings.append,
            learn=lambda announcements: None,
        )

    async def announce(self, at_s: float) -> None:
        signed = make_signed_announcement(PEER_NUMBER, at=at_s, addresses=(self.address,))
        await self.dht.announce(signed, lifetime_s=30.0)


@in_virtual_time
async def test_both_machines_warn_once_about_a_shared_key() -> None:
    dht = SingleEntryDHT()
    original = Machine("original", dht)
    copy = Machine("copy", dht)

    for elapsed_s in (1.0, 2.0, 3.0):
        for machine in (original, copy):
            await machine.announce(ANNOUNCED_AT_S + elapsed_s)
            await original.dht.announcements()
            await copy.dht.announcements()

    (originals_warning,) = original.warnings
    (copys_warning,) = copy.warnings
    assert "in use twice" in originals_warning
    assert copy.address in originals_warning
    assert original.address in copys_warning


@in_virtual_time
async def test_own_announcement_from_before_a_restart_causes_no_warning() -> None:
    dht = SingleEntryDHT()
    old_announcement = make_signed_announcement(PEER_NUMBER)
    await dht.announce(old_announcement, lifetime_s=30.0)

    restarted = Machine("restarted", dht, started_at_s=ANNOUNCED_AT_S + 5.0)

    assert await restarted.dht.announcements() == (old_announcement,)
    assert restarted.warnings == []
