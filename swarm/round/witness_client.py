"""Asks a witness for its promise and its vote, and helps it to follow the chain of records.

A witness that missed records is given them and asked again. A witness that is past the leader's round gives the leader
the record that it missed.
"""

from typing import TypeVar

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.round.joining import check_accepted
from swarm.round.local_peer import SHORT_CALL_S, LocalPeer
from swarm.round.replica import Replica
from swarm.storage.stored_chain import load_restarts

A = TypeVar("A", wire.PromiseIs, wire.CastVote)


async def ask_promise(local: LocalPeer, replica: Replica, witness: PeerId, ballot: wire.Ballot) -> wire.Promise | None:
    """The promise of a witness, checked; None if the round is over.

    Raises:
        StreamLostError: no answer in time.
        ProtocolError: the witness refused, or sent something else.
    """
    # Restarts that came with a record count too: a witness that was away may stand on records that they took back.
    restarts = replica.voter_set.restarts or load_restarts(replica.store)
    if restarts:
        await local.push([witness], wire.PushRestarts(restarts))
    answer = await _ask(local, replica, witness, wire.Prepare(replica.round, ballot), wire.PromiseIs)
    if answer is None:
        return None
    promise = wire.unseal(answer.promise, wire.Promise)
    is_right = (promise.run_id, promise.round, promise.ballot) == (replica.run.id, replica.round, ballot)
    if answer.promise.author != witness or not is_right:
        raise ProtocolError("a promise that is not what this witness was asked for")
    check_accepted(replica, ballot, promise.accepted)
    return promise


async def ask_vote(
    local: LocalPeer, replica: Replica, witness: PeerId, question: wire.AskVote, wanted: wire.Vote
) -> wire.Sealed | None:
    """The vote of a witness, checked; None if the round is over. Raises like `ask_promise`."""
    answer = await _ask(local, replica, witness, question, wire.CastVote)
    if answer is None:
        return None
    if answer.vote.author != witness or wire.unseal(answer.vote, wire.Vote) != wanted:
        raise ProtocolError("a vote that is not what this witness was asked for")
    return answer.vote


async def _ask(
    local: LocalPeer, replica: Replica, witness: PeerId, question: wire.Frame, expected: type[A]
) -> A | None:
    given = 0
    while True:
        answer: A | wire.NeedRecords | wire.RecordIs = await local.caller.ask(
            witness, question, expected | wire.NeedRecords | wire.RecordIs, wire.MAX_CONTROL_BYTES, SHORT_CALL_S
        )
        match answer:
            case wire.NeedRecords(first):
                if not given < first < replica.round:
                    raise ProtocolError("a witness that does not take the records it asks for")
                given = first
                for round_number in range(first, replica.round):
                    if (record := replica.store.load_record(round_number)) is None:
                        break
                    await local.push([witness], wire.PushRecord(record))
            case wire.RecordIs(record):
                replica.receive_record(record)
                return None
            case _:
                return answer
