"""Tests that a leader cannot stop the run with a value that only one honest voter has a reason to refuse."""

import asyncio
from typing import Any

import numpy as np

from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.reduce.mean_limiting import MAX_QUANTISATION_GROWTH, rms_of
from swarm.reduce.open_sums import ClosedSum
from swarm.reduce.owner import Owner
from swarm.reduce.reduction import Reduction
from swarm.round.checking.verification import Verifier
from swarm.round.votes.vote_collection import VoteCollection
from tests.charters import CHUNK_ELEMENTS
from tests.simulated.faulty.forgeries import is_faulty_owner, skip_own_checks
from tests.simulated.faulty.scenario import PLAIN, Scenario, running_scenario
from tests.simulated.swarm_helpers import id_of, in_virtual_time, refusal_reasons, wait_until

BARELY_TOO_LONG = 1.005
"""A receiver refuses a result of this many times the limit, but a voter that fetches it later allows for rounding."""


def show_long_result_to_one_voter(scenario: Scenario, objector: int) -> None:
    """Let the faulty leader make one result that is barely too long, and send that only to the objector."""
    long_chunks: list[int] = []

    def lengthen(honest: Any, owner: Owner, chunk: int, closed: ClosedSum, codec: Any) -> Any:
        attempt = owner._attempt
        assert attempt.inspector is not None
        assert attempt.inspector.limits is not None
        limit_rms = attempt.inspector.limits.max_rms(chunk, attempt.roster.bitmap(closed.counted))
        long_rms = BARELY_TOO_LONG * MAX_QUANTISATION_GROWTH * limit_rms
        quantised_n = codec.decode(honest(owner, chunk, closed, codec), CHUNK_ELEMENTS)
        long_chunks.append(chunk)
        return codec.encode(closed.values_n * np.float32(long_rms / rms_of(quantised_n)))

    def is_faulty(reduction: Reduction) -> bool:
        return reduction.roster.peers[reduction.index] == scenario.faulty_id

    def is_hidden(reduction: Reduction, stream: AuditedStream, result: wire.ChunkResult) -> bool:
        return is_faulty(reduction) and result.chunk in long_chunks and stream.remote != id_of(objector)

    async def close_stream(_honest: Any, _reduction: Reduction, stream: AuditedStream, _result: Any) -> None:
        stream.close()

    scenario.override(
        Owner, "_encode", lambda owner, *_: is_faulty_owner(scenario, owner) and not long_chunks, lengthen
    )
    scenario.override(Reduction, "_end_if_leader_is_wrong", is_faulty, lambda *_: None)
    scenario.override(Reduction, "send_result", is_hidden, close_stream)
    skip_own_checks(scenario)


@in_virtual_time
async def test_a_voter_drops_its_objection_to_a_value_on_which_the_others_are_locked() -> None:
    """The leader stops once two voters are locked, so the round can end only if the third endorses their value."""
    async with running_scenario(PLAIN, leads=True) as scenario:
        objector = scenario.honest[-1]

        async def never_collect(*_: Any) -> None:
            await asyncio.Event().wait()

        async def stop_once_voters_are_locked() -> None:
            await wait_until(lambda: scenario.strikes["collect_votes"] > 0)
            await asyncio.sleep(1.0)
            scenario.sim.kill(scenario.faulty)

        show_long_result_to_one_voter(scenario, objector)
        scenario.override(Verifier, "_choose_chunks", lambda *_: True, lambda *_: [])  # the samples miss that result
        scenario.override(VoteCollection, "collect_votes", lambda vote, _: scenario.is_faulty(vote._ctx), never_collect)
        outcome = await scenario.observe(stop_once_voters_are_locked(), rounds=1)

    assert any("a value whose result" in reason for reason in refusal_reasons(scenario.sim, [objector]))
    assert outcome.rounds >= 1
    assert scenario.records()[0].roster.ballot.leader == scenario.faulty_id
    assert not outcome.forked_rounds
    assert not outcome.false_accusations
