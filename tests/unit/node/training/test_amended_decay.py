"""With each new Shared Base, a node sends its trainer the learning rate and decay of the charter as amended."""

import dataclasses

import pytest
from msgspec.structs import replace

from swarm.charter.epochs import RulesId
from swarm.charter.manifest import RateDecay
from swarm.node.training.messages import Base, Warned
from swarm.storage.head import Head
from swarm.vector.outer import OuterStep
from tests.async_tests import in_real_time
from tests.governing import change_charter
from tests.unit.node.training.trainer_link import HEAD, TrainerLink, open_trainer_link

TOKENS_SO_FAR = 70


async def begin_round(link: TrainerLink, head: Head) -> Base:
    """Begin the round after `head`, and return the trainer's message without the location of the weights."""
    link.node.tokens_at = lambda round_number, digest: TOKENS_SO_FAR
    link.node.begin(head)
    message = await link.receive()
    assert isinstance(message, Base)
    return replace(message, table=b"")


@pytest.mark.parametrize("decay", [RateDecay(from_round=5, rounds=3), RateDecay(tokens=900)])
@in_real_time
async def test_trainer_gets_the_decay_of_the_amended_charter(decay: RateDecay) -> None:
    outer_step = OuterStep(weight_decay_share=0.25)
    rules = dataclasses.replace(HEAD.rules, charter=replace(HEAD.rules.charter, lr_decay=decay))

    async with open_trainer_link() as link:
        message = await begin_round(link, dataclasses.replace(HEAD, rules=rules, step_settings=outer_step))

    assert message == Base(round=1, lr_decay=decay, tokens=TOKENS_SO_FAR, outer_step=outer_step)


@in_real_time
async def test_the_trainer_gets_an_amended_rate_and_the_end_of_the_plan_is_reported() -> None:
    planned_tokens = TOKENS_SO_FAR - 10
    charter = change_charter(HEAD.rules.charter, training={"inner_lr": 0.5}, lr_decay={"tokens": planned_tokens})
    rules = dataclasses.replace(HEAD.rules, charter=charter, in_force=RulesId(1))

    async with open_trainer_link() as link:
        message = await begin_round(link, dataclasses.replace(HEAD, rules=rules))

    decay = RateDecay(tokens=planned_tokens)
    assert message == Base(round=1, lr_decay=decay, tokens=TOKENS_SO_FAR, inner_lr=0.5, waits=True)
    assert link.reports.qsize() == 1
    warning = link.reports.get_nowait()
    assert isinstance(warning, Warned)
    assert "has reached its planned tokens" in warning.text
