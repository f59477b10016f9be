"""A simulation of a thousand peers over many rounds, with real engines, signatures and frames, but little memory.

The ordinary `Simulation` keeps every event and a journal of every disk, so that tests can inspect them afterwards.
This one passes events on without keeping them, keeps no journals, and stores bytes that many disks hold only once.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from benchmarks.memory_network import Link
from swarm import events
from swarm.charter.manifest import Charter, Region
from swarm.storage.memory_store import MemoryStore
from tests.legacy_charters import legacy_charter
from tests.simulated.chaos.disk import Disk, Mount
from tests.simulation import SimPeer, Simulation, peer_identity

REGIONS = (
    Region(name="africa", jurisdictions=("KE",)),
    Region(name="americas", jurisdictions=("BR",)),
    Region(name="asia", jurisdictions=("JP",)),
    Region(name="europe", jurisdictions=("DE",)),
)
JURISDICTIONS = tuple(region.jurisdictions[0] for region in REGIONS)
WAN = Link(min_latency_s=0.005, max_latency_s=0.075, bytes_per_s=12.5e6, window_bytes=64 * 1024 * 1024)
"""Round trips of 10 to 150 ms, and 100 Mbit/s per stream. Limits that a machine's streams share are not modelled."""
MEMBERS = 12
_POOL_SIZE = 16
_WRITE_S = 0.005


def scale_charter(peers: int, regions: int) -> Charter:
    """Return a charter for a model of four small chunks, under which only sums of three members cross a border."""
    return legacy_charter(
        peers,
        members=MEMBERS,
        elements=256,
        chunk_elements=64,
        min_contributors=3 if regions > 1 else 1,
        regions=REGIONS[:regions],
    )


@dataclass
class BytesPool:
    """The byte strings that disks have stored most recently, so that equal ones can share their memory."""

    recent: list[bytes] = field(default_factory=list[bytes])

    def intern(self, data: bytes) -> bytes:
        """Return the pool's copy of `data`, adding it if there is none."""
        for known in self.recent:
            if known == data:
                return known
        self.recent.insert(0, data)
        del self.recent[_POOL_SIZE:]
        return data


class SharedStore(MemoryStore):
    """A disk whose records and votes share their memory with equal ones on other disks."""

    def __init__(self, pool: BytesPool) -> None:
        super().__init__()
        self._pool = pool

    async def save_acceptor(self, data: bytes) -> None:
        await super().save_acceptor(self._pool.intern(data))

    async def save_record(self, round_number: int, data: bytes) -> None:
        await super().save_record(round_number, self._pool.intern(data))


class MountWithoutJournal(Mount):
    """A process's handle on its disk that keeps no journal of votes and results."""

    async def save_acceptor(self, data: bytes) -> None:
        await self._begin_write()
        await self._disk.files.save_acceptor(data)
        self._end_write()

    async def save_results(self, round_number: int, digest: bytes, results: Sequence[bytes]) -> None:
        await self._begin_write()
        await self._disk.files.save_results(round_number, digest, results)
        self._end_write()


@dataclass
class WatchedPeer(SimPeer):
    """A machine whose events go to `watch` and are forgotten."""

    watch: Callable[["WatchedPeer", events.AnyEvent], None] = lambda peer, event: None

    def log_event(self, event: events.AnyEvent) -> None:
        self.watch(self, event)


class LargeSimulation(Simulation):
    """A simulation of many peers, in which `watch` receives every event of every peer."""

    def __init__(self, charter: Charter, *, seed: int, watch: Callable[[WatchedPeer, events.AnyEvent], None]) -> None:
        super().__init__(charter, seed=seed, link=WAN)
        self.watch = watch
        self.may_give_up = True
        self._pool = BytesPool()

    def _machine(self, number: int) -> SimPeer:
        if number not in self.peers:
            disk = Disk(files=SharedStore(self._pool))
            self.peers[number] = WatchedPeer(number, peer_identity(number), disk, watch=self.watch)
        return self.peers[number]

    def _mount(self, peer: SimPeer) -> Mount:
        peer.mount = MountWithoutJournal(peer.disk, write_s=lambda: _WRITE_S, on_write=lambda: None)
        return peer.mount

    async def start_in_its_region(self, number: int) -> None:
        """Start or restart a peer. Regions take turns in blocks of `MEMBERS` peers, so each has all members."""
        jurisdiction = JURISDICTIONS[(number // MEMBERS) % len(self.charter.regions)]
        await self.start(number, jurisdiction=jurisdiction)

    def forget(self, number: int) -> None:
        """Forget a machine that is gone for good."""
        del self.peers[number]
