"""Visits a run for the Shared Base of one round, the model's files, or frozen weights.

A visitor shows a passport and sends only requests. It reads the DHT, announces nothing and joins no round, so no peer
waits for it. Records are verified from the charter on, and each piece of the state against its record
(`swarm.sync.download`). Unlike `CatchUp`, a visit leaves out the outer optimiser's state if it can.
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
from swarm.node.chain_sync import MAX_DONORS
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

_TRIES = 5
"""A round may end between the look and the download. Every try asks other donors."""
_PAUSE_S = 0.5
_SCRATCH_NAME = "scratch"
_USE_STATE_FOLDER = (
    "give a member's state folder instead of the invite (after a finish, the model is in STATE/final-model)"
)
_TO_BE_SURE = f"try again while more peers are online, or {_USE_STATE_FOLDER}"


@dataclass(frozen=True)
class DownloadedBase:
    """A verified Shared Base."""

    position: ChainPosition
    base_N: StoredVector
    doubt: str
    """Why the run may have a later round; empty if nothing speaks for one, or if this round was asked for."""


class ModelDownload:
    """Call `look`, then `take`. Both may be repeated with other donors: verified records and pieces are kept."""

    def __init__(
        self,
        run: Run,
        caller: Caller,
        say: Callable[[str], None],
        store: Store | None = None,
        scratch: Store | None = None,
    ) -> None:
        """
        Args:
            say: gets the current work, for a display of progress.
            store: keeps the records (`cached_records`).
            scratch: takes the vectors, and the results of rounds that are replayed. By default they lie in memory.
        """
        self._run = run
        self._caller = caller
        self._say = say
        self._scratch = scratch or MemoryStore()
        self._partials = DownloadStore(run, None, say, self._scratch.chunks)
        self.chain = VisitorChain(run, caller, say, store)
        self._claimed = 0
        """The furthest round that any node speaks of."""
        self._announced = frozenset[PeerId]()
        """The peers that have an entry in the DHT."""

    async def look(self, donors: Sequence[PeerId], announced_round: int, announced: Collection[PeerId] = ()) -> None:
        """Asks donors how far the run is.

        Args:
            announced_round: the last committed round according to the DHT.
            announced: the peers that have an entry there.
        """
        await self.chain.look(donors)
        self._announced = frozenset(announced)
        self._claimed = max([announced_round, *(status.head for status in self.chain.donors.values())])
        for donor, status in self.chain.donors.items():
            if status.phase == BOOTSTRAP:  # its status may say round 0, though it has records
                seen = await self._caller.try_ask(donor, wire.Observe(0), wire.Observed, MAX_SUMMARY_BYTES, ASK_LIMIT_S)
                self._claimed = max(self._claimed, 0 if seen is None else seen.head)

    async def take(self, round_number: int | None) -> DownloadedBase:
        """The base after a round; None: the newest on the best chain.

        Raises:
            NetworkError: these donors cannot give it, or they know only round 0 of a run that may be further.
            StateError: the disk refuses.
        """
        if not self.chain.donors:
            raise NetworkError(f"no node of the run gives its model ({self.chain.refusal}): try again later")
        if round_number != 0:
            await self.chain.update()
        doubt = self._doubt() if round_number is None else ""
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
        vectors = await self._download(wanted, 1)
        base_N = await self._replayed(wanted) if vectors is None else vectors[0].pin()
        if base_N is not None:
            warning = doubt and f"round {wanted} may not be the newest, because {doubt}: {_TO_BE_SURE}"
            return DownloadedBase(self.chain.position(wanted), base_N, warning)
        remedy = "take the newest round, or the state folder of a `tapestry join --archive`"
        if wanted and self.chain.has_only_bootstrap_nodes:
            remedy = f"only peers keep it, so try again while one is online, or {_USE_STATE_FOLDER}"
        elif wanted == self.chain.end.round:
            remedy = "try again" if wanted else "try again while the run's bootstrap node is online"
        raise NetworkError(f"no node that answers gave the model of round {wanted}: {remedy}")

    def _doubt(self) -> str:
        """Returns a reason for which the run may be further than the verified chain; empty if there is none."""
        chain = self.chain
        if self._claimed > chain.proven_round:
            return f"a node speaks of round {self._claimed}, but those that answer prove only round {chain.end.round}"
        if chain.cached_round > chain.end.round:
            return f"an earlier command on this machine has seen round {chain.cached_round}"
        return chain.why_rounds_may_be_missing(self._announced)

    async def _download(self, round_number: int, count: int) -> tuple[StoredVector, ...] | None:
        """The first `count` vectors of a state; None if the donors do not give them."""
        run, target = self._run, Target(round_number, self.chain.position(round_number).state_digest)
        wanted = count * run.grid.chunks
        unwanted = range(wanted, (1 + run.rule.vectors) * run.grid.chunks)
        megabytes = 1e-6 * run.grid.elements * sum(dtype.itemsize for dtype in run.rule.dtypes[:count])

        def see(event: events.AnyEvent) -> None:
            if isinstance(event, events.StateProgress):
                share = (event.pieces - len(unwanted)) / wanted
                self._say(f"downloading round {round_number}: {share:.0%} of {megabytes:,.1f} MB")

        self._say(f"asking for the model of round {round_number}")
        partial = await self._partials.open(target)
        partial.held.update(unwanted)  # pieces that count as held are not asked for
        download = Download(run, self._caller, self._partials, target, set(self._partials.bad_sources), see)
        vectors = await download.run(list(self.chain.donors))
        partial.held.difference_update(unwanted)
        return None if vectors is None else vectors[:count]

    async def _replayed(self, wanted: int) -> StoredVector | None:
        """The base of a round from an earlier checkpoint and the means since; None if they are gone."""
        run = self._run
        if len(run.under(self.chain.end.rules).charter.regions) > 1:
            return None  # donors give means by the passport's region, and a visitor's passport names any
        later, archive = list[Decided](), Archive(run, self._scratch)
        holders = [donor for donor, status in self.chain.donors.items() if status.phase != BOOTSTRAP]
        for number in range(wanted, max(0, wanted - 2 * run.kept_rounds), -1):
            decided = self.chain.decided(number)
            # Before the state: its download may take longer than donors keep results.
            if not decided.value.keeps_base:
                value, digest, chunks = decided.value, decided.digest, range(len(decided.value.chunk_digests))
                found = await fetch_results(run, self._caller, holders, value, digest, chunks, hold=archive.hold)
                if len(found) < len(chunks):
                    return None
                await self._scratch.save_results(value.round, digest, [found[chunk] for chunk in chunks])
            later.insert(0, decided)
            mark = self.chain.position(decided.value.round - 1)
            vectors = await self._download(mark.round, 1 + run.rule.vectors)
            if vectors is not None:
                break
        else:
            return None
        head = Head.at(mark, pin_all(vectors))
        await self._partials.clear()  # so the outer steps write in place
        for decided in later:
            results = () if decided.value.keeps_base else await archive.results(decided.value, decided.digest)
            if results is None or (head := await replay_round(run, head, decided, results)) is None:
                return None
        with head:
            return head.base_N.pin()


async def fetch_base(
    invite: Invite, visitor: Visitor, folder: Path, round_number: int | None, say: Callable[[str], None]
) -> tuple[Run, DownloadedBase]:
    """The run under its founding charter, and its base after a round (None: the newest).

    `folder` takes the base, and the charter and the model's files in the places that they have in a state folder.

    Raises:
        NetworkError: no node answers, or none gives the base or the model's files.
        CharterError: the charter is not that of the invite.
        ModelError: the run has a tokenizer that does not travel.
        StateError: the disk refuses.
    """

    async def over(network: Network) -> tuple[Run, DownloadedBase]:
        entrance = await enter(network, invite, visitor)
        replace_file(folder / CHARTER_NAME, [entrance.charter_bytes])
        run, charter, caller = entrance.run.genesis, entrance.run.charter, entrance.caller
        if run.charter.model.tokenizer_digest and not model_files.digest_of(charter):
            raise ModelError("this run's nodes do not pass its tokenizer on: give a peer's state folder instead")
        scratch = DiskStore(folder / _SCRATCH_NAME, archive=True, chunks=ChunkStores(IN_FILES, folder))
        download = ModelDownload(run, caller, say, entrance.records, scratch)
        taken = await _take(entrance, download, round_number)
        if charter.model.files_digest or charter.model.tokenizer_digest:
            say("downloading the tokenizer and the model's other files")
            donors = list(download.chain.donors)
            if not await model_files.fetch(caller, donors, charter, folder, lambda donor, fault: None):
                remedy = "try again while the bootstrap node is online"
                raise NetworkError(f"no node that answers gave the tokenizer: {remedy}")
        return run, taken

    return await run_as_client(visitor.key, over)


async def _take(entrance: Entrance, download: ModelDownload, round_number: int | None) -> DownloadedBase:
    for tries_left in reversed(range(_TRIES)):
        donors = await _some_donors(entrance, tries_left)
        announced_round = max((entry.round - 1 for entry in entrance.known.values()), default=0)
        await download.look(list(dict.fromkeys([*donors, *entrance.seeds])), announced_round, entrance.known)
        try:
            return await download.take(round_number)
        except NetworkError:
            if not tries_left:
                raise
        await asyncio.sleep(_PAUSE_S)
    raise AssertionError("the last try returns or raises")


async def fetch_frozen(invite: Invite, visitor: Visitor, folder: CorpusFolder, tell: Callable[[int], None]) -> None:
    """Visits a run for the frozen weights that a checked folder lacks. `tell` gets the bytes that are there.

    Raises:
        NetworkError: no node answers, or none gives them.
        StateError: the disk refuses, or is too small.
    """

    async def over(network: Network) -> None:
        entrance, liars, faults = await enter(network, invite, visitor), set[PeerId](), dict[PeerId, str]()
        for salt in range(_TRIES):
            donors = list(dict.fromkeys([*entrance.seeds, *await _some_donors(entrance, salt)]))
            if await frozen.fetch(entrance.caller, donors, folder, liars, faults.__setitem__, tell):
                return
        name, why = folder.files[folder.lacking()[0]].name, next(iter(faults.values()), "none has it")
        raise NetworkError(f"no peer gave {name} ({why}): try again while a peer that trains is online")

    await run_as_client(visitor.key, over)


async def _some_donors(entrance: Entrance, salt: int) -> list[PeerId]:
    """Reads the DHT, and dials a few peers, the furthest among them."""
    await entrance.look()
    me, known = entrance.caller.peer_id, entrance.known
    present = [peer for peer, entry in known.items() if entry.phase != "leaving" and peer != me]
    furthest = sorted(present, key=lambda peer: known[peer].round)[-1:]
    await entrance.dial(donors := [*furthest, *sample_peers(present, MAX_DONORS, f"{me}/{salt}")])
    return donors
