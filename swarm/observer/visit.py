"""Downloads a run's Shared Base, its tokenizer and config, or its frozen weights, without joining the run.

A *visitor* shows a passport and only sends requests. It finds peers in the DHT, but announces nothing and joins no
round, so no peer waits for it. It verifies the commit records from the charter onwards, and each piece of the state
against its record (`swarm.sync.download`).

A *state* is the Shared Base (`base_N`, a vector of all N parameters) followed by the outer optimizer's vectors. If some
peer has the wanted round's state, only the base is downloaded. Otherwise the visitor downloads a whole earlier state,
and replays the outer steps since then from the rounds' mean updates.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from swarm import events
from swarm.chain.position import ChainPosition
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.chain.voter_set import sample_peers
from swarm.corpora import frozen, model_files
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ModelError, NetworkError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.invite import Invite
from swarm.node.chain_sync import MAX_SOURCES
from swarm.node.discovery.network import Network, run_as_client
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.node.reporting.observer_service import MAX_SUMMARY_BYTES
from swarm.observer.entrance import Entrance, Visitor, enter
from swarm.observer.visitor_chain import ASK_LIMIT_S, BOOTSTRAP, VisitorChain
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.disk import replace_file
from swarm.storage.head import Head, replay_round
from swarm.storage.memory_store import MemoryStore
from swarm.storage.placement import IN_FILES
from swarm.storage.store import DiskStore, Store
from swarm.storage.stored_chain import Archive
from swarm.sync.download import Download
from swarm.sync.partial import DownloadStore, Target
from swarm.sync.results import fetch_results
from swarm.vector.stored import StoredVector, pin_all

_ATTEMPTS = 5
"""A round may end between asking for the head and downloading it. Every attempt asks other peers."""
_PAUSE_S = 0.5
_SCRATCH_NAME = "scratch"
_USE_STATE_FOLDER = (
    "give a member's state folder instead of the invite (after a finish, the model is in STATE/final-model)"
)
_TO_BE_SURE = f"try again while more peers are online, or {_USE_STATE_FOLDER}"


@dataclass(frozen=True)
class DownloadedBase:
    """A Shared Base that has been verified against its record."""

    position: ChainPosition
    base_N: StoredVector
    doubt: str
    """A warning if the newest round was wanted and the run may have a later one, and otherwise ""."""


class ModelDownload:
    """The download of one Shared Base.

    Call `look` and then `take`. Both may be repeated with other peers, because verified records and pieces are kept.
    """

    def __init__(
        self,
        run: Run,
        caller: Caller,
        report: Callable[[str], None],
        store: Store | None = None,
        scratch: Store | None = None,
    ) -> None:
        """Prepare the download.

        Args:
            report: receives the current activity, for a progress display.
            store: caches the records, as `cached_records` does.
            scratch: holds the vectors, and the results of rounds that are replayed. By default they are in memory.
        """
        self._run = run
        self._caller = caller
        self._report = report
        self._scratch = scratch or MemoryStore()
        self._partials = DownloadStore(run, None, report, self._scratch.chunks)
        self.chain = VisitorChain(run, caller, report, store)
        self._claimed_round = 0
        """The furthest round that any node claims, with or without proof."""
        self._announced = frozenset[PeerId]()
        """The peers that have an entry in the DHT."""

    async def query_peers(
        self, peers: Sequence[PeerId], announced_round: int, announced: Collection[PeerId] = ()
    ) -> None:
        """Ask some peers how far the run has come.

        Args:
            announced_round: the last committed round according to the DHT.
            announced: the peers that have an entry there.
        """
        await self.chain.query_peers(peers)
        self._announced = frozenset(announced)
        self._claimed_round = max([announced_round, *(status.head for status in self.chain.source_peers.values())])
        for peer, status in self.chain.source_peers.items():
            if status.phase != BOOTSTRAP:
                continue
            # A bootstrap node's status may say round 0 although it has records, so ask it as an observer would.
            observed = await self._caller.try_ask(peer, wire.Observe(0), wire.Observed, MAX_SUMMARY_BYTES, ASK_LIMIT_S)
            if observed is not None:
                self._claimed_round = max(self._claimed_round, observed.head)

    async def fetch(self, round_number: int | None) -> DownloadedBase:
        """Download the Shared Base after a round, or with None, the newest one on the best chain.

        Raises:
            NetworkError: these peers cannot supply it, or they know only round 0 of a run that may be further.
            StateError: it cannot be stored.
        """
        if not self.chain.source_peers:
            raise NetworkError(f"no node of the run gives its model ({self.chain.refusal}): try again later")
        if round_number != 0:
            await self.chain.update()

        doubt = self._find_doubt() if round_number is None else ""
        wanted = self.chain.end.round if round_number is None else round_number
        if doubt and wanted == 0:
            raise NetworkError(
                f"no peer with a trained model answers ({doubt}): try again while one is online, or "
                f"{_USE_STATE_FOLDER}. --round 0 gives the model before training"
            )
        if wanted > self.chain.end.round and self.chain.has_only_bootstrap_nodes:
            raise NetworkError(f"no peer answers: try again while one is online, or {_USE_STATE_FOLDER}")
        if wanted > self.chain.end.round:
            raise NetworkError(f"the nodes that answer are at round {self.chain.end.round}: try round {wanted} later")

        vectors = await self._download_state(wanted, vector_count=1)
        if vectors is not None:
            base_N = vectors[0].pin()
        else:
            base_N = await self._replay_from_checkpoint(wanted)
        if base_N is None:
            raise NetworkError(f"no node that answers gave the model of round {wanted}: {self._remedy_for(wanted)}")

        warning = f"round {wanted} may not be the newest, because {doubt}: {_TO_BE_SURE}" if doubt else ""
        return DownloadedBase(self.chain.position(wanted), base_N, warning)

    def _remedy_for(self, round_number: int) -> str:
        """Return what the user can do if no node supplies the model of this round."""
        if round_number and self.chain.has_only_bootstrap_nodes:
            return f"only peers keep it, so try again while one is online, or {_USE_STATE_FOLDER}"
        if round_number == self.chain.end.round:
            return "try again" if round_number else "try again while the run's bootstrap node is online"
        return "take the newest round, or the state folder of a `tapestry join --archive`"

    def _find_doubt(self) -> str:
        """Return a reason why the run may be further than the verified chain, or "" if there is none."""
        chain = self.chain
        claimed = self._claimed_round
        if claimed > chain.proven_round:
            return f"a node claims round {claimed}, but those that answer prove only round {chain.end.round}"
        if chain.cached_round > chain.end.round:
            return f"an earlier command on this machine has seen round {chain.cached_round}"
        return chain.why_rounds_may_be_missing(self._announced)

    async def _download_state(self, round_number: int, vector_count: int) -> tuple[StoredVector, ...] | None:
        """Download the first vectors of a round's state, of which the first is the base. Return None if that fails."""
        run = self._run
        target = Target(round_number, self.chain.position(round_number).state_digest)
        wanted_pieces = vector_count * run.grid.chunks
        # Each vector has `grid.chunks` pieces, and the outer optimizer has `rule.vectors` vectors after the base.
        unwanted = range(wanted_pieces, (1 + run.outer_optimizer.vectors) * run.grid.chunks)
        megabytes = (
            1e-6 * run.grid.elements * sum(dtype.itemsize for dtype in run.outer_optimizer.dtypes[:vector_count])
        )

        def on_event(event: events.AnyEvent) -> None:
            if isinstance(event, events.StateProgress):
                share = (event.pieces - len(unwanted)) / wanted_pieces
                self._report(f"downloading round {round_number}: {share:.0%} of {megabytes:,.1f} MB")

        self._report(f"asking for the model of round {round_number}")
        partial = await self._partials.open(target)
        # Pretend to have the unwanted pieces already, so that they are not requested.
        partial.held.update(unwanted)
        download = Download(run, self._caller, self._partials, target, set(self._partials.bad_sources), on_event)
        vectors = await download.run(list(self.chain.source_peers))
        partial.held.difference_update(unwanted)
        return None if vectors is None else vectors[:vector_count]

    async def _replay_from_checkpoint(self, wanted: int) -> StoredVector | None:
        """Compute a round's base from an earlier checkpoint and the means since then. Return None if those are gone."""
        run = self._run
        if len(run.under(self.chain.end.rules).charter.regions) > 1:
            return None  # peers hand out means by the passport's region, and a visitor's passport may name any

        # Walk backwards, collecting each round's means, until some peer has the state before that round.
        archive = Archive(run, self._scratch)
        holders = [peer for peer, status in self.chain.source_peers.items() if status.phase != BOOTSTRAP]
        rounds_to_replay: list[Decided] = []
        for number in range(wanted, max(0, wanted - 2 * run.kept_rounds), -1):
            decided = self.chain.decided(number)
            # Fetch the means first, because downloading the state may take longer than peers keep them. A round that
            # left the base unchanged needs none.
            if not decided.value.keeps_base and not await self._fetch_means(decided, holders, archive):
                return None
            rounds_to_replay.insert(0, decided)
            checkpoint = self.chain.position(decided.value.round - 1)
            vectors = await self._download_state(checkpoint.round, 1 + run.outer_optimizer.vectors)
            if vectors is not None:
                break
        else:
            return None

        head = Head.at(checkpoint, pin_all(vectors))
        await self._partials.clear()  # release the download's hold on the vectors, so that outer steps write in place
        for decided in rounds_to_replay:
            results = () if decided.value.keeps_base else await archive.results(decided.value, decided.digest)
            if results is None:
                return None
            head = await replay_round(run, head, decided, results)
            if head is None:
                return None
        with head:
            return head.base_N.pin()

    async def _fetch_means(self, decided: Decided, holders: list[PeerId], archive: Archive) -> bool:
        """Download a round's means into the scratch store, and return whether all of them were available."""
        value = decided.value
        chunks = range(len(value.chunk_digests))
        means = await fetch_results(self._run, self._caller, holders, value, decided.digest, chunks, hold=archive.hold)
        if len(means) < len(chunks):
            return False
        await self._scratch.save_results(value.round, decided.digest, [means[chunk] for chunk in chunks])
        return True


async def fetch_base(
    invite: Invite, visitor: Visitor, folder: Path, round_number: int | None, report: Callable[[str], None]
) -> tuple[Run, DownloadedBase]:
    """Visit a run, and return it under its founding charter, with its Shared Base after a round (None: the newest).

    `folder` receives the base, and also the charter and the model's files, at the same paths as in a state folder.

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
        base = await _download_with_retries(entrance, download, round_number)

        if charter.model.files_digest or charter.model.tokenizer_digest:
            report("downloading the tokenizer and the model's other files")
            peers = list(download.chain.source_peers)
            if not await model_files.fetch(entrance.caller, peers, charter, folder, lambda _peer, _fault: None):
                remedy = "try again while the bootstrap node is online"
                raise NetworkError(f"no node that answers gave the tokenizer: {remedy}")
        return run, base

    return await run_as_client(visitor.key, visit)


async def _download_with_retries(
    entrance: Entrance, download: ModelDownload, round_number: int | None
) -> DownloadedBase:
    for attempts_left in reversed(range(_ATTEMPTS)):
        peers = await _dial_some_peers(entrance, attempts_left)
        announced_round = max((announcement.round - 1 for announcement in entrance.announcements.values()), default=0)
        await download.query_peers(
            list(dict.fromkeys([*peers, *entrance.seeds])), announced_round, entrance.announcements
        )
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
            sampled = await _dial_some_peers(entrance, attempt)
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
