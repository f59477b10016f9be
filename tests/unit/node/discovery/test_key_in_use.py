"""Two machines with one key: both report it. A restarted peer does not take its earlier self for another machine."""

import asyncio
from collections.abc import Sequence

import msgspec

from swarm.node.discovery.watched_dht import WatchedDHT
from tests.unit.node.discovery.sample_announcements import AUTHOR, ENTRY, sealed


class Shared:
    """A fake DHT with a single key, for which it keeps only the newest entry."""

    def __init__(self) -> None:
        self.entry = b""

    async def announce(self, sealed: bytes, lifetime_s: float) -> None:
        self.entry = sealed

    async def announcements(self) -> Sequence[bytes]:
        return (self.entry,)


def test_both_machines_warn_once_about_a_shared_key() -> None:
    async def scenario() -> None:
        shared = Shared()
        reported = {"first": list[str](), "copy": list[str]()}
        peers = {
            name: WatchedDHT(shared, AUTHOR.peer_id, lambda: ENTRY.at, texts.append, list)
            for name, texts in reported.items()
        }
        for second in (1.0, 2.0, 3.0):
            for name, peer in peers.items():
                entry = msgspec.structs.replace(ENTRY, at=ENTRY.at + second, addresses=(f"/dns/{name}/tcp/1",))
                await peer.announce(sealed(entry), 30.0)
                for each in peers.values():
                    await each.announcements()
        assert [len(texts) for texts in reported.values()] == [1, 1]
        assert "in use twice" in reported["first"][0]
        assert "/dns/copy/tcp/1" in reported["first"][0]
        assert "/dns/first/tcp/1" in reported["copy"][0]

    asyncio.run(scenario())


def test_own_announcement_from_before_a_restart_causes_no_warning() -> None:
    async def scenario() -> None:
        shared = Shared()
        reported = list[str]()
        await shared.announce(sealed(), 30.0)
        anew = WatchedDHT(shared, AUTHOR.peer_id, lambda: ENTRY.at + 5.0, reported.append, list)
        assert await anew.announcements() == (sealed(),)
        assert reported == []

    asyncio.run(scenario())
