"""Answers the requests with which checkers verify a round's means (`verification.py`).

An owner shows the inputs of its means, and a leader shows who has signed its results. Inputs are chunks of single
updates, so they go only to the roster's checkers, only within their region, and only for a few chunks each.
"""

import asyncio

from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.reduce.input_lists import may_read_inputs
from swarm.reduce.kept_inputs import MeanInputs
from swarm.round.checking.sample_check import RosterMeans
from swarm.round.context import Context
from swarm.sovereignty.permit import Denied
from swarm.sync.results import MAX_ASKED

_MAX_REQUESTS_PER_CHUNK = 4
"""An owner may have made several means of one chunk: a sum for each level, and the result."""
_NOT_KEPT = wire.Refusal("not_kept", "this peer does not have that, or not any more")


async def serve_inputs(ctx: Context, stream: AuditedStream, request: wire.GetInputs) -> None:
    """Send the inputs of one of this peer's means, or of a mean that it has found forged."""
    proof = ctx.verifier.convictions.take_proof_for(stream.remote, request)
    if proof is not None:
        means, forged = proof
        await _send_inputs(ctx, stream, request, means, means.roster.index[forged.statement.author], forged.inputs)
        return

    attempt = ctx.verifier.attempt
    inputs = None
    if attempt is not None and attempt.means.roster.digest == request.roster:
        inputs = attempt.kept.of_mean(request.chunk, request.input_list)
    if attempt is None or inputs is None:
        await stream.send(_NOT_KEPT)
        return

    roster = attempt.means.roster
    checker = roster.index.get(stream.remote)
    if checker is None or checker not in attempt.sampling.checkers:
        raise ProtocolError("a request for the inputs of a mean, from a peer that does not check its roster's means")
    own_index = roster.index[ctx.me]
    shown = attempt.shown[stream.remote]
    is_within_quota = len(shown.keys() | {request.chunk}) <= attempt.sampling.quota(checker, own_index)
    if not is_within_quota or shown[request.chunk] >= _MAX_REQUESTS_PER_CHUNK:
        raise ProtocolError("more requests for the inputs of means than a voter's sample has")
    shown[request.chunk] += 1
    await _send_inputs(ctx, stream, request, attempt.means, own_index, inputs)


async def _send_inputs(
    ctx: Context, stream: AuditedStream, request: wire.GetInputs, means: RosterMeans, owner: int, inputs: MeanInputs
) -> None:
    roster = means.roster
    await stream.send(wire.InputListIs(inputs.encoded_list))
    if not may_read_inputs(means.run, roster, roster.index[stream.remote], owner, inputs.verified):
        return

    permit = ctx.peer.gate.check_inputs(
        members=inputs.verified.fewest_members(roster),
        recipient=stream.remote,
        recipient_region=roster.regions[stream.remote],
        round_number=roster.round,
    )
    if isinstance(permit, Denied):
        return
    for digest in inputs.verified.digests:
        if digest not in request.held:
            await stream.send(wire.InputData(memoryview(inputs.data[digest])), permit)
            await asyncio.sleep(0)


async def serve_owner_statements(ctx: Context, stream: AuditedStream, request: wire.GetOwnerStatements) -> None:
    """Show a voter the owners' statements for some results of a value that this peer has made as a leader."""
    found = ctx.value_with(request.round, request.value_digest)
    reduction = ctx.aggregator.reduction
    if found is None or reduction is None:
        await stream.send(_NOT_KEPT)
        return

    # Another peer may have made a value of its own around this leader's roster, for which it must not vouch.
    value, roster = found
    is_own_roster = roster.digest == reduction.roster.digest and roster.ballot.leader == ctx.me
    if not is_own_roster or not reduction.results.are_complete or value.chunk_digests != reduction.results.digests():
        await stream.send(_NOT_KEPT)
        return

    are_chunks = all(chunk in reduction.results for chunk in request.chunks)
    if not are_chunks or len(request.chunks) > min(MAX_ASKED, len(value.chunk_digests)):
        raise ProtocolError("a request for the statements of chunks that do not exist")
    made = (reduction.results[chunk].made for chunk in request.chunks)
    statements = tuple(signed for signed in made if signed is not None)
    shown = wire.OwnerStatements(ctx.run.id, request.value_digest, request.chunks, statements)
    await stream.send(wire.OwnerStatementsAre(ctx.peer.seal(shown)))
