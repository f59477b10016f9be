"""A member that may be faulty cannot keep the rules changing, or split them, by revoking made-up peers."""

import random
from collections.abc import Sequence

import pytest

from peers.cli.run.ban import _check_quota
from swarm import events
from swarm.chain.run import Run
from swarm.charter import epochs
from swarm.charter.epochs import Rules, decode
from swarm.charter.proposal import count_signatures
from swarm.compat import unordered_documents
from swarm.errors import CharterError, UsageError
from swarm.storage.documents import DocumentStore
from swarm.storage.rulebook import RoundRules, Rulebook
from tests.governing import change_charter, make_revocation
from tests.legacy_charters import legacy_charter
from tests.simulation import MEMBER_KEYS, peer_identity

MEMBERS = MEMBER_KEYS[:4]
FLOODER = MEMBERS[0]
QUOTA = 8


@pytest.fixture(autouse=True)
def small_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(epochs, "MAX_OWN_REVOCATIONS", QUOTA)
    monkeypatch.setattr(unordered_documents, "MAX_OWN_REVOCATIONS", QUOTA)


def rules_with(*, faults: int, has_log: bool) -> Rules:
    charter = change_charter(legacy_charter(4, members=4), quorum={"faults": faults}, reduce={"verified": True})
    if has_log:
        charter = change_charter(charter, needs="0.12", governance={"ordered_log": True})
    return Run(charter).rules


@pytest.fixture(params=[True, False], ids=["with the log", "without the log"])
def rules(request: pytest.FixtureRequest) -> Rules:
    return rules_with(faults=1, has_log=request.param)


def own_revocations(rules: Rules, count: int) -> list[bytes]:
    peers = [peer_identity(1000 + number).peer_id for number in range(count)]
    return [make_revocation(rules.run_id, FLOODER.peer_id, [FLOODER], peer=peer) for peer in peers]


def receive(rules: Rules, documents: Sequence[bytes], sink: events.Sink = lambda event: None) -> Rulebook:
    """Return the rulebook of a peer in the first round, at which these documents have arrived one by one."""
    rulebook = Rulebook(Run(rules.charter), DocumentStore(rules, sink=sink))
    for data in documents:
        rulebook.take([data])
    rulebook.update(RoundRules(rules, 1))
    return rulebook


def proposed(rules: Rules, documents: Sequence[bytes]) -> Rules:
    return receive(rules, documents).own_choice.run.rules


def test_revocations_within_the_quota_apply(rules: Rules) -> None:
    assert len(proposed(rules, own_revocations(rules, QUOTA)).revoked.entries) == QUOTA


def test_a_record_carries_no_more_than_the_quota_whichever_part_of_a_flood_its_leader_has() -> None:
    rules = rules_with(faults=1, has_log=True)
    flood = own_revocations(rules, 2 * QUOTA)

    leader = receive(rules, flood)
    follower = receive(rules, flood[::-1])

    assert leader.document_store.held == leader.own_choice.documents == tuple(flood[:QUOTA])
    assert follower.check_choice(flood[:QUOTA]).rules_id == leader.own_choice.rules_id
    with pytest.raises(CharterError, match="as many signatures as an amendment"):
        follower.check_choice(flood[: QUOTA + 1])


def test_without_the_log_peers_that_receive_a_flood_in_different_orders_follow_the_same_rules() -> None:
    rules = rules_with(faults=1, has_log=False)
    flood = own_revocations(rules, 2 * QUOTA)

    first = receive(rules, flood)
    second = receive(rules, random.Random(1).sample(flood, len(flood)))

    assert len(first.document_store.held) == len(second.document_store.held) == QUOTA + 1
    assert set(first.document_store.held) != set(second.document_store.held)
    assert first.own_choice.rules_id == second.own_choice.rules_id == rules.in_force


def test_the_other_members_can_still_ban_a_flooder(rules: Rules) -> None:
    flood = own_revocations(rules, QUOTA + 2)
    ban = make_revocation(rules.run_id, FLOODER.peer_id, MEMBERS[1:])
    reported: list[events.AnyEvent] = []

    rulebook = receive(rules, [*flood, ban], reported.append)

    (refusal,) = [event for event in reported if isinstance(event, events.DocumentRefused)]
    assert "as many signatures as an amendment" in refusal.reason
    assert flood[-1] not in rulebook.document_store.held
    assert rulebook.own_choice.run.rules.revoked.has_key(FLOODER.peer_id)


def test_a_member_that_has_used_up_its_quota_is_asked_for_more_signatures(rules: Rules) -> None:
    *earlier, last_alone, one_more = own_revocations(rules, QUOTA + 1)

    assert count_signatures(decode(last_alone), proposed(rules, earlier)) == (1, 1)
    assert count_signatures(decode(one_more), proposed(rules, [*earlier, last_alone])) == (1, rules.threshold)


def test_the_command_refuses_bans_that_would_together_exceed_the_quota(rules: Rules) -> None:
    first, *others = own_revocations(rules, QUOTA + 1)
    rules = proposed(rules, [first])
    documents = [decode(data) for data in others]

    _check_quota(rules, FLOODER.peer_id, documents[:-1])
    _check_quota(rules, MEMBERS[1].peer_id, documents)
    with pytest.raises(UsageError, match="nobody was banned"):
        _check_quota(rules, FLOODER.peer_id, documents)


@pytest.mark.parametrize("has_log", [True, False])
def test_a_run_without_faults_has_no_quota(has_log: bool) -> None:
    rules = rules_with(faults=0, has_log=has_log)

    assert len(proposed(rules, own_revocations(rules, QUOTA + 1)).revoked.entries) == QUOTA + 1
