"""Copies the corpora and older checkpoints that a server lacks from the run's other servers.

A *server* is a member's auxiliary peer that others can dial. No server is trusted, so text is checked against the
charter, and checkpoints against the commit records.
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
from swarm.observer.restorable import restore_limit_s
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.placement import IN_FILES
from swarm.sync.download import Download
from swarm.sync.download_file import Target
from swarm.sync.partial import DownloadStore

_POLL_EVERY_S = 1.0
_TRY_AGAIN_S = 30.0
_MAX_OFFERS = 4096

_Faults = dict[str, Exception]
"""The errors of one pass, by a description of what could not be copied."""


async def keep_mirroring(engine: Engine, state: Path, served: Collection[str]) -> None:
    """Keep copying whatever other servers have and this one lacks, until cancelled.

    Args:
        engine: The running auxiliary peer.
        state: Its state folder.
        served: The digests of the corpora that it already serves from other folders.
    """
    assert engine.ctx is not None, "it has started"
    sink = engine.ctx.sink
    last_round = engine.head.round - 1  # From its current head on, this server writes its own checkpoints.
    complete_corpora = set(served)
    compared_servers = set[PeerId]()
    reported = set[str]()
    while True:
        await asyncio.sleep(_POLL_EVERY_S)
        servers = [peer for peer in servers_in(engine.announced()) if peer != engine.caller.peer_id]
        complete_corpora &= engine.run_now.charter.shared  # A withdrawn corpus is deleted, and may be named again.
        # A consortium's first server has the corpora too. It is no peer, so it is known only as the way into the run.
        sources = list(dict.fromkeys((*servers, *engine.ctx.peer.seeds)))
        faults = await _copy_corpora(engine, sources, complete_corpora, sink)

        for server in sorted(set(servers) - compared_servers):
            try:
                await _copy_checkpoints(engine, server, last_round, state, sink)
                compared_servers.add(server)
            except (StateError, StreamLostError, ProtocolError, TimeoutError) as error:
                faults["older checkpoints"] = error

        for subject in sorted(faults.keys() - reported):
            text = f"this server cannot copy {subject} yet, and keeps trying: {str(faults[subject]) or 'no answer'}"
            sink(events.Note(text=text, is_warning=True))
        reported = set(faults)
        if faults:
            await asyncio.sleep(_TRY_AGAIN_S)


async def _copy_corpora(engine: Engine, sources: list[PeerId], complete: set[str], sink: events.Sink) -> _Faults:
    """Copy the charter's corpora that are not in `complete`, add them to it, and return the failures."""
    faults: _Faults = {}
    hosted = engine.hosted
    if not hosted or not sources:
        return faults

    for corpus in engine.run_now.charter.data.corpora:
        if corpus.digest in complete:
            continue
        try:
            if await hosted.copy(corpus, engine.caller, sources):
                complete.add(corpus.digest)
                sink(events.Note(text=f"this server has all of corpus {corpus.name}"))
        except (StateError, DataError) as error:
            faults[f"corpus {corpus.name}"] = error
    return faults


async def _copy_checkpoints(engine: Engine, server: PeerId, last_round: int, state: Path, sink: events.Sink) -> None:
    """Copy another server's checkpoints up to `last_round`, as far as this server's disk budget would keep them."""
    assert engine.ctx is not None and engine.history is not None, "it has started as an auxiliary peer"
    run = engine.run_info
    store = engine.ctx.replica.store
    offered_rounds = await _ask_restorable(engine, server, last_round)

    # The other server also lists rounds whose state it could only rebuild by replaying. It refuses to send those, so
    # the next most wanted round is tried.
    while True:
        number = await engine.history.most_wanted(offered_rounds)
        if number is None:
            return
        offered_rounds.remove(number)
        digest = stored_state_digest(run, store.load_record, number)
        if digest is None:
            continue  # Without the round's record, this server could not verify the checkpoint.

        # Download into files, because the memory may have space for only one state.
        partials = DownloadStore(run, None, _ignore, ChunkStores(IN_FILES, state))
        download = Download(run, engine.caller, partials, Target(number, digest), set(), _ignore)
        try:
            vectors = await download.run([server])
            if vectors is None:
                # A refusal is final, unless the server has merely put this download in its queue.
                if download.is_queued or not download.is_refused:
                    raise StreamLostError(f"{server} did not give round {number}")
                continue
            async with engine.restorer.lock:
                # A rollback may have undone that round during the download.
                if digest == stored_state_digest(run, store.load_record, number):
                    await store.save_snapshot(number, vectors)
                    sink(events.Note(text=f"this server has copied the checkpoint of round {number}"))
        finally:
            await partials.clear()


def _ignore(_progress: object) -> None:
    """Discard a download's progress reports, because mirroring happens in the background."""


async def _ask_restorable(engine: Engine, server: PeerId, last_round: int) -> set[int]:
    """Return the rounds up to `last_round` whose states another server says that it can restore."""
    limit_s = restore_limit_s(engine.run_info)
    rounds = set[int]()
    with closing(await engine.caller.open(server, wire.GetRestorable(last_round), limit_s)) as stream:
        for _ in range(_MAX_OFFERS):
            async with asyncio.timeout(limit_s):
                answer = await stream.receive(wire.Restorable | wire.Missing, wire.MAX_REQUEST_BYTES)
            if isinstance(answer, wire.Missing) or not 0 <= answer.round <= last_round:
                break
            rounds.add(answer.round)
    return rounds
