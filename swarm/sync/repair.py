"""Repairs a state in which a bit has flipped, by downloading only its damaged pieces."""

from collections.abc import Sequence

from swarm.chain.run import Run
from swarm.identity.peer_id import PeerId
from swarm.net.calls import Caller
from swarm.storage.head import Head
from swarm.sync.download import Download
from swarm.sync.download_file import Target
from swarm.sync.partial import DownloadStore
from swarm.vector.stored import pin_all


async def fetch_repaired(run: Run, damaged: Head, caller: Caller, sources: Sequence[PeerId]) -> Head | None:
    """Return an intact version of a head for the caller to release, or None if no source still has that state."""
    target = Target(damaged.round, damaged.state_digest)
    partials = DownloadStore(run, folder=None, notify=lambda text: None)
    partials.begin_from(target, damaged.vectors)
    download = Download(run, caller, partials, target, bad_sources=set(), sink=lambda event: None)
    try:
        vectors = await download.run(sources)
        if vectors is None:
            return None
        return Head.at(damaged.position, pin_all(vectors), download.leaves)
    finally:
        await partials.clear()
