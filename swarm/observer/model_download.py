"""Fetches the Shared Base of one round from donors, for a program that takes no part in the run.

Records are verified from the charter on, and each piece of the state against its record (`swarm.sync.download`).
Records that an earlier visit has kept spare their download. They count as far as a donor stands on them.
Unlike `CatchUp`, this aims at one round, chooses between forks, and leaves out the outer optimiser's state if it can.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NoReturn

from swarm import events
from swarm.chain.position import ChainPosition, kept_digest, kept_end
from swarm.chain.records import Decided
from swarm.chain.restarts import ballot_term, read_restarts
from swarm.chain.run import Run
from swarm.charter.restart import Restart
from swarm.errors import NetworkError, ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.node.reporting.observatory import MAX_SUMMARY_BYTES
from swarm.storage.archive import Archive
from swarm.storage.head import Head, replay_round
from swarm.storage.memory_store import MemoryStore
from swarm.storage.store import Store
from swarm.sync.download import Download
from swarm.sync.forks import find_fork
from swarm.sync.old_records import OldRecords
from swarm.sync.partial import Partials, Target
from swarm.sync.records import take_records
from swarm.sync.records_ahead import RecordsAhead
from swarm.sync.results import fetch_results
from swarm.vector.stored import StoredVector, pin_all

_ASK_LIMIT_S = 5.0
BOOTSTRAP = "bootstrap"
"""The phase in a bootstrap node's status."""


@dataclass(frozen=True)
class Taken:
    """A verified Shared Base."""

    mark: ChainPosition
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
        self._partials = Partials(run, None, say, self._scratch.chunks)
        self._store = store or MemoryStore()
        self.end = ChainPosition.genesis(run)
        """The end of the best chain that donors have proven."""
        self._kept = RecordsAhead(run, self._store, self.end)
        """The chain in the store. It leads to `end`, and may go on."""
        self._kept.last = kept_end(run, self._store.load_record)
        self.restart: Restart | None = None
        """The newest restart that a donor has shown."""
        self._claimed = 0
        self._witnessed = 0
        self._proven = 0
        """The highest round with a verified record, on any chain."""
        self._refusal = ""
        self.donors: dict[PeerId, wire.Status] = {}
        """The donors that answered the last look."""

    async def look(self, donors: Sequence[PeerId], announced_round: int) -> None:
        """Asks donors how far the run is. `announced_round` is the last committed round by the DHT."""
        self.donors, self._claimed = {}, announced_round
        await asyncio.gather(*map(self._ask, donors))

    async def take(self, round_number: int | None) -> Taken:
        """The base after a round; None: the newest on the best chain.

        Raises:
            NetworkError: these donors cannot give it.
            StateError: the disk refuses.
        """
        if not self.donors:
            raise NetworkError(f"no node of the run gives its model ({self._refusal}): try again later")
        if round_number != 0:
            await self.follow()
        doubt = self._doubt() if round_number is None else ""
        wanted = self.end.round if round_number is None else round_number
        if wanted > self.end.round:
            raise NetworkError(f"the nodes that answer are at round {self.end.round}: try round {wanted} later")
        vectors = await self._download(wanted, 1)
        base_N = await self._replayed(wanted) if vectors is None else vectors[0].pin()
        if base_N is not None:
            return Taken(self.mark(wanted), base_N, doubt)
        remedy = "take the newest round, or the state folder of a `tapestry peer --archive`"
        if wanted and all(status.phase == BOOTSTRAP for status in self.donors.values()):
            remedy = "only peers keep it, so try again while one is online"
        elif wanted == self.end.round:
            remedy = "try again" if wanted else "try again while the run's bootstrap node is online"
        raise NetworkError(f"no node that answers gave the model of round {wanted}: {remedy}")

    # --- the chain ----------------------------------------------------------------------------------------------------

    async def _ask(self, donor: PeerId) -> None:
        ask = self._caller.ask
        try:
            status = await ask(donor, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, _ASK_LIMIT_S)
        except (StreamLostError, ProtocolError) as error:
            self._refusal = str(error)
            return
        self.donors[donor] = status
        self._claimed = max(self._claimed, status.head)
        with suppress(StreamLostError, ProtocolError):
            told = await ask(donor, wire.GetRestarts(), wire.RestartsAre, wire.MAX_CONTROL_BYTES, _ASK_LIMIT_S)
            restart = read_restarts(told.documents, self._run)
            if self.restart is None or ballot_term(self._run, restart) > ballot_term(self._run, self.restart):
                self.restart = restart
        if status.phase == BOOTSTRAP:  # its status may say round 0, though it has records
            with suppress(StreamLostError, ProtocolError):
                seen = await ask(donor, wire.Observe(0), wire.Observed, MAX_SUMMARY_BYTES, _ASK_LIMIT_S)
                self._witnessed = seen.head

    async def follow(self) -> None:
        """Goes to the end of the best chain that a donor proves."""
        self._say("verifying the run's records")
        for donor, status in sorted(self.donors.items(), key=lambda each: (-each[1].term, -each[1].head)):
            if not self.has(status):
                await self._follow(donor, status)
                self._proven = max(self._proven, self.end.round)
        if self.restart is not None and ballot_term(self._run, self.restart) > self.end.electorate.term:
            self.end = self.mark(min(self.end.round, self.restart.round))  # the founders have taken later rounds back

    async def _follow(self, donor: PeerId, status: wire.Status) -> None:
        """Moves `end` to a donor's chain, if that leads further or is the better one."""
        kept = self._kept
        if self._is_kept(status, kept.last.round):
            self.end = self.mark(status.head)
        elif status.term < kept.last.electorate.term:  # its chain has lost
            self.end, self._proven = kept.last, max(self._proven, status.head)
        elif await self._extend(donor) or await self._go_over(donor, status):
            self.end = kept.last

    async def _extend(self, donor: PeerId) -> bool:
        """Adds the records that follow the kept ones. Returns whether there were any."""
        kept, before = self._kept, self._kept.last

        def tell(size_bytes: int = 0) -> None:
            self._say(f"verifying the run's records: round {kept.last.round} of {max(self._claimed, kept.last.round)}")

        async def take(decided: Decided) -> None:
            await kept.add(decided)
            tell()

        term = self.donors[donor].term
        alike = {peer: status for peer, status in self.donors.items() if status.term == term}
        await OldRecords(self._run, self._caller, kept, tell, self._say).take(alike)
        await take_records(self._run, self._caller, donor, kept.last, take)
        return kept.last is not before

    async def _go_over(self, donor: PeerId, status: wire.Status) -> bool:
        """Exchanges kept records for those of a donor's chain, if that is the better one. Returns whether it is."""
        run, kept = self._run, self._kept
        fork = await find_fork(
            run, self._store, self._caller, donor, our_round=kept.last.round, their_round=status.head, first_look=1
        )
        if fork is None or not fork.theirs:
            return False
        self._proven = max(self._proven, fork.theirs[-1].value.round)
        if not replace(fork, ours=fork.ours[: max(0, self.end.round - fork.at.round)]).is_theirs_better:
            return False
        kept.cut(fork.at)
        for decided in fork.theirs:
            await kept.add(decided)
        await self._extend(donor)
        return True

    def _doubt(self) -> str:
        """Why the chain's end may not be the run's. Raises NetworkError rather than pass off state 0 as trained."""
        claimed = max(self._claimed, self._witnessed)
        is_behind = claimed > self._proven
        is_alone = all(status.phase == BOOTSTRAP for status in self.donors.values())
        if not self.end.round and (is_behind or (is_alone and self.restart is not None)):
            raise NetworkError(
                "the run has begun, but no peer with its rounds answers: try again while one is online, "
                "or give --round 0 for the model before training"
            )
        if is_behind:
            return f"a node speaks of round {claimed}, but those that answer prove only round {self.end.round}"
        return "no peer is online, and the bootstrap node knows of no round: this is round 0" if is_alone else ""

    def has(self, status: wire.Status) -> bool:
        """Whether a peer with this status stands on the verified chain."""
        return self._is_kept(status, self.end.round)

    def _is_kept(self, status: wire.Status, last: int) -> bool:
        return 0 <= status.head <= last and kept_digest(self._store.load_record, status.head) == status.head_digest

    def load_record(self, round_number: int) -> bytes | None:
        """The verified record of a round; None after `end`."""
        return self._store.load_record(round_number) if 1 <= round_number <= self.end.round else None

    def record(self, round_number: int) -> bytes | None:
        """A record of the verified chain; None if it has none of that round."""
        return self._store.load_record(round_number) if 1 <= round_number <= self.end.round else None

    def mark(self, round_number: int) -> ChainPosition:
        """The point after a round of the chain. Raises StateError if its record is damaged."""
        return self._kept.mark(round_number) or self._damaged(round_number)

    def decided(self, round_number: int) -> Decided:
        """A round of the chain, from 1 on. Raises StateError if its record is damaged."""
        return self._kept.after(self.mark(round_number - 1)) or self._damaged(round_number)

    def _damaged(self, round_number: int) -> NoReturn:
        self._kept.cut(self.mark(round_number - 1))
        raise StateError(f"the kept record of round {round_number} was damaged, and is set aside: try again")

    # --- the state ----------------------------------------------------------------------------------------------------

    async def _download(self, round_number: int, count: int) -> tuple[StoredVector, ...] | None:
        """The first `count` vectors of a state; None if the donors do not give them."""
        run, target = self._run, Target(round_number, self.mark(round_number).state_digest)
        wanted = count * run.grid.chunks
        unwanted = range(wanted, (1 + run.rule.vectors) * run.grid.chunks)

        def see(event: events.AnyEvent) -> None:
            if isinstance(event, events.StateProgress):
                share, megabytes = (event.pieces - len(unwanted)) / wanted, 4e-6 * count * run.grid.elements
                self._say(f"downloading round {round_number}: {share:.0%} of {megabytes:,.1f} MB")

        self._say(f"asking for the model of round {round_number}")
        partial = await self._partials.open(target)
        partial.held.update(unwanted)  # pieces that count as held are not asked for
        download = Download(run, self._caller, self._partials, target, set(self._partials.liars), see)
        vectors = await download.run(list(self.donors))
        partial.held.difference_update(unwanted)
        return None if vectors is None else vectors[:count]

    async def _replayed(self, wanted: int) -> StoredVector | None:
        """The base of a round from an earlier checkpoint and the means since; None if they are gone."""
        run = self._run
        if len(run.under(self.end.rules).charter.regions) > 1:
            return None  # donors give means by the passport's region, and a visitor's passport names any
        later: list[Decided] = []
        for number in range(wanted, max(0, wanted - 2 * run.kept_rounds), -1):
            decided = self.decided(number)
            # Before the state: its download may take longer than donors keep results.
            if not decided.value.keeps_base and not await self._fetch_results(decided):
                return None
            later.insert(0, decided)
            mark = self.mark(decided.value.round - 1)
            vectors = await self._download(mark.round, 1 + run.rule.vectors)
            if vectors is not None:
                break
        else:
            return None
        head, archive = Head.at(mark, pin_all(vectors)), Archive(run, self._scratch)
        await self._partials.clear()  # so the outer steps write in place
        for decided in later:
            results = () if decided.value.keeps_base else archive.results(decided.value, decided.digest)
            if results is None or (head := await replay_round(run, head, decided, results)) is None:
                return None
        with head:
            return head.base_N.pin()

    async def _fetch_results(self, decided: Decided) -> bool:
        """Saves the results of a round in the scratch store. Returns whether donors gave all."""
        chunks = range(len(decided.value.chunk_digests))
        holders = [donor for donor, status in self.donors.items() if status.phase != BOOTSTRAP]
        hold = Archive(self._run, self._scratch).hold
        found = await fetch_results(self._run, self._caller, holders, decided.value, decided.digest, chunks, hold=hold)
        if len(found) < len(chunks):
            return False
        await self._scratch.save_results(decided.value.round, decided.digest, [found[chunk] for chunk in chunks])
        return True
