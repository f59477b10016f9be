"""The voter's half of single-decree Paxos, one decree per round (Lamport, "Paxos Made Simple", 2001).

`promise` and `accept` are pure: they return the next state or None for "no". `Acceptor` writes each new state to disk
before any other peer hears of it, so kill -9 loses no promise. Rules:

  promise(ballot)        only if ballot >= the highest promised; after it no lower ballot gets a vote
  accept(ballot, value)  only if ballot >= the highest promised
  term                   after a promise in a term no lower term gets one, in any round

Ballots are ordered by term first. So after a founders' restart the first ballot is higher than all before it. A
voter that takes the restart gives up its votes after the restart's round (`begin_term`).

Two rounds are kept. A witness that is asked about round 8 still votes in round 7, for a peer that never got the record
of round 7. Older rounds are always refused, so their promises are not needed.
"""

import asyncio
from collections.abc import Callable, Mapping, Set

import msgspec
from msgspec.structs import replace

from swarm.chain.voter_set import VoterSet
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net.wire import Accepted, Ballot, decode
from swarm.storage.store import Store
from swarm.versioning import serialization


class AcceptorState(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The state that must survive a crash: the newest round, its highest promise and its highest vote."""

    round: int
    promised: Ballot | None = None
    accepted: Accepted | None = None
    before: "AcceptorState | None" = None
    """The state of the round before, if this peer took part in it."""

    @property
    def term(self) -> int:
        """The highest term with a promise. A promise in a higher term starts the state anew."""
        return 0 if self.promised is None else self.promised.term

    def of(self, round_number: int) -> "AcceptorState | None":
        """The state of one round, if it is still kept."""
        if self.round == round_number:
            return self
        return None if self.before is None else self.before.of(round_number)


def promise(state: AcceptorState, round_number: int, ballot: Ballot) -> AcceptorState | None:
    """The state after promising `ballot` in a round, or None if that would break an earlier promise."""
    if ballot.term < state.term:
        return None
    if ballot.term > state.term:
        here = state.of(round_number)
        return AcceptorState(round_number, ballot, None if here is None else here.accepted)
    if round_number < state.round - 1:
        return None
    if round_number < state.round:
        before = promise(state.before or AcceptorState(round_number), round_number, ballot)
        return None if before is None else replace(state, before=before)
    if round_number > state.round:
        is_next = round_number == state.round + 1
        return AcceptorState(round_number, ballot, None, replace(state, before=None) if is_next else None)
    if state.promised is not None and ballot < state.promised:
        return None
    return replace(state, promised=ballot)


def accept(state: AcceptorState, round_number: int, ballot: Ballot, value: bytes) -> AcceptorState | None:
    """The state after voting for `value`, or None if that would break a promise."""
    promised = promise(state, round_number, ballot)
    if promised is None:
        return None
    here = state.of(round_number)
    voted = None if here is None else here.accepted
    if voted is not None and voted.ballot == ballot and voted.value != value:
        return None  # one ballot carries one value; anything else is its leader's equivocation
    if round_number == promised.round:
        return replace(promised, accepted=Accepted(ballot, value))
    assert promised.before is not None
    before = replace(promised.before, accepted=Accepted(ballot, value))
    return replace(promised, before=before)


def highest(accepted: list[Accepted]) -> Accepted | None:
    """The vote in the highest ballot: a leader with a quorum of promises must propose its value again."""
    return max(accepted, key=lambda vote: vote.ballot, default=None)


def may_be_decided(
    value: bytes, accepted: Mapping[PeerId, Accepted], promised: Set[PeerId], voter_set: VoterSet
) -> bool:
    """Whether a quorum can have voted for a value, given the highest votes of the peers that promised a later ballot.

    Each ballot proposes a decided value again, so after a decision every later vote is for that value too. A peer that
    has promised and reports no vote for the value was therefore not in the quorum. All other voters together must be
    able to form one.
    """
    against = {peer for peer in promised if peer not in accepted or accepted[peer].value != value}
    return voter_set.has_quorum(voter_set.voters - against)


class Acceptor:
    """The durable acceptor of one peer."""

    def __init__(self, store: Store) -> None:
        """Reads the promises made before a crash. Raises StateError if they are unreadable: then it may not vote."""
        self._store = store
        self._lock = asyncio.Lock()
        data = store.load_acceptor()
        try:
            self.state = AcceptorState(0) if data is None else decode(data, AcceptorState)
        except ProtocolError as error:
            raise StateError(f"the record of votes in the state folder is corrupted ({error})") from None

    def accepted_in(self, round_number: int) -> Accepted | None:
        """This peer's highest vote in a round."""
        here = self.state.of(round_number)
        return None if here is None else here.accepted

    def promised_in(self, round_number: int) -> Ballot | None:
        here = self.state.of(round_number)
        return None if here is None else here.promised

    async def promise(self, round_number: int, ballot: Ballot) -> bool:
        """Promises durably; False if an earlier promise forbids it."""
        return await asyncio.shield(self._change(lambda state: promise(state, round_number, ballot)))

    async def accept(self, round_number: int, ballot: Ballot, value: bytes) -> bool:
        """Votes durably; False if an earlier promise forbids it."""
        return await asyncio.shield(self._change(lambda state: accept(state, round_number, ballot, value)))

    async def begin_term(self, round_number: int, term: int) -> None:
        """Durably forgets all votes after the round that founders restart from; this peer votes in no earlier term."""
        fresh = AcceptorState(round_number, Ballot(0, PeerId(""), term))
        await asyncio.shield(self._change(lambda state: state if state.term >= term else fresh))

    async def start_over(self) -> None:
        """Durably forgets every promise: this peer has left the chain they were made on (quorum kind `available`)."""
        await asyncio.shield(self._change(lambda state: AcceptorState(0)))

    async def _change(self, step: Callable[[AcceptorState], AcceptorState | None]) -> bool:
        """Saves the next state, then takes it over. Callers shield this, so that both happen or neither."""
        async with self._lock:
            state = step(self.state)
            if state is None:
                return False
            if state != self.state:
                await self._store.save_acceptor(serialization.to_msgpack(state))
                self.state = state
            return True
