"""Downloads a run's Shared Base, its tokenizer and config, its frozen weights or its records, without joining the run.

A *visitor* shows a passport and only sends requests. It finds peers in the DHT, but announces nothing and joins no
round, so no peer waits for it. It verifies the commit records from the charter onwards, and each piece of the state
against its record (`swarm.sync.download`).

`model_download.py` downloads the Shared Base itself. This module connects it to the network, and tries several sets of
peers.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from swarm.chain.run import Run
from swarm.chain.voter_set import sample_peers
from swarm.corpora import frozen, model_files
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ModelError, NetworkError
from swarm.governance.wording import describe_missed_finish
from swarm.identity.peer_id import PeerId
from swarm.net.invite import Invite
from swarm.node.chain_sync import MAX_SOURCES
from swarm.node.discovery.network import Network, run_as_client
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.observer.entrance import Entrance, Visitor, enter
from swarm.observer.model_download import DownloadedBase, ModelDownload
from swarm.observer.visitor_chain import VisitorChain
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.disk import replace_file
from swarm.storage.documents import DocumentStore
from swarm.storage.placement import IN_FILES
from swarm.storage.store import RECORDS_AT_ONCE, DiskStore

_ATTEMPTS = 5
"""A round may end between asking for the head and downloading it. Every attempt asks other peers."""
_PAUSE_S = 0.5
_SCRATCH_NAME = "scratch"


async def fetch_base(
    invite: Invite, visitor: Visitor, folder: Path, round_number: int | None, report: Callable[[str], None]
) -> tuple[Run, DownloadedBase]:
    """Visit a run, and return it under its founding charter, with its Shared Base after a round (None: the newest).

    `folder` receives the base, and also the charter and the model's files, at the same paths as in a state folder.
    If a member has withdrawn data, it receives the records and governance documents too.

    Raises:
        NetworkError: no node answers, or none supplies the base or the model's files.
        CharterError: the charter is not that of the invite.
        ModelError: the run has a tokenizer that its nodes do not pass on.
        StateError: the files cannot be stored.
    """

    async def visit(network: Network) -> tuple[Run, DownloadedBase]:
        entrance = await enter(network, invite, visitor)
        replace_file(folder / CHARTER_NAME, [entrance.charter_bytes])
        run = entrance.run.genesis
        charter = entrance.run.charter
        if run.charter.model.tokenizer_digest and not model_files.digest_of(charter):
            raise ModelError("this run's nodes do not pass its tokenizer on: give a peer's state folder instead")

        scratch = DiskStore(folder / _SCRATCH_NAME, archive=True, chunks=ChunkStores(IN_FILES, folder))
        download = ModelDownload(run, entrance.caller, report, entrance.records, scratch)
        if round_number is None:
            base = await _download_newest(entrance, download)
        else:
            base = await _download_with_retries(entrance, download, round_number)

        if charter.model.files_digest or charter.model.tokenizer_digest:
            report("downloading the tokenizer and the model's other files")
            peers = list(download.chain.source_peers)
            if not await model_files.fetch(entrance.caller, peers, charter, folder, lambda _peer, _fault: None):
                remedy = "try again while the bootstrap node is online"
                raise NetworkError(f"no node that answers gave the tokenizer: {remedy}")

        store = DiskStore(folder)
        newest = await _save_documents(entrance, download.chain, store)
        if newest.rules.revoked.withdrawals or download.chain.end.rules.revoked.withdrawals:
            await _save_records(download.chain, store)
        return run, base

    return await run_as_client(visitor.key, visit)


async def fetch_records(invite: Invite, visitor: Visitor, folder: Path, report: Callable[[str], None]) -> str:
    """Visit a run, and store its charter, records and governance documents in `folder`, as a state folder has them.

    Returns:
        A reason why the run may have further rounds, or "" if there is none.

    Raises:
        NetworkError: no node answers, or none has records.
        CharterError: the charter is not that of the invite.
        StateError: the files cannot be stored.
    """

    async def visit(network: Network) -> str:
        entrance = await enter(network, invite, visitor)
        replace_file(folder / CHARTER_NAME, [entrance.charter_bytes])
        chain = VisitorChain(entrance.run.genesis, entrance.caller, report, entrance.records)
        sampled = await _dial_some_peers(entrance, salt=0)
        await entrance.follow(chain, list(dict.fromkeys([*sampled, *entrance.seeds])))
        if chain.has_only_bootstrap_nodes and not chain.end.round:
            raise NetworkError("no peer with the run's records answers: try again later, or give a peer's state folder")

        store = DiskStore(folder)
        await _save_documents(entrance, chain, store)
        await _save_records(chain, store)
        return chain.why_rounds_may_be_missing(entrance.announcements)

    return await run_as_client(visitor.key, visit)


async def _save_documents(entrance: Entrance, chain: VisitorChain, store: DiskStore) -> Run:
    """Save the valid governance documents that the chain's sources hold, and return the run under the newest rules."""
    seen = await entrance.read_documents(chain, chain.source_peers)
    documents = DocumentStore(entrance.run.genesis.rules, store)
    documents.load()
    documents.record(seen.log.documents)
    documents.take(seen.held, seen.heads)
    await documents.save()
    return entrance.run.under(documents.newest)


async def _save_records(chain: VisitorChain, store: DiskStore) -> None:
    """Copy the verified records, because their cache is locked only during the visit."""
    rounds = range(1, chain.end.round + 1)
    for start in range(0, len(rounds), RECORDS_AT_ONCE):
        batch = rounds[start : start + RECORDS_AT_ONCE]
        await store.save_records(batch.start, [chain.record(number) or b"" for number in batch])


async def _download_newest(entrance: Entrance, download: ModelDownload) -> DownloadedBase:
    """Download the newest base. If the run has finished and nobody gives its final model, say who has it."""
    finish = await entrance.reported_finish()
    if finish is None:
        return await _download_with_retries(entrance, download, None)

    advice = describe_missed_finish(finish.round, finish.members, "type this command again")
    try:
        base = await _download_with_retries(entrance, download, None)
    except NetworkError:
        if download.chain.has_only_bootstrap_nodes or download.chain.end.round < finish.round:
            raise NetworkError(f"{advice}. A peer that has finished also keeps it in STATE/final-model") from None
        raise
    # A later term means that a rollback has resumed the run.
    if (download.chain.voters.term, base.position.round) < (finish.term, finish.round):
        return replace(base, doubt=f"this is only round {base.position.round}: {advice}")
    return base


async def _download_with_retries(
    entrance: Entrance, download: ModelDownload, round_number: int | None
) -> DownloadedBase:
    """Download a base, asking another sample of peers after each failure. The last failure is raised."""
    for attempts_left in reversed(range(_ATTEMPTS)):
        sampled = await _dial_some_peers(entrance, salt=attempts_left)
        peers = list(dict.fromkeys([*sampled, *entrance.seeds]))
        # An announcement names the round that its peer is working on, which is one after its last committed round.
        announced_round = max((announcement.round - 1 for announcement in entrance.announcements.values()), default=0)
        await download.query_peers(peers, announced_round, entrance.announcements)
        try:
            return await download.fetch(round_number)
        except NetworkError:
            if not attempts_left:
                raise
        await asyncio.sleep(_PAUSE_S)
    raise AssertionError("the last attempt returns or raises")


async def fetch_frozen_weights(
    invite: Invite, visitor: Visitor, folder: CorpusFolder, progress: Callable[[int], None]
) -> None:
    """Visit a run, and download the frozen weights that a folder, which has been checked, still lacks.

    Args:
        progress: receives the number of bytes that the folder has.

    Raises:
        NetworkError: no node answers, or none supplies the weights.
        StateError: they cannot be stored, or the disk is too small.
    """

    async def visit(network: Network) -> None:
        entrance = await enter(network, invite, visitor)
        bad_sources = set[PeerId]()
        faults = dict[PeerId, str]()
        for attempt in range(_ATTEMPTS):
            sampled = await _dial_some_peers(entrance, salt=attempt)
            peers = list(dict.fromkeys([*entrance.seeds, *sampled]))
            if await frozen.fetch(entrance.caller, peers, folder, bad_sources, faults.__setitem__, progress):
                return

        name = folder.files[folder.lacking()[0]].name
        first_fault = next(iter(faults.values()), "none has it")
        raise NetworkError(f"no peer gave {name} ({first_fault}): try again while a peer that trains is online")

    await run_as_client(visitor.key, visit)


async def _dial_some_peers(entrance: Entrance, salt: int) -> list[PeerId]:
    """Read the DHT, and dial and return the most advanced peer and a sample of others, which depends on `salt`."""
    await entrance.read_dht()
    own_id = entrance.caller.peer_id
    announced = entrance.announcements
    present = [peer for peer, entry in announced.items() if entry.phase != "leaving" and peer != own_id]
    furthest = sorted(present, key=lambda peer: announced[peer].round)[-1:]
    peers = [*furthest, *sample_peers(present, MAX_SOURCES, f"{own_id}/{salt}")]
    await entrance.dial(peers)
    return peers
