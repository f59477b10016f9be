"""Asks a witness for its promise, endorsement and vote on behalf of a leader. It answers in `witness.py`.

A witness answers only about the round after its last record. If it has missed records, the leader sends them and asks
again. If it is already past the leader's round, it sends the record that the leader has missed.
"""

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.round.attempts.joining import check_accepted
from swarm.round.local_peer import SHORT_CALL_S, LocalPeer
from swarm.round.replica import Replica
from swarm.storage.stored_chain import load_restarts


async def ask_promise(local: LocalPeer, replica: Replica, witness: PeerId, ballot: wire.Ballot) -> wire.Promise | None:
    """Return a witness's verified promise of `ballot`, or None if the round is already over.

    Raises:
        StreamLostError: The witness does not answer in time.
        ProtocolError: The witness refused, or sent something else.
    """
    # Send restarts even after a record has carried them, because a witness that was away may hold records they undid.
    restarts = replica.voter_set.restarts or load_restarts(replica.store)
    if restarts:
        await local.push([witness], wire.PushRestarts(restarts))

    answer = await _ask(local, replica, witness, wire.Prepare(replica.round, ballot), wire.PromiseIs)
    if answer is None:
        return None
    promise = wire.unseal(answer.promise, wire.Promise)
    is_as_asked = (promise.run_id, promise.round, promise.ballot) == (replica.run.id, replica.round, ballot)
    if answer.promise.author != witness or not is_as_asked:
        raise ProtocolError("a promise that is not what this witness was asked for")
    check_accepted(replica, ballot, promise.accepted)
    return promise


async def ask_signature(
    local: LocalPeer,
    replica: Replica,
    witness: PeerId,
    question: wire.AskEndorsement | wire.AskVote,
    expected: wire.Endorsement | wire.Vote,
) -> wire.Sealed | None:
    """Return a witness's signature on the `expected` endorsement or vote, or None if the round is already over.

    Raises:
        StreamLostError: The witness does not answer in time.
        ProtocolError: The witness refused, or sent something else.
    """
    if isinstance(question, wire.AskVote):
        cast_vote = await _ask(local, replica, witness, question, wire.CastVote)
        signed = None if cast_vote is None else cast_vote.vote
    else:
        cast_endorsement = await _ask(local, replica, witness, question, wire.CastEndorsement)
        signed = None if cast_endorsement is None else cast_endorsement.endorsement

    if signed is not None and (signed.author != witness or wire.unseal(signed, type(expected)) != expected):
        raise ProtocolError("a vote or endorsement that is not what this witness was asked for")
    return signed


async def _ask[A: (wire.PromiseIs, wire.CastEndorsement, wire.CastVote)](
    local: LocalPeer, replica: Replica, witness: PeerId, question: wire.Frame, expected: type[A]
) -> A | None:
    """Ask a witness, sending it any records that it lacks. Return None if it answers with the open round's record."""
    last_requested = 0
    while True:
        answer: A | wire.NeedRecords | wire.RecordIs = await local.caller.ask(
            witness, question, expected | wire.NeedRecords | wire.RecordIs, wire.MAX_CONTROL_BYTES, SHORT_CALL_S
        )
        match answer:
            case wire.NeedRecords(first_missing):
                # Each request must start later than the last, or a faulty witness could keep this loop running.
                if not last_requested < first_missing < replica.round:
                    raise ProtocolError("a witness that does not take the records it asks for")
                last_requested = first_missing
                await _push_records(local, replica, witness, first_missing)
            case wire.RecordIs(record):
                replica.receive_record(record)
                return None
            case _:
                return answer


async def _push_records(local: LocalPeer, replica: Replica, witness: PeerId, first_round: int) -> None:
    for round_number in range(first_round, replica.round):
        record = replica.store.load_record(round_number)
        if record is None:
            return
        await local.push([witness], wire.PushRecord(record))
