"""Completes the results of a value, from this peer's own and, by digest, from other peers."""

from collections.abc import Iterable

from swarm.chain.electorate import few_of
from swarm.chain.records import Value
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.identity.peer_id import PeerId
from swarm.net.calls import Caller
from swarm.net.transport import Buffer, StreamLostError
from swarm.reduce.reduction import Reduction
from swarm.storage.stored_chain import Archive
from swarm.sync.results import fetch_results
from swarm.vector.turns import Turns

_AUXILIARY, _OTHERS = 2, 5


def helpers_in(roster: Roster, me: PeerId) -> list[PeerId]:
    """Holders beside the leader, other ones for every peer. A leader's home link cannot serve all late peers."""
    auxiliary = [seat.peer for seat in roster.seats if seat.is_auxiliary]
    others = [seat.peer for seat in roster.seats if seat.dialable]
    if len(others) <= _OTHERS:
        others = roster.peers  # relays carry the bytes of the others
    return few_of(auxiliary, _AUXILIARY, me) + few_of(others, _OTHERS, me)


async def complete(
    *,
    run: Run,
    value: Value,
    digest: bytes,
    reduction: Reduction | None,
    archive: Archive,
    caller: Caller,
    holders: Iterable[PeerId],
) -> list[Buffer]:
    """The encoded results of a value in grid order.

    Takes the results that this peer's reduction and archive hold, and asks `holders` for the rest.

    Raises:
        StreamLostError: the holders do not have all missing results.
    """
    found: dict[int, Buffer] = {}
    others = Turns()
    for chunk, wanted in enumerate(value.chunk_digests):
        if reduction is not None and reduction.results.digest(chunk) == wanted:
            found[chunk] = reduction.results[chunk].data
            continue
        kept = archive.result(value, digest, chunk)
        if kept is not None:
            found[chunk] = archive.hold(kept)
        await others.after(run.grid.length(chunk))
    chunks = range(run.grid.chunks)
    missing = [chunk for chunk in chunks if chunk not in found]
    found |= await fetch_results(
        run, caller, holders, value, digest, missing, check=run.check_result, hold=archive.hold
    )
    missing = [chunk for chunk in missing if chunk not in found]
    if missing:
        raise StreamLostError(f"nobody reachable holds {len(missing)} chunks of round {value.round}")
    return [found[chunk] for chunk in chunks]
