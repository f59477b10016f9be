"""Copies the corpora and older checkpoints that a server lacks from the run's other servers.

No server is trusted: text is checked against the charter, and checkpoints against the commit records.
"""

import asyncio
from collections.abc import Collection
from contextlib import closing
from pathlib import Path

from swarm import events
from swarm.chain.position import stored_state_digest
from swarm.errors import DataError, ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.node.discovery.servers import servers_in
from swarm.node.engine import Engine
from swarm.observer.rollback import restore_limit_s
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.placement import IN_FILES
from swarm.sync.download import Download
from swarm.sync.partial import DownloadStore, Target

_LOOK_EVERY_S, _TRY_AGAIN_S = 1.0, 30.0
_MAX_OFFERS = 4096


async def keep_mirroring(engine: Engine, state: Path, served: Collection[str]) -> None:
    """Lasts as long as the node. `served` has the digests of the corpora that it gives from other folders."""
    assert engine.ctx is not None, "it has started"
    # From here on, this server writes its own checkpoints.
    began, whole, compared = engine.head.round, set(served), set[PeerId]()
    hosted, sink, warned = engine.hosted, engine.ctx.sink, set[str]()
    while True:
        await asyncio.sleep(_LOOK_EVERY_S)
        others = [peer for peer in servers_in(engine.announced()) if peer != engine.caller.peer_id]
        faults: dict[str, Exception] = {}
        whole &= engine.run_now.charter.shared  # a withdrawn corpus is deleted, and may be named again
        for corpus in engine.run_now.charter.data.corpora:
            try:
                if (
                    hosted
                    and others
                    and corpus.digest not in whole
                    and await hosted.copy(corpus, engine.caller, others)
                ):
                    whole.add(corpus.digest)
                    sink(events.Note(text=f"this server has all of corpus {corpus.name}"))
            except (StateError, DataError) as error:
                faults[f"corpus {corpus.name}"] = error
        for peer in sorted(set(others) - compared):
            try:
                await _copy_checkpoints(engine, peer, began - 1, state, sink)
                compared.add(peer)
            except (StateError, StreamLostError, ProtocolError, TimeoutError) as error:
                faults["older checkpoints"] = error
        for subject in sorted(faults.keys() - warned):
            text = f"this server cannot copy {subject} yet, and keeps trying: {str(faults[subject]) or 'no answer'}"
            sink(events.Note(text=text, is_warning=True))
        if warned := set(faults):
            await asyncio.sleep(_TRY_AGAIN_S)


async def _copy_checkpoints(engine: Engine, peer: PeerId, last: int, state: Path, sink: events.Sink) -> None:
    """Copies a peer's checkpoints up to a round, as far as this server's budget would keep them."""
    assert engine.ctx is not None and engine.history is not None, "it has started as an auxiliary peer"
    run, store, limit_s = engine.run_info, engine.ctx.replica.store, restore_limit_s(engine.run_info)
    offered = set[int]()
    with closing(await engine.caller.open(peer, wire.GetRestorable(last), limit_s)) as stream:
        for _ in range(_MAX_OFFERS):
            async with asyncio.timeout(limit_s):
                offer = await stream.receive(wire.Restorable | wire.Missing, wire.MAX_REQUEST_BYTES)
            if isinstance(offer, wire.Missing) or not 0 <= offer.round <= last:
                break
            offered.add(offer.round)
    # Some offers are rounds that the peer would replay. It refuses those, and the next best ones take their places.
    while (number := await engine.history.most_wanted(offered)) is not None:
        offered.remove(number)
        if (digest := stored_state_digest(run, store.load_record, number)) is None:
            continue
        partials = DownloadStore(
            run, None, lambda _: None, ChunkStores(IN_FILES, state)
        )  # memory may hold only one state
        download = Download(run, engine.caller, partials, Target(number, digest), set(), lambda _: None)
        try:
            if (vectors := await download.run([peer])) is not None:
                async with engine.restorer.lock:
                    if digest == stored_state_digest(
                        run, store.load_record, number
                    ):  # or a rollback has undone that round
                        await store.save_snapshot(number, vectors)
                        sink(events.Note(text=f"this server has copied the checkpoint of round {number}"))
            elif download.is_queued or not download.is_refused:
                raise StreamLostError(f"{peer} did not give round {number}")
        finally:
            await partials.clear()
