"""A peer's side of `tapestry run rollback`: listing its past states, accepting a restart, and finding source peers.

A *restart* is a document in which the founders name a commit record and the voters that continue from it. Restarts are
numbered by their *term*, and the highest one wins. A rollback is a restart from an earlier round.

The command first offers its restart to one peer, the *holder*, which accepts only if it can restore that state and
knows no other restart of the same term. The command spreads no restart that was refused. If two rollbacks compete, the
winner therefore always has a peer with its state, even though the other one discards checkpoints. The holder need not
be one of the restart's voters, which then download the state from it.
"""

import asyncio
from collections.abc import Sequence

from swarm import events
from swarm.chain.position import ChainPosition, check_opening_is_timely
from swarm.chain.restarts import ballot_term, check_signers, next_term, read_restart, read_restarts
from swarm.chain.run import Run
from swarm.chain.voter_set import sample_peers
from swarm.charter import passport as passports
from swarm.charter import restart as restart_documents
from swarm.charter.rules import OPEN_MEMBER
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.round.local_peer import SHORT_CALL_S, LocalPeer
from swarm.round.replica import Replica
from swarm.storage.restorer import Restorer
from swarm.storage.stored_chain import load_restarts
from swarm.sync.survey import offers_initial_state, survey

_SURVEYED_VOTERS = 3
_SURVEYED_OTHERS = 6
_SURVEYED_UNDIALABLE = 2
_MAX_ROUNDS_AHEAD = 2
_POLL_INTERVAL_S = 0.05


async def serve_rollback(
    local: LocalPeer,
    replica: Replica,
    restorer: Restorer,
    stream: AuditedStream,
    request: wire.GetRestorable | wire.OfferRestart,
) -> None:
    """Answer a request for the states that this peer can restore, or the offer of a restart.

    Raises:
        ProtocolError: The restart is not valid.
    """
    if isinstance(request, wire.GetRestorable):
        async for restorable in restorer.offers(min(request.until, replica.head.round)):
            await stream.send(restorable)
        await stream.send(wire.Missing())  # This marks the end of the list.
    else:
        await stream.send(await _consider_restart(local, replica, restorer, request.document))


async def _consider_restart(
    local: LocalPeer, replica: Replica, restorer: Restorer, document: bytes
) -> wire.RestartsAre | wire.Missing:
    """Accept a restart if possible.

    Answer with the restarts that now apply, or `Missing` if the state is unavailable.
    """
    restart = read_restart(document, replica.run)
    check_signers(document, replica.run, replica.rulebook.upcoming.rules)
    check_opening_is_timely(replica.run, document, replica.head.position, load_restarts(replica.store))

    servers = sorted({*local.seeds, *replica.voter_set.witnesses})
    has_state = False
    server_has_state = False
    if restart.term >= _next_term(replica):
        has_state = await restorer.prepare(restart.round, bytes.fromhex(restart.record))
        if not has_state and restart.round == 0:
            # The initial weights may exist only on a bootstrap node that does not vote, which keeps them permanently.
            server_has_state = await offers_initial_state(replica.run, local.caller, servers, SHORT_CALL_S)

    # Check the term again, because another restart may have arrived while this task was waiting.
    if restart.term < _next_term(replica):
        if not replica.inbox.restarts:
            restorer.release()
        return wire.RestartsAre(replica.inbox.restarts or load_restarts(replica.store))
    if not has_state and not server_has_state:
        return wire.Missing()

    replica.receive_restarts((document,))
    # Once the command has the answer, it tells all peers. So wait until the rollback is on this peer's disk, because
    # stopping before that could lose the state.
    while has_state and replica.voter_set.term < ballot_term(replica.run, restart):  # noqa: ASYNC110
        await asyncio.sleep(_POLL_INTERVAL_S)
    return wire.RestartsAre((document,))


def _next_term(replica: Replica) -> int:
    """Return the lowest term that a new restart may have, given those that are in force or pending."""
    pending_term = 0
    if replica.inbox.restarts:
        pending_term = ballot_term(replica.run, read_restarts(replica.inbox.restarts, replica.run))
    return next_term(replica.run, max(replica.voter_set.term, pending_term))


async def sources_in_term(
    local: LocalPeer, term: int, sources: Sequence[PeerId], last: ChainPosition
) -> Sequence[PeerId]:
    """Return source peers that have already switched to a term, or `sources` if only bootstrap nodes or none have.

    Peers on the abandoned chain claim later rounds, so they would otherwise be asked first. Each peer that has switched
    becomes one more source for the others.

    Args:
        sources: The source peers that the caller would use otherwise.
        last: The position of the last verified record.
    """
    nearby = [
        peer
        for peer, entry in local.announced().items()
        if entry.dialable and 0 <= entry.round - last.round <= _MAX_ROUNDS_AHEAD
    ]
    salt = f"{local.me}/{asyncio.get_running_loop().time()}"
    voters = sample_peers(sorted(last.voter_set.eligible_leaders), _SURVEYED_VOTERS, salt)
    others = sample_peers(sorted(nearby), _SURVEYED_OTHERS, salt)
    undialable = sample_peers(_undialable_members_at(local, last), _SURVEYED_UNDIALABLE, salt)
    answers = await survey(local.caller, [*voters, *others, *undialable, *sources])

    switched = {peer: status for peer, status in answers.statuses.items() if status.term >= term}
    if any(status.phase != "bootstrap" for status in switched.values()):
        return list(switched)
    return sources


def _undialable_members_at(local: LocalPeer, last: ChainPosition) -> list[PeerId]:
    """Return the members' undialable peers that announce the round after `last`. One may be the rollback's holder."""
    entries = [entry for entry in local.announced().values() if not entry.dialable and entry.round == last.round + 1]
    return sorted(entry.peer for entry in entries if passports.decode(entry.passport).payload.member != OPEN_MEMBER)


def report_rollback(run: Run, documents: Sequence[bytes], sink: events.Sink) -> None:
    """Emit `RolledBack` if the newest of these restarts undoes any rounds."""
    restart = read_restarts(documents, run)
    if restart.undoes:
        signed = restart_documents.decode(documents[-1])
        founders = tuple(sorted(restart_documents.valid_signers(signed)))
        histories = map(run.rules.history_with, founders)
        members = tuple("" if history is None else history.member.name for history in histories)
        sink(
            events.RolledBack(
                term=restart.term,
                round=restart.round,
                undone=restart.undoes,
                founders=founders,
                members=members if len(run.charter.members) > 1 else (),
                is_retraining=restart.retraining is not None,
            )
        )
