"""A peer's side of `tapestry run rollback`: it lists its past states, takes a restart first, and finds donors.

A rollback goes first to the one peer that it names as the voter. That peer takes it only with the state in memory, and
only if it knows no other restart of that term. The command spreads no restart that was refused. So of two rollbacks the
winner always has a voter with its state, although the other one discards checkpoints.
"""

import asyncio
from collections.abc import Sequence

from swarm import events
from swarm.chain.position import ChainPosition
from swarm.chain.restarts import ballot_term, next_term, read_restart, read_restarts
from swarm.chain.run import Run
from swarm.chain.voter_set import sample_peers
from swarm.charter import restart as documents_of_founders
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.round.local_peer import SHORT_CALL_S, LocalPeer
from swarm.round.replica import Replica
from swarm.storage.resume import Restorer
from swarm.storage.stored_chain import load_restarts
from swarm.sync.client import offers_initial_state, survey

_NAMED, _OTHERS = 3, 6
_LOOK_EVERY_S = 0.05


async def serve_rollback(
    local: LocalPeer,
    replica: Replica,
    restorer: Restorer,
    stream: AuditedStream,
    request: wire.GetRestorable | wire.OfferRestart,
) -> None:
    """Raises ProtocolError for a restart that is not valid, or does not name this peer."""
    if isinstance(request, wire.GetRestorable):
        async for offer in restorer.offers(min(request.until, replica.head.round)):
            await stream.send(offer)
        await stream.send(wire.Missing())
        return
    restart = read_restart(request.document, replica.run)
    if local.me not in restart.peers:
        raise ProtocolError("a restart that names other voters")
    nodes = sorted({*local.seeds, *replica.voter_set.witnesses})
    is_new = restart.term >= _next_term(replica)
    is_own = is_new and await restorer.prepare(restart.round, bytes.fromhex(restart.record))
    # State 0 may lie only at a bootstrap node that does not vote. That node keeps it for good.
    is_had = is_own or (
        is_new and not restart.round and await offers_initial_state(replica.run, local.caller, nodes, SHORT_CALL_S)
    )
    if restart.term < _next_term(replica):
        if not replica.inbox.restarts:
            restorer.let_go()
        await stream.send(wire.RestartsAre(replica.inbox.restarts or load_restarts(replica.store)))
    elif is_had:
        replica.receive_restarts((request.document,))
        # The answer lets the command tell all peers. Until this one has gone back on disk, a stop could lose the state.
        while is_own and replica.voter_set.term < ballot_term(replica.run, restart):  # noqa: ASYNC110
            await asyncio.sleep(_LOOK_EVERY_S)
        await stream.send(wire.RestartsAre((request.document,)))
    else:
        await stream.send(wire.Missing())


def _next_term(replica: Replica) -> int:
    awaited = (
        ballot_term(replica.run, read_restarts(replica.inbox.restarts, replica.run)) if replica.inbox.restarts else 0
    )
    return next_term(replica.run, max(replica.voter_set.term, awaited))


async def donors_in_term(
    local: LocalPeer, term: int, donors: Sequence[PeerId], last: ChainPosition
) -> Sequence[PeerId]:
    """Peers that have gone over to a term already; `donors` as long as none has.

    Peers of the old chain claim later rounds, and would be asked first. Each peer that has come over is one more donor.
    """
    near = [peer for peer, entry in local.announced().items() if entry.dialable and 0 <= entry.round - last.round <= 2]
    salt = f"{local.me}/{asyncio.get_running_loop().time()}"
    named = sample_peers(sorted(last.voter_set.eligible_leaders), _NAMED, salt)
    answers = await survey(local.caller, [*named, *sample_peers(sorted(near), _OTHERS, salt), *donors])
    found = {peer: status for peer, status in answers.statuses.items() if status.term >= term}
    return list(found) if any(status.phase != "bootstrap" for status in found.values()) else donors


def report_rollback(run: Run, documents: Sequence[bytes], sink: events.Sink) -> None:
    """Reports the newest of these restarts, if it is a rollback."""
    restart = read_restarts(documents, run)
    if restart.undoes:
        founders = tuple(sorted(documents_of_founders.valid_signers(documents_of_founders.decode(documents[-1]))))
        sink(events.RolledBack(term=restart.term, round=restart.round, undone=restart.undoes, founders=founders))
