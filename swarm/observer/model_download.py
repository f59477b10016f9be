"""Downloads one round's Shared Base from a set of peers, and verifies it against the run's commit records.

A *state* is the Shared Base (`base_N`, a vector of all N parameters) followed by the outer optimizer's vectors. If some
peer has the wanted round's state, only the base is downloaded. Otherwise a whole earlier state is, and the outer steps
since then are replayed from the rounds' *means*, their averaged updates. `visit.py` chooses the peers.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from swarm import events
from swarm.chain.position import ChainPosition
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.errors import NetworkError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.node.reporting.observer_service import MAX_SUMMARY_BYTES
from swarm.observer.visitor_chain import ASK_LIMIT_S, BOOTSTRAP, VisitorChain
from swarm.storage.head import Head, replay_round
from swarm.storage.memory_store import MemoryStore
from swarm.storage.store import Store
from swarm.storage.stored_chain import Archive
from swarm.sync.download import Download
from swarm.sync.download_file import Target
from swarm.sync.partial import DownloadStore
from swarm.sync.results import fetch_results
from swarm.vector.stored import StoredVector, pin_all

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
    leaves: tuple[bytes, ...] = ()
    """The Merkle leaves of the whole state."""


@dataclass(frozen=True)
class _ReplayStart:
    """A downloaded state, and the rounds that lead from it to the wanted one, oldest first."""

    position: ChainPosition
    vectors: tuple[StoredVector, ...]
    rounds: list[Decided]


class ModelDownload:
    """The download of one Shared Base.

    Call `query_peers` and then `fetch`. Both may be repeated with other peers, because verified records and pieces are
    kept.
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
        self._leaves: tuple[bytes, ...] = ()
        """The Merkle leaves of the state that was last downloaded or computed."""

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
        if round_number != 0:  # the charter alone verifies the initial weights
            await self.chain.update()

        if round_number is None:
            wanted = self.chain.end.round
            doubt = self._find_doubt()
        else:
            wanted = round_number
            doubt = ""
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
        return DownloadedBase(self.chain.position(wanted), base_N, warning, self._leaves)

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
        # The state's pieces are numbered vector by vector, and each vector has one piece for each chunk.
        wanted_pieces = vector_count * run.grid.chunks
        unwanted = range(wanted_pieces, self._state_vector_count * run.grid.chunks)
        bytes_per_parameter = sum(dtype.itemsize for dtype in run.outer_optimizer.dtypes[:vector_count])
        megabytes = 1e-6 * run.grid.elements * bytes_per_parameter

        def on_event(event: events.AnyEvent) -> None:
            if isinstance(event, events.StateProgress):
                share = (event.pieces - len(unwanted)) / wanted_pieces
                self._report(f"downloading round {round_number}: {share:.0%} of {megabytes:,.1f} MB")

        self._report(f"asking for the model of round {round_number}")
        partial = await self._partials.open(target)
        # Pretend to have the unwanted pieces already, so that they are not requested.
        partial.verified.update(unwanted)
        download = Download(run, self._caller, self._partials, target, set(self._partials.bad_sources), on_event)
        vectors = await download.run(list(self.chain.source_peers))
        partial.verified.difference_update(unwanted)
        self._leaves = download.leaves
        return None if vectors is None else vectors[:vector_count]

    @property
    def _state_vector_count(self) -> int:
        """The number of vectors in a whole state: the base, and those of the outer optimizer."""
        return 1 + self._run.outer_optimizer.vectors

    async def _replay_from_checkpoint(self, wanted: int) -> StoredVector | None:
        """Compute a round's base from an earlier checkpoint and the means since then. Return None if those are gone."""
        run = self._run
        if len(run.under(self.chain.end.rules).charter.regions) > 1:
            return None  # peers hand out means by the passport's region, and a visitor's passport may name any

        archive = Archive(run, self._scratch)
        start = await self._find_replay_start(wanted, archive)
        if start is None:
            return None

        head = Head.at(start.position, pin_all(start.vectors), self._leaves)
        await self._partials.clear()  # release the download's hold on the vectors, so that outer steps write in place
        for decided in start.rounds:
            results = () if decided.value.keeps_base else await archive.results(decided.value, decided.digest)
            if results is None:
                return None
            head = await replay_round(run, head, decided, results)
            if head is None:
                return None
        self._leaves = head.leaves
        with head:
            return head.base_N.pin()

    async def _find_replay_start(self, wanted: int, archive: Archive) -> _ReplayStart | None:
        """Walk backwards from a round, collecting each round's means, until some peer has the state before it."""
        holders = [peer for peer, status in self.chain.source_peers.items() if status.phase != BOOTSTRAP]
        oldest_start = max(0, wanted - 2 * self._run.kept_rounds)
        rounds: list[Decided] = []
        for number in range(wanted, oldest_start, -1):
            decided = self.chain.decided(number)
            # Fetch the means first, because downloading the state may take longer than peers keep them. A round that
            # left the base unchanged needs none.
            if not decided.value.keeps_base and not await self._fetch_means(decided, holders, archive):
                return None
            rounds.insert(0, decided)

            position = self.chain.position(decided.value.round - 1)
            vectors = await self._download_state(position.round, self._state_vector_count)
            if vectors is not None:
                return _ReplayStart(position, vectors, rounds)
        return None

    async def _fetch_means(self, decided: Decided, holders: list[PeerId], archive: Archive) -> bool:
        """Download a round's means into the scratch store, and return whether all of them were available."""
        value = decided.value
        chunks = range(len(value.chunk_digests))
        means = await fetch_results(self._run, self._caller, holders, value, decided.digest, chunks, hold=archive.hold)
        if len(means) < len(chunks):
            return False
        await self._scratch.save_results(value.round, decided.digest, [means[chunk] for chunk in chunks])
        return True
