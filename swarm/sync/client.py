"""Keeps a stored chain of commit records up to date, verifying every record that it adds.

Peers, the bootstrap node, observers and the readers of state folders all use this client. `append_from` and `follow`
read from one source of records. `sync` uses many peers at once, in three steps:

1. Old records come in batches from all of them, and only their links and votes are checked (`old_records.py`).
2. The newest records come from one peer at a time, and are verified in full (`records.py`).
3. If a peer is on a different chain, and that chain is better, it replaces the stored one (`forks.py`).

A peer's status is only a hint about whom to ask. No record is kept until it verifies against the one before it.

A peer's *head* is its last committed round. The founders can *restart* a run from an earlier record, which begins a
higher *term*, and a chain of a higher term always wins. Where a method takes a `floor`, the records up to that round
must not be replaced, because the caller's own state depends on them.
"""

from collections.abc import Callable, Mapping
from contextlib import aclosing
from dataclasses import replace
from typing import NoReturn

from swarm.chain.position import ChainPosition, stored_digest
from swarm.chain.records import Decided
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.storage.stored_chain import StoredChain
from swarm.sync.forks import Fork, find_fork
from swarm.sync.old_records import OldRecords
from swarm.sync.records import RecordSource, peer_record_source, verify_records


class ChainClient:
    """Brings one stored chain up to date. Its methods raise StateError if the disk fails."""

    def __init__(
        self,
        chain: StoredChain,
        progress: Callable[[str], None] = lambda text: None,
        notify: Callable[[str], None] = lambda text: None,
    ) -> None:
        """Create a client. `progress` receives a line whenever the chain grows, and `notify` gets peers' faults."""
        self.stored = chain
        self.received_bytes = 0
        """The size of all records that were added."""
        self.proven_round = 0
        """The highest round that the run is known to have reached, on any chain."""
        self.is_rolled_back = False
        """Whether the last `sync` stopped because a peer proved a rollback to a round before `floor`."""
        self._progress = progress
        self._log = notify
        self._claimed_round = 0
        """The furthest head that a peer has claimed, for messages about the progress."""
        self._confirmed_end: ChainPosition | None = None
        """Normally None, so that all stored records count. An observer begins with a cache of records that no peer has
        confirmed yet, and this is then the last one that counts."""

    @property
    def end(self) -> ChainPosition:
        """The end of the best chain that has been verified."""
        return self.stored.position if self._confirmed_end is None else self._confirmed_end

    def has(self, status: wire.Status) -> bool:
        """Return whether the head in a peer's status is part of the verified chain."""
        return status.head <= self.end.round and self._is_stored(status)

    async def sync(self, caller: Caller, statuses: Mapping[PeerId, wire.Status], floor: int = 0) -> None:
        """Advance to the end of the best chain that these peers can prove, never replacing records up to `floor`.

        A founders' restart raises the term and overrides all earlier terms, so the highest term is tried first.
        """
        furthest_first = sorted(statuses.items(), key=lambda item: -item[1].head)
        self._claimed_round = max((status.head for status in statuses.values()), default=0)
        self.is_rolled_back = False
        for term in sorted({status.term for status in statuses.values()}, reverse=True):
            peers = {peer: status for peer, status in furthest_first if status.term == term}
            await self._sync_term(caller, term, peers, floor)
        self.proven_round = max(self.proven_round, self.end.round)

    async def _sync_term(self, caller: Caller, term: int, peers: Mapping[PeerId, wire.Status], floor: int) -> None:
        """Extend the chain from the peers of one term, and then consider those that are on a different chain."""
        # After a rollback, honest peers' records do not continue the stored ones. So faults wait for the verdict.
        faults: list[str] = []
        has_switched = False
        await self._extend(caller, peers, faults.append)
        for peer, status in peers.items():
            if self.has(status) or self.is_rolled_back:
                continue
            if term < self.stored.position.voter_set.term:
                # This peer's chain has lost. The fork may be months old, so it is not worth finding.
                self._confirmed_end = None
                self.proven_round = max(self.proven_round, status.head)
                continue

            may_fork_above_floor = min(status.head, self.stored.position.round) > floor
            if may_fork_above_floor and await self.switch(peer_record_source(caller, peer), status.head, floor):
                has_switched = True
                await self._extend(caller, peers, self._log)

        if not (has_switched or self.is_rolled_back):
            for text in faults:
                self._log(text)

    async def append_from(self, source: RecordSource) -> str:
        """Append the records that a source has after the stored ones. Return the fault that ended them, or ""."""
        try:
            async with aclosing(verify_records(self.stored.run, source, self.stored.position)) as records:
                async for decided in records:
                    await self.stored.add(decided)
                    self._note_growth(len(decided.record))
        except (StreamLostError, ProtocolError) as error:
            return str(error)
        return ""

    async def fetch(self, caller: Caller, peer: PeerId) -> None:
        """Append one peer's new records, and report it if they are faulty."""
        fault = await self.append_from(peer_record_source(caller, peer))
        if fault:
            self._log(self._describe_fault(peer, fault))

    async def follow(self, source: RecordSource) -> str:
        """Like `append_from`, but if the source turns out to be on a different chain, keep the better of the two.

        A fault is returned only if the source's records do not continue from any stored one.
        """
        fault = await self.append_from(source)
        if not fault:
            return ""

        our_end = self.stored.position
        fork = await self._find_fork(source, our_end.round)
        if fork is None:
            return fault
        await self._switch_if_better(fork, our_end, floor=0)
        return ""

    async def switch(self, source: RecordSource, their_round: int, floor: int = 0) -> bool:
        """Switch to a source's chain if it is better and shares our records up to `floor`. Return whether it did."""
        our_end = self.stored.position
        fork = await self._find_fork(source, their_round)
        if fork is None:
            return False
        return await self._switch_if_better(fork, our_end, floor)

    async def _find_fork(self, source: RecordSource, their_round: int) -> Fork | None:
        our_round = self.stored.position.round
        return await find_fork(self.stored, source, our_round=our_round, their_round=their_round, first_rounds_back=1)

    async def _switch_if_better(self, fork: Fork, our_end: ChainPosition, floor: int) -> bool:
        """Switch to the other side of a fork if it is better and begins at or after `floor`. Return whether it did."""
        if not fork.theirs:
            return False
        if fork.at.round < floor:
            self.is_rolled_back = fork.their_term > our_end.voter_set.term
            return False
        self.proven_round = max(self.proven_round, self.end.round, fork.theirs[-1].value.round)

        # Stored records after `end` do not count in our chain's favour.
        counted_rounds = max(0, self.end.round - fork.at.round)
        counted_fork = replace(fork, ours=fork.ours[:counted_rounds])
        if not counted_fork.is_theirs_better:
            return False
        if not await self.stored.exchange(fork.at, our_end, fork.theirs):
            return False
        self._confirmed_end = None
        return True

    def record(self, round_number: int) -> bytes | None:
        """Return the verified record of a round, or None if the round comes after `end`."""
        return self.stored.record(round_number) if round_number <= self.end.round else None

    def position(self, round_number: int) -> ChainPosition:
        """Return the chain's position after a round. Raises StateError if its record is damaged."""
        position = self.stored.at(round_number)
        if position is None:
            self._raise_damaged(round_number)
        return position

    def decided(self, round_number: int) -> Decided:
        """Verify the stored record of a round from 1 on, and return it. Raises StateError if it is damaged."""
        decided = self.stored.after(self.position(round_number - 1))
        if decided is None:
            self._raise_damaged(round_number)
        return decided

    async def _extend(self, caller: Caller, peers: Mapping[PeerId, wire.Status], log: Callable[[str], None]) -> None:
        """Advance `end` through the stored records and beyond them, as far as these peers share the chain."""

        def blame(peer: PeerId, fault: str) -> None:
            log(self._describe_fault(peer, fault))

        our_term = self.stored.position.voter_set.term
        current_peers = {peer: status for peer, status in peers.items() if status.term >= our_term}
        await OldRecords(self.stored, caller, self._note_growth, blame).fetch_from(current_peers)
        for peer, status in peers.items():
            if status.head > self.stored.position.round and peer in current_peers:
                fault = await self.append_from(peer_record_source(caller, peer))
                if fault:
                    blame(peer, fault)
            elif status.head > self.end.round and self._is_stored(status):
                self._confirmed_end = self.position(status.head)

    def _is_stored(self, status: wire.Status) -> bool:
        """Return whether a peer's head is among the stored records, even if that one does not count yet."""
        is_within = 0 <= status.head <= self.stored.position.round
        return is_within and stored_digest(self.stored.store.load_record, status.head) == status.head_digest

    def _note_growth(self, size_bytes: int) -> None:
        self._confirmed_end = None
        self.received_bytes += size_bytes
        if self.end.round < self._claimed_round:
            self._progress(f"verifying the run's records: round {self.end.round} of {self._claimed_round}")

    def _describe_fault(self, peer: PeerId, fault: str) -> str:
        return f"{peer} gave records up to round {self.stored.position.round}: {fault}"

    def _raise_damaged(self, round_number: int) -> NoReturn:
        """Cut the chain before a damaged record, so that the next attempt fetches it again, and raise StateError."""
        self.stored.cut(self.position(round_number - 1))
        raise StateError(f"the kept record of round {round_number} was damaged, and is set aside: try again")
