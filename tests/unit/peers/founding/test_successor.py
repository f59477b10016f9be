"""A successor's draft has the rules of the earlier run, what remains of its plan, and a link to its record."""

from dataclasses import replace

import pytest

from peers.founding.successor import draft_successor
from swarm.chain.position import ChainPosition
from swarm.chain.run import Run
from swarm.charter.amendment import changes
from swarm.charter.manifest import Charter, Predecessor, RateDecay
from tests.charters import founded_charter
from tests.governing import change_charter

RECORD = bytes(range(32))


def successor_of(charter: Charter, names: str = "abcd") -> Charter:
    """Return the draft that continues after round 30, when 400 tokens have been counted."""
    run = Run(charter)
    position = replace(ChainPosition.genesis(run), round=30, digest=RECORD)
    now_s = charter.run.created + 1000
    return draft_successor(run.rules, position, names=list(names), tokens=400, state_digest="b" * 64, now_s=now_s)


def test_only_the_keys_the_dates_and_the_start_differ() -> None:
    earlier = change_charter(founded_charter("secure"), lr_decay=RateDecay())

    successor = successor_of(earlier)

    tables = {change.key.split(".")[0] for change in changes(earlier, successor)}
    assert tables == {"run", "model", "members", "founders", "genesis"}
    assert [member.name for member in successor.members] == [member.name for member in earlier.members]
    assert successor.run.predecessor == Predecessor(run_id=Run(earlier).id, round=30, record=RECORD.hex())


@pytest.mark.parametrize(
    ("earlier", "remaining"),
    [
        (RateDecay(tokens=1000), RateDecay(tokens=600)),
        (RateDecay(tokens=100), RateDecay(tokens=1)),
        (RateDecay(from_round=80, rounds=20), RateDecay(from_round=50, rounds=20)),
        (RateDecay(from_round=20, rounds=20), RateDecay(from_round=1, rounds=9)),
    ],
)
def test_the_decay_ends_where_the_earlier_one_would_have(earlier: RateDecay, remaining: RateDecay) -> None:
    assert successor_of(change_charter(founded_charter("secure"), lr_decay=earlier)).lr_decay == remaining


def test_three_remaining_members_tolerate_no_fault() -> None:
    assert successor_of(founded_charter("secure"), names="abc").quorum.faults == 0


@pytest.mark.parametrize(("names", "cap_percent"), [("abcd", 34), ("abc", 34), ("ab", 100)])
def test_the_cap_rises_only_if_the_remaining_members_cannot_keep_it(names: str, cap_percent: int) -> None:
    assert successor_of(founded_charter("plain"), names=names).weights.cap_percent == cap_percent
