"""Tests that a member which is left out cannot end a secure sum by replaying others' statements from earlier ones."""

import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from swarm import events
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.outboxes import Statement
from swarm.vector.masks import SEED_BYTES
from tests.unit.reduce.secure.conspiracy import HonestPeer, make_roster, secure_run

RUN = secure_run(16)
EARLIER_SUM_ID = bytes(32)
MakeStatement = Callable[[HonestPeer], Statement]


def earlier_ack(author: HonestPeer) -> Statement:
    return wire.AllKeptIs(author.seal(wire.AllKept(RUN.id, EARLIER_SUM_ID)))


def earlier_self_mask(author: HonestPeer) -> Statement:
    return wire.SelfMaskIs(author.seal(wire.SelfMask(RUN.id, EARLIER_SUM_ID, bytes(SEED_BYTES))))


def begin_sum() -> tuple[list[HonestPeer], SecureSumDriver]:
    """Return four peers whose roster leaves out the last, and the driver of the first."""
    secret_bytes = random.Random(0).randbytes
    peers = [HonestPeer(RUN, number, f"m{number}", secret_bytes) for number in range(4)]
    ballot = wire.Ballot(1, peers[0].me)
    roster = make_roster(ballot, [replace(peer.join(ballot), leave_out="m3") for peer in peers])
    return peers, peers[0].enter(roster)


@pytest.mark.parametrize("make_statement", [earlier_ack, earlier_self_mask])
def test_a_replayed_statement_ends_only_its_lane(make_statement: MakeStatement) -> None:
    (_, author, _, left_out), driver = begin_sum()
    sender = driver.roster.index[left_out.me]
    assert sender not in driver.masking_group

    with pytest.raises(ProtocolError, match="another secure sum"):
        driver.receive(sender, make_statement(author))

    assert not driver.is_over


@pytest.mark.parametrize("make_statement", [earlier_ack, earlier_self_mask])
def test_a_contributor_that_is_in_another_sum_ends_this_one(make_statement: MakeStatement) -> None:
    (recipient, author, _, _), driver = begin_sum()
    sender = driver.roster.index[author.me]

    driver.receive(sender, make_statement(author))

    assert [event.code for event in recipient.events if isinstance(event, events.SecureSumEnded)] == ["other_group"]
    assert driver.blamed == {sender}
