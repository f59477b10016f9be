"""A node asks its trainer to *score* candidate weights, that is, to compute their loss, while the trainer is busy.

No answer may be taken for that to another request, and neither the candidate nor the trainer's base may be overwritten.
"""

import asyncio
import dataclasses

import numpy as np

from swarm.node.training.messages import Base, Finish, Release, Released, Score, Scored, UpdateMade
from swarm.vector.stored import StoredVector
from tests.async_tests import in_real_time
from tests.unit.node.training.trainer_link import HEAD, open_trainer_link

CANDIDATE_N = np.full_like(HEAD.base_N[:], 3.0)


@in_real_time
async def test_a_trainer_at_work_scores_between_two_steps_and_its_update_is_still_wanted() -> None:
    async with open_trainer_link() as link:
        pending_update = link.node.begin(HEAD)
        base = await link.receive()
        assert isinstance(base, Base)

        scoring = asyncio.create_task(link.node.score(CANDIDATE_N))
        request = await link.receive()

        assert isinstance(request, Score)
        assert request.table != base.table
        assert np.array_equal(link.read_base(request.table), CANDIDATE_N)
        assert np.array_equal(link.read_base(base.table), HEAD.base_N[:])

        # The trainer's update was already on its way, so it arrives before the score.
        link.trainer.send(UpdateMade(round=1, tokens=7, loss=None, steps=2))
        assert (await pending_update).tokens == 7
        link.trainer.send(Scored(number=1, loss=0.5))
        assert await scoring == 0.5


@in_real_time
async def test_messages_sent_while_a_base_is_written_arrive_after_it() -> None:
    async with open_trainer_link() as link:
        link.node.begin(HEAD)
        link.node.finish()
        releasing = asyncio.create_task(link.node.release())

        assert isinstance(await link.receive(), Base)
        assert await link.receive() == Finish(round=1)
        assert await link.receive() == Release()

        assert not releasing.done()
        link.trainer.send(Released())
        await releasing


@in_real_time
async def test_scored_candidate_is_kept_when_a_new_base_arrives() -> None:
    new_weights_N = HEAD.base_N[:] + 1
    new_head = dataclasses.replace(HEAD, vectors=(StoredVector.of(HEAD.base_N.grid, new_weights_N),))
    async with open_trainer_link() as link:
        scoring = asyncio.create_task(link.node.score(CANDIDATE_N))
        request = await link.receive()
        assert isinstance(request, Score)

        link.node.begin(new_head)
        base = await link.receive()

        assert isinstance(base, Base)
        assert np.array_equal(link.read_base(request.table), CANDIDATE_N)
        assert np.array_equal(link.read_base(base.table), new_weights_N)
        link.trainer.send(Scored(number=1, loss=0.25))
        assert await scoring == 0.25


@in_real_time
async def test_answer_to_a_cancelled_request_is_not_used_for_a_later_one() -> None:
    async with open_trainer_link() as link:
        first_scoring = asyncio.create_task(link.node.score(CANDIDATE_N))
        assert isinstance(await link.receive(), Score)
        first_scoring.cancel()
        await asyncio.wait([first_scoring])
        second_scoring = asyncio.create_task(link.node.score(CANDIDATE_N))
        assert isinstance(await link.receive(), Score)

        link.trainer.send(Scored(number=1, loss=9.0))
        link.trainer.send(Scored(number=2, loss=0.75))

        assert await second_scoring == 0.75
