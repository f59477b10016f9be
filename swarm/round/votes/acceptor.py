"""Implements the voter's half of single-decree Paxos, with one decree per round (Lamport, "Paxos Made Simple", 2001).

`promise`, `endorse` and `accept` are pure functions, which return the next state, or None to refuse. `Acceptor` writes
each new state to disk before any other peer hears of it, so even `kill -9` loses no promise. The rules are:

  promise(ballot)        only if ballot >= the highest promised; afterwards no lower ballot gets a vote
  accept(ballot, value)  only if ballot >= the highest promised
  term                   after a promise in one term, no lower term gets a promise in any round

A run that tolerates faulty members does not trust its leaders to propose a decided value again. Its voters accept a
value only once a quorum has endorsed it (`swarm.chain.endorsements`), and their highest vote is a *lock*:

  endorse(ballot, value)  only if ballot >= the highest promised, no other value was endorsed in this ballot, and
                          either the lock is for this value, or a quorum has endorsed this value after the lock's ballot

A decision locks a quorum, and every other quorum has an honest voter in common with it. So no other value is ever
endorsed by a quorum again.

A term begins whenever the founders restart the run. Ballots are ordered by term first, so the first ballot after a
restart is higher than all earlier ones. A voter that takes a restart abandons its votes after the restart's round
(`begin_term`).

The acceptor keeps two rounds, so a witness that has been asked about round 8 can still vote in round 7 for a peer that
never received the record of round 7. Older rounds are always refused, so their promises are not needed.
"""

import asyncio
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from swarm.chain.records import value_digest
from swarm.chain.voter_set import VoterSet
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net.wire import Accepted, Ballot, Sealed, decode
from swarm.storage.store import Store
from swarm.versioning import serialization


class LastEndorsement(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The value that this peer has endorsed in the highest ballot."""

    ballot: Ballot
    value_digest: bytes


class AcceptorState(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The state that must survive a crash: the newest round, its highest promise and its highest vote."""

    round: int
    promised: Ballot | None = None
    accepted: Accepted | None = None
    before: AcceptorState | None = None
    """The state of the previous round, if this peer took part in it."""
    endorsed: LastEndorsement | None = None

    @property
    def term(self) -> int:
        """The highest term in which this peer has made a promise."""
        return 0 if self.promised is None else self.promised.term

    def of(self, round_number: int) -> AcceptorState | None:
        """Return the state of one round, or None if it is not kept."""
        if self.round == round_number:
            return self
        return None if self.before is None else self.before.of(round_number)

    def accepted_in(self, round_number: int) -> Accepted | None:
        """Return the highest vote in a round, or None if there is none or the round is not kept."""
        state = self.of(round_number)
        return None if state is None else state.accepted


def promise(state: AcceptorState, round_number: int, ballot: Ballot) -> AcceptorState | None:
    """Return the state after promising `ballot` in a round, or None if that would break an earlier promise."""
    if ballot.term < state.term:
        return None
    if ballot.term > state.term:
        # A higher term outranks the promises of every round. Only this round's vote is kept, to be reported.
        return AcceptorState(round_number, ballot, state.accepted_in(round_number))

    if round_number < state.round - 1:
        return None  # that round's promises are forgotten, so only a refusal is safe
    if round_number < state.round:
        before = promise(state.before or AcceptorState(round_number), round_number, ballot)
        return None if before is None else replace(state, before=before)
    if round_number > state.round:
        is_next = round_number == state.round + 1
        before = replace(state, before=None) if is_next else None
        return AcceptorState(round_number, ballot, None, before)

    # Promises only rise. A leader that holds this promise relies on no lower ballot getting a vote here any more.
    if state.promised is not None and ballot < state.promised:
        return None
    return replace(state, promised=ballot)


def endorse(
    state: AcceptorState, round_number: int, ballot: Ballot, value: bytes, justified_in: Ballot | None
) -> AcceptorState | None:
    """Return the state after endorsing `value`, or None if that would break a promise or this peer's lock.

    `justified_in` is the earlier ballot in which a quorum has endorsed this value, if the leader has proved one.
    """
    promised = promise(state, round_number, ballot)
    if promised is None:
        return None
    of_round = promised.of(round_number)
    assert of_round is not None

    # One value per ballot, so that no two values can both be endorsed by a quorum in it.
    endorsement = LastEndorsement(ballot, value_digest(value))
    if of_round.endorsed is not None and of_round.endorsed.ballot == ballot and of_round.endorsed != endorsement:
        return None

    # The locked value may be decided. Only a later quorum for another value proves that it is not. A vote of an earlier
    # term is no lock, because the founders have overruled it.
    lock = of_round.accepted
    if lock is not None and lock.ballot.term == ballot.term and lock.value != value:
        is_unlocked = justified_in is not None and justified_in > lock.ballot
        if not is_unlocked:
            return None
    return _with_round(promised, replace(of_round, endorsed=endorsement))


def accept(
    state: AcceptorState, round_number: int, ballot: Ballot, value: bytes, endorsements: tuple[Sealed, ...] = ()
) -> AcceptorState | None:
    """Return the state after voting for `value`, or None if that would break a promise.

    If the run tolerates faults, the caller must have verified that `endorsements` are a quorum's for this ballot.
    """
    # A vote implies a promise of its ballot, so it is refused whenever that promise would be.
    promised = promise(state, round_number, ballot)
    if promised is None:
        return None

    # One ballot carries one value. A second one means that its leader is equivocating.
    earlier_vote = state.accepted_in(round_number)
    if earlier_vote is not None and earlier_vote.ballot == ballot and earlier_vote.value != value:
        return None

    of_round = promised.of(round_number)
    assert of_round is not None
    return _with_round(promised, replace(of_round, accepted=Accepted(ballot, value, endorsements)))


def _with_round(state: AcceptorState, of_round: AcceptorState) -> AcceptorState:
    """Return `state` with a new state for one of its two rounds."""
    if of_round.round == state.round:
        return of_round
    return replace(state, before=of_round)


class Acceptor:
    """The durable acceptor of one peer."""

    def __init__(self, store: Store) -> None:
        """Read the promises that this peer made before it last stopped.

        Raises:
            StateError: They are unreadable, so this peer must not vote.
        """
        self._store = store
        self._lock = asyncio.Lock()
        data = store.load_acceptor()
        try:
            self.state = AcceptorState(0) if data is None else decode(data, AcceptorState)
        except ProtocolError as error:
            raise StateError(f"the record of votes in the state folder is corrupted ({error})") from None

    def accepted_in(self, round_number: int) -> Accepted | None:
        """Return this peer's highest vote in a round, if it has voted."""
        return self.state.accepted_in(round_number)

    def vote_to_report(self, round_number: int, voter_set: VoterSet) -> Accepted | None:
        """Return the vote that a leader must hear of. A restart voids a vote's endorsements, and so the vote."""
        accepted = self.accepted_in(round_number)
        if accepted is None or accepted.ballot.term == voter_set.term:
            return accepted
        return None if voter_set.faults or accepted.endorsements else accepted

    def promised_in(self, round_number: int) -> Ballot | None:
        """Return the highest ballot that this peer has promised in a round, if any."""
        state = self.state.of(round_number)
        return None if state is None else state.promised

    async def promise(self, round_number: int, ballot: Ballot) -> bool:
        """Promise a ballot durably. Return False if an earlier promise forbids it."""
        return await asyncio.shield(self._change(lambda state: promise(state, round_number, ballot)))

    async def endorse(self, round_number: int, ballot: Ballot, value: bytes, justified_in: Ballot | None) -> bool:
        """Endorse a value durably. Return False if an earlier promise, endorsement or vote forbids it."""
        return await asyncio.shield(
            self._change(lambda state: endorse(state, round_number, ballot, value, justified_in))
        )

    async def accept(
        self, round_number: int, ballot: Ballot, value: bytes, endorsements: tuple[Sealed, ...] = ()
    ) -> bool:
        """Vote for a value durably. Return False if an earlier promise forbids it."""
        return await asyncio.shield(
            self._change(lambda state: accept(state, round_number, ballot, value, endorsements))
        )

    async def begin_term(self, round_number: int, term: int) -> None:
        """Durably forget all votes after the round that the founders restart from, and refuse all earlier terms."""
        fresh = AcceptorState(round_number, Ballot(0, PeerId(""), term))
        # Taking the same restart twice must not erase the votes cast in its term.
        await asyncio.shield(self._change(lambda state: state if state.term >= term else fresh))

    async def start_over(self) -> None:
        """Durably forget every promise, because this peer has left their chain (only with the `available` quorum)."""
        await asyncio.shield(self._change(lambda state: AcceptorState(0)))

    async def _change(self, step: Callable[[AcceptorState], AcceptorState | None]) -> bool:
        """Apply `step` to the state, and return whether it agreed.

        Callers shield this from cancellation, so that the state changes both on disk and in memory, or in neither.
        """
        # The lock spans the write, so that no second step is judged against a state that is about to be replaced.
        async with self._lock:
            state = step(self.state)
            if state is None:
                return False
            if state != self.state:
                # The disk comes first: nobody may learn of a promise or vote that a crash could undo.
                await self._store.save_acceptor(serialization.to_msgpack(state))
                self.state = state
            return True
