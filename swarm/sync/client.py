"""Follows and verifies the chain of records, for peers, the bootstrap node, visitors, `watch` and folders' readers.

`take` and `follow` read one source of records. `sync` takes many donors term by term, the highest first, and leaves out
those of a lower term than the kept chain's:

 1. old records come in batches from all donors at once, and are checked by their certificates    records.py
 2. the newest records come from one donor at a time, and are verified in full                    records.py
 3. the chain of a donor that stands elsewhere replaces the kept one, if it is the better one     forks.py

A donor's status only says whom to ask. A record is kept once it is verified from the record before it.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from typing import NoReturn

from swarm.chain.position import ChainPosition, stored_digest
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.storage.stored_chain import StoredChain
from swarm.sync.forks import Fork, find_fork
from swarm.sync.records import OldRecords, RecordSource, donor_source, verify_records
from swarm.vector.digest import root_by_turns

_SURVEY_LIMIT_S = 2.0
"""Donors that take longer to answer are asked for everything else last."""


@dataclass
class Survey:
    """The heads that some donors claim. No answer is trusted."""

    donors: list[PeerId] = field(default_factory=list[PeerId])
    """The furthest round first, then the quickest answer; silent donors last."""
    statuses: dict[PeerId, wire.Status] = field(default_factory=dict[PeerId, wire.Status])
    refusals: dict[PeerId, str] = field(default_factory=dict[PeerId, str])

    @property
    def furthest(self) -> int:
        """The furthest round that a donor names; -1 if all are silent."""
        return max((status.head for status in self.statuses.values()), default=-1)

    @property
    def reasons(self) -> str:
        """The refusals, in brackets for a message."""
        return f" ({'; '.join(sorted(self.refusals.values()))})" if self.refusals else ""


async def survey(caller: Caller, donors: Sequence[PeerId]) -> Survey:
    """Asks donors for their heads, and orders the donors by the answers."""
    found = Survey()

    async def ask(donor: PeerId) -> None:
        try:
            async with asyncio.timeout(_SURVEY_LIMIT_S):
                status = await caller.ask(donor, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, _SURVEY_LIMIT_S)
            found.statuses[donor] = status
        except ProtocolError as error:
            found.refusals[donor] = str(error)
        except (StreamLostError, TimeoutError):
            return

    others = [donor for donor in dict.fromkeys(donors) if donor != caller.peer_id]
    await asyncio.gather(*map(ask, others))
    found.donors = sorted(found.statuses, key=lambda donor: -found.statuses[donor].head)
    found.donors += [donor for donor in others if donor not in found.statuses]
    return found


async def offers_initial_state(run: Run, caller: Caller, peers: Iterable[PeerId], limit_s: float) -> bool:
    """Whether one of these peers offers the state that the charter names."""
    for peer in peers:
        shown = await caller.try_ask(peer, wire.GetState(0, ()), wire.StateIs, wire.MAX_CONTROL_BYTES, limit_s)
        if shown and shown.leaves and (await root_by_turns(shown.leaves)).hex() == run.charter.model.state_digest:
            return True
    return False


class ChainClient:
    """Brings one stored chain up to date. Methods raise StateError if the disk refuses."""

    def __init__(
        self,
        chain: StoredChain,
        progress: Callable[[str], None] = lambda text: None,
        say: Callable[[str], None] = lambda text: None,
    ) -> None:
        """`progress` gets a line whenever the chain has grown, and `say` the faults of donors."""
        self.stored = chain
        self.received_bytes = 0
        self.proven_round = 0
        """The highest round with a verified record, on any chain."""
        self.is_rolled_back = False
        """Whether the last `sync` stopped because a donor proved a rollback to a round before `floor`."""
        self._progress = progress
        self._log = say
        self._claimed_round = 0
        self._end: ChainPosition | None = None
        """Set while the later records in the store do not count, such as cached ones that no donor stands on."""

    @property
    def end(self) -> ChainPosition:
        """The end of the best chain that is proven."""
        return self._end or self.stored.mark

    def has(self, status: wire.Status) -> bool:
        """Whether a peer with this status stands on the verified chain."""
        return status.head <= self.end.round and self._is_stored(status)

    async def sync(self, caller: Caller, statuses: Mapping[PeerId, wire.Status], floor: int = 0) -> None:
        """Goes to the end of the best chain that these donors prove. The records up to round `floor` always stay."""
        furthest_first = sorted(statuses.items(), key=lambda each: -each[1].head)
        self._claimed_round = max((status.head for status in statuses.values()), default=0)
        self.is_rolled_back = False
        for term in sorted({status.term for status in statuses.values()}, reverse=True):
            alike = {donor: status for donor, status in furthest_first if status.term == term}
            await self._extend(caller, alike)
            for donor, status in alike.items():
                if self.has(status) or self.is_rolled_back:
                    continue
                source = donor_source(caller, donor)
                if term < self.stored.mark.voter_set.term:  # its chain has lost, and may have parted months ago
                    self._end, self.proven_round = None, max(self.proven_round, status.head)
                elif min(status.head, self.stored.mark.round) > floor and await self.switch(source, status.head, floor):
                    await self._extend(caller, alike)
        self.proven_round = max(self.proven_round, self.end.round)

    async def take(self, source: RecordSource) -> str:
        """Adds the records that a source has after the stored ones. Returns the fault that ended them, if any."""
        try:
            async with aclosing(verify_records(self.stored.run, source, self.stored.mark)) as records:
                async for decided in records:
                    await self.stored.add(decided)
                    self._note_growth(len(decided.record))
        except (StreamLostError, ProtocolError) as error:
            return str(error)
        return ""

    async def fetch(self, caller: Caller, donor: PeerId) -> None:
        """Takes one donor's records, and reports its fault."""
        if fault := await self.take(donor_source(caller, donor)):
            self._blame(donor, fault)

    async def follow(self, source: RecordSource) -> str:
        """As `take`, but a source whose next record does not follow may have another chain, and the better one wins.

        Returns a fault only if the source's records follow no stored one.
        """
        fault, ours = await self.take(source), self.stored.mark
        if fault and (fork := await self._fork(source, ours.round)) is not None:
            await self._switch_if_better(fork, ours, 0)
            return ""
        return fault

    async def switch(self, source: RecordSource, their_round: int, floor: int = 0) -> bool:
        """Takes a source's chain if it is the better one and has our round `floor`. Returns whether it did."""
        ours, fork = self.stored.mark, await self._fork(source, their_round)
        return fork is not None and await self._switch_if_better(fork, ours, floor)

    async def _fork(self, source: RecordSource, their_round: int) -> Fork | None:
        our_round = self.stored.mark.round
        return await find_fork(self.stored, source, our_round=our_round, their_round=their_round, first_look=1)

    async def _switch_if_better(self, fork: Fork, ours: ChainPosition, floor: int) -> bool:
        if not fork.theirs:
            return False
        if fork.at.round < floor:
            self.is_rolled_back = fork.their_term > ours.voter_set.term
            return False
        self.proven_round = max(self.proven_round, self.end.round, fork.theirs[-1].value.round)
        counted = replace(fork, ours=fork.ours[: max(0, self.end.round - fork.at.round)])
        if not counted.is_theirs_better or not await self.stored.exchange(fork.at, ours, fork.theirs):
            return False
        self._end = None
        return True

    def record(self, round_number: int) -> bytes | None:
        """The verified record of a round; None after `end`."""
        return self.stored.record(round_number) if round_number <= self.end.round else None

    def position(self, round_number: int) -> ChainPosition:
        """The point after a round. Raises StateError if its record is damaged."""
        return self.stored.at(round_number) or self._raise_damaged(round_number)

    def decided(self, round_number: int) -> Decided:
        """A round from 1 on, verified again. Raises StateError if its record is damaged."""
        return self.stored.after(self.position(round_number - 1)) or self._raise_damaged(round_number)

    async def _extend(self, caller: Caller, donors: Mapping[PeerId, wire.Status]) -> None:
        """Moves `end` along the stored chain and beyond it, as far as some donors of one term stand on it."""
        term = self.stored.mark.voter_set.term
        ahead = {donor: status for donor, status in donors.items() if status.term >= term}
        await OldRecords(self.stored, caller, self._note_growth, self._blame).take(ahead)
        for donor, status in donors.items():
            if status.head > self.stored.mark.round and donor in ahead:
                await self.fetch(caller, donor)
            elif status.head > self.end.round and self._is_stored(status):
                self._end = self.position(status.head)

    def _is_stored(self, status: wire.Status) -> bool:
        is_within = 0 <= status.head <= self.stored.mark.round
        return is_within and stored_digest(self.stored.store.load_record, status.head) == status.head_digest

    def _note_growth(self, size_bytes: int) -> None:
        self._end = None
        self.received_bytes += size_bytes
        if self.end.round < self._claimed_round:
            self._progress(f"verifying the run's records: round {self.end.round} of {self._claimed_round}")

    def _blame(self, donor: PeerId, fault: str) -> None:
        self._log(f"{donor} gave records up to round {self.stored.mark.round}: {fault}")

    def _raise_damaged(self, round_number: int) -> NoReturn:
        self.stored.cut(self.position(round_number - 1))
        raise StateError(f"the kept record of round {round_number} was damaged, and is set aside: try again")
