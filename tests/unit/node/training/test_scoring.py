"""A trainer that is asked to score a base while it is busy: it reports nothing false, and loses no work."""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from dataclasses import replace

import msgspec
import numpy as np

from swarm.chain.run import Run
from swarm.node.lifecycle.spawn import make_shared_fd
from swarm.node.training.link import NodeEnd
from swarm.node.training.messages import (
    Base,
    Begin,
    Finish,
    GoOn,
    Message,
    Release,
    Released,
    Score,
    Scored,
    UpdateMade,
)
from swarm.node.training.shared_vectors import SharedVectors
from swarm.vector.grid import Fragments, Grid
from swarm.vector.stored import StoredVector
from tests.unit.chain.samples import initial_head, small_charter

HEAD = initial_head(Run(small_charter()))
CANDIDATE_N = np.full_like(HEAD.base_N[:], 3.0)
Told = Begin | Base | Release | Score | Finish | GoOn


class Trainer:
    """The other end of a node's link: sends the messages that a test chooses."""

    def __init__(self, control: socket.socket, end: NodeEnd, shared: SharedVectors) -> None:
        self.control = control
        self.end = end
        self.shared = shared
        self._lines: list[bytes] = []

    def notify(self, message: Message) -> None:
        self.control.sendall(msgspec.json.encode(message) + b"\n")

    async def hears(self) -> Told:
        if not self._lines:
            self.control.setblocking(False)
            data = await asyncio.get_running_loop().sock_recv(self.control, 65536)
            self._lines = data.splitlines()
        return msgspec.json.decode(self._lines.pop(0), type=Told)


def play(scene: Callable[[Trainer], Awaitable[None]]) -> None:
    async def main() -> None:
        ours, theirs = socket.socketpair()
        shared = SharedVectors.lay_out(make_shared_fd(), Fragments(Grid(HEAD.base_N.size, 64)))
        end = await NodeEnd.open(ours.detach(), shared, "charter", "ab", lambda _: None)
        trainer = Trainer(theirs, end, shared)
        listening = asyncio.create_task(end.listen())
        async with asyncio.timeout(60):
            assert isinstance(await trainer.hears(), Begin)
            await scene(trainer)
        theirs.close()
        await listening

    asyncio.run(main())


def asks(trainer: Trainer) -> "asyncio.Task[float | None]":
    return asyncio.create_task(trainer.end.score(CANDIDATE_N))


def test_a_trainer_at_work_scores_between_two_steps_and_its_update_is_still_wanted() -> None:
    async def scene(trainer: Trainer) -> None:
        update = trainer.end.begin(HEAD)
        given = await trainer.hears()
        assert isinstance(given, Base)
        scoring = asks(trainer)
        asked = await trainer.hears()
        assert isinstance(asked, Score)
        assert asked.table != given.table
        assert np.array_equal(trainer.shared.base(asked.table)[:], CANDIDATE_N)
        assert np.array_equal(trainer.shared.base(given.table)[:], HEAD.base_N[:]), "the trainer still reads it"
        trainer.notify(UpdateMade(1, 7, None, 2))  # it was on its way
        assert (await update).tokens == 7
        trainer.notify(Scored(1, 0.5))
        assert await scoring == 0.5

    play(scene)


def test_messages_sent_while_a_base_is_written_arrive_after_it() -> None:
    async def scene(trainer: Trainer) -> None:
        trainer.end.begin(HEAD)
        trainer.end.finish()
        over = asyncio.create_task(trainer.end.release())
        assert isinstance(await trainer.hears(), Base)
        assert await trainer.hears() == Finish(1)
        assert await trainer.hears() == Release()
        assert not over.done()
        trainer.notify(Released())
        await over

    play(scene)


def test_scored_candidate_is_kept_when_a_new_base_arrives() -> None:
    async def scene(trainer: Trainer) -> None:
        scoring = asks(trainer)
        asked = await trainer.hears()
        assert isinstance(asked, Score)
        following = replace(HEAD, vectors=(StoredVector.of(HEAD.base_N.grid, HEAD.base_N[:] + 1),))
        trainer.end.begin(following)
        given = await trainer.hears()
        assert isinstance(given, Base)
        assert np.array_equal(trainer.shared.base(asked.table)[:], CANDIDATE_N)
        assert np.array_equal(trainer.shared.base(given.table)[:], following.base_N[:])
        trainer.notify(Scored(1, 0.25))
        assert await scoring == 0.25

    play(scene)


def test_answer_to_a_cancelled_request_is_not_used_for_a_later_one() -> None:
    async def scene(trainer: Trainer) -> None:
        first = asks(trainer)
        assert isinstance(await trainer.hears(), Score)
        first.cancel()
        await asyncio.wait([first])
        second = asks(trainer)
        assert isinstance(await trainer.hears(), Score)
        trainer.notify(Scored(1, 9.0))
        trainer.notify(Scored(2, 0.75))
        assert await second == 0.75

    play(scene)
