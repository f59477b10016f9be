"""A member that may be faulty cannot keep the rules changing, or split them, by revoking made-up peers."""

import random

import pytest

from peers.cli.run.ban import _check_quota
from swarm.chain.run import Run
from swarm.charter import holdings
from swarm.charter.epochs import Rules, decode
from swarm.charter.holdings import Accepted, Rejected, judge, newest_of
from swarm.charter.proposal import count_signatures
from swarm.errors import UsageError
from tests.governing import change_charter, make_revocation
from tests.legacy_charters import legacy_charter
from tests.simulation import MEMBER_KEYS, peer_identity

MEMBERS = MEMBER_KEYS[:4]
FLOODER = MEMBERS[0]
QUOTA = 8


@pytest.fixture(autouse=True)
def small_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(holdings, "MAX_OWN_REVOCATIONS", QUOTA)


def rules_with(faults: int) -> Rules:
    charter = change_charter(legacy_charter(4, members=4), quorum={"faults": faults}, reduce={"verified": True})
    return Run(charter).rules


def own_revocations(rules: Rules, count: int) -> list[bytes]:
    peers = [peer_identity(1000 + number).peer_id for number in range(count)]
    return [make_revocation(rules.run_id, FLOODER.peer_id, [FLOODER], peer=peer) for peer in peers]


def receive(rules: Rules, documents: list[bytes]) -> list[bytes]:
    """Return the documents that a peer accepts if they arrive in this order."""
    held: list[bytes] = []
    for data in documents:
        if isinstance(judge(rules, held, data), Accepted):
            held.append(data)
    return held


def test_revocations_within_the_quota_apply() -> None:
    rules = rules_with(faults=1)

    newest = newest_of(rules, own_revocations(rules, QUOTA))

    assert len(newest.revoked.entries) == QUOTA


def test_peers_that_receive_a_flood_in_different_orders_follow_the_same_rules() -> None:
    rules = rules_with(faults=1)
    flood = own_revocations(rules, 2 * QUOTA)

    first = receive(rules, flood)
    second = receive(rules, random.Random(1).sample(flood, len(flood)))

    assert len(first) == len(second) == QUOTA + 1
    assert set(first) != set(second)
    assert newest_of(rules, first).in_force == newest_of(rules, second).in_force == rules.in_force


def test_the_other_members_can_still_ban_a_flooder() -> None:
    rules = rules_with(faults=1)
    *held, one_more = own_revocations(rules, QUOTA + 2)
    ban = make_revocation(rules.run_id, FLOODER.peer_id, MEMBERS[1:])

    refusal = judge(rules, held, one_more)

    assert isinstance(refusal, Rejected)
    assert "as many signatures as an amendment" in refusal.reason
    assert judge(rules, held, ban) == Accepted(ban)
    assert newest_of(rules, [*held, ban]).revoked.has_key(FLOODER.peer_id)


def test_a_member_that_has_used_up_its_quota_is_asked_for_more_signatures() -> None:
    rules = rules_with(faults=1)
    *earlier, last_alone, one_more = own_revocations(rules, QUOTA + 1)

    assert count_signatures(decode(last_alone), newest_of(rules, earlier)) == (1, 1)
    assert count_signatures(decode(one_more), newest_of(rules, [*earlier, last_alone])) == (1, rules.threshold)


def test_the_command_refuses_bans_that_would_together_exceed_the_quota() -> None:
    rules = rules_with(faults=1)
    first, *others = own_revocations(rules, QUOTA + 1)
    rules = newest_of(rules, [first])
    documents = [decode(data) for data in others]

    _check_quota(rules, FLOODER.peer_id, documents[:-1])
    _check_quota(rules, MEMBERS[1].peer_id, documents)
    with pytest.raises(UsageError, match="nobody was banned"):
        _check_quota(rules, FLOODER.peer_id, documents)


def test_a_run_without_faults_has_no_quota() -> None:
    rules = rules_with(faults=0)

    newest = newest_of(rules, own_revocations(rules, QUOTA + 1))

    assert len(newest.revoked.entries) == QUOTA + 1
