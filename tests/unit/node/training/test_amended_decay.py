"""A node sends its trainer the learning rate and decay of the charter as currently amended."""

import asyncio
import socket
from dataclasses import replace

import msgspec
import pytest

from swarm.chain.run import Run
from swarm.charter.epochs import RulesId
from swarm.charter.manifest import RateDecay
from swarm.node.lifecycle.spawn import make_shared_fd
from swarm.node.training.link import NodeEnd, TrainerEnd
from swarm.node.training.messages import Base, FromTrainer, Warned
from swarm.node.training.shared_vectors import SharedVectors
from swarm.vector.grid import Fragments, Grid
from swarm.vector.outer import OuterStep
from tests.governing import change_charter
from tests.unit.chain.samples import initial_head, small_charter


@pytest.mark.parametrize("decay", [RateDecay(from_round=5, rounds=3), RateDecay(tokens=900)])
def test_trainer_gets_the_decay_of_the_amended_charter(decay: RateDecay) -> None:
    async def heard() -> object:
        ours, theirs = socket.socketpair()
        trainer = TrainerEnd(theirs)
        head = initial_head(Run(small_charter()))
        charter = msgspec.structs.replace(head.rules.charter, lr_decay=decay)
        shared = SharedVectors.lay_out(make_shared_fd(), Fragments(Grid(head.base_N.size, 64)))
        end = await NodeEnd.open(ours.detach(), shared, "charter", "ab", lambda _: None)
        end.tokens_at = lambda round_number, digest: 70
        end.begin(
            replace(head, rules=replace(head.rules, charter=charter), step_settings=OuterStep(weight_decay_share=0.25))
        )
        trainer.await_charter()
        try:
            return msgspec.structs.replace(await asyncio.to_thread(trainer.receive), table=b"")
        finally:
            theirs.close()

    assert asyncio.run(heard()) == Base(1, None, decay, tokens=70, outer_step=OuterStep(weight_decay_share=0.25))


def test_the_trainer_gets_an_amended_rate_and_the_end_of_the_plan_is_reported() -> None:
    reported: list[FromTrainer] = []

    async def heard() -> object:
        ours, theirs = socket.socketpair()
        trainer = TrainerEnd(theirs)
        head = initial_head(Run(small_charter()))
        charter = change_charter(head.rules.charter, training={"inner_lr": 0.5}, lr_decay={"tokens": 60})
        shared = SharedVectors.lay_out(make_shared_fd(), Fragments(Grid(head.base_N.size, 64)))
        end = await NodeEnd.open(ours.detach(), shared, "charter", "ab", reported.append)
        end.tokens_at = lambda round_number, digest: 70
        end.begin(replace(head, rules=replace(head.rules, charter=charter, in_force=RulesId(1))))
        trainer.await_charter()
        with theirs:
            return msgspec.structs.replace(await asyncio.to_thread(trainer.receive), table=b"")

    assert asyncio.run(heard()) == Base(1, None, RateDecay(tokens=60), tokens=70, inner_lr=0.5)
    (warned,) = reported
    assert isinstance(warned, Warned)
    assert "has reached its planned tokens" in warned.text
