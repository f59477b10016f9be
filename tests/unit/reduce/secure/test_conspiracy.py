"""Tests the argument of "Why no update is exposed" (docs/explanations/protocol.md) against the real peers.

Whatever rosters, keys and lists a leader chooses (`conspiracy.py`), all messages together with one member's secrets
determine no combination of updates that involves fewer than two other members (`equations.py`). The same conspiracy
does expose an update once any one safeguard is removed. `make lab NAME=cases` plays many more seeds.
"""

import os
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import cache

import numpy as np
import pytest

from swarm import events
from swarm.chain.roster import Roster
from swarm.legacy.ungrouped_sums import driver as ungrouped_driver
from swarm.net import wire
from swarm.reduce import grouping
from swarm.reduce.delivery import Contribution
from swarm.reduce.secure import driver as driver_module
from swarm.reduce.secure import phases
from swarm.reduce.secure.driver import Secrets, SecureSumDriver
from swarm.reduce.secure.peer_state import SecurePeerState
from swarm.round.outcome import Offer
from swarm.round.schemes.factory import summing_scheme
from swarm.round.schemes.masking import Masking
from swarm.sovereignty.permit import Permit
from swarm.vector import masks
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.stored import int8_slot_bytes
from tests.long import LAB
from tests.simulation import peer_identity
from tests.unit.reduce.secure.conspiracy import (
    CHUNK_ELEMENTS,
    LOW_ORDER_KEY,
    HonestPeer,
    Knowledge,
    conspire,
    make_roster,
    secure_run,
)
from tests.unit.reduce.secure.equations import CHUNK, Update, equation_of_part, without_unknowns

ONE_GROUP = 16
SEVERAL_GROUPS = 4
NO_GROUPS = 0
"""Values of `aggregation.group_size`."""
SEEDS_IN_CI = {ONE_GROUP: 40, SEVERAL_GROUPS: 8, NO_GROUPS: 12}
SEEDS_IN_LAB = 1000
MAX_SEEDS_TO_EXPOSE = 1000

all_group_sizes = pytest.mark.parametrize("group_size", SEEDS_IN_CI, ids=["one group", "several groups", "no groups"])
with_and_without_groups = pytest.mark.parametrize("group_size", [ONE_GROUP, NO_GROUPS], ids=["groups", "no groups"])


@cache
def rounds_in_ci(group_size: int) -> list[Knowledge]:
    return [conspire(seed, group_size) for seed in range(SEEDS_IN_CI[group_size])]


def assert_nothing_is_exposed(knowledge: Knowledge, seed: int) -> None:
    assert knowledge.exposed_members() == set(), f"seed {seed}"
    revelations_by_update = Counter(revelation.update for revelation in knowledge.revelations)
    assert max(revelations_by_update.values(), default=0) <= 1, f"seed {seed}"


@all_group_sizes
def test_conspiracy_learns_no_sum_of_fewer_than_two_other_members(group_size: int) -> None:
    for seed, knowledge in enumerate(rounds_in_ci(group_size)):
        assert_nothing_is_exposed(knowledge, seed)


@LAB
@all_group_sizes
def test_conspiracy_learns_nothing_more_with_many_more_seeds(group_size: int) -> None:
    for seed in range(SEEDS_IN_LAB):
        assert_nothing_is_exposed(conspire(seed, group_size), seed)


@all_group_sizes
def test_conspiracy_opens_sums_in_most_rounds(group_size: int) -> None:
    rounds = rounds_in_ci(group_size)

    with_sums = [knowledge for knowledge in rounds if knowledge.readable_sums()]

    assert 2 * len(with_sums) >= len(rounds)


def test_conspiracy_opens_sums_from_which_honest_peers_have_dropped_out() -> None:
    opened_count = 0
    for knowledge in rounds_in_ci(ONE_GROUP):
        in_readable_sums = {update for equation in knowledge.readable_sums() for update in equation}
        after_dropouts = {revelation.update for revelation in knowledge.revelations if revelation.has_honest_dropout}
        opened_count += not after_dropouts.isdisjoint(in_readable_sums)

    assert opened_count >= 3


# --- members with several peers ---------------------------------------------------------------------------------------

TAKING_TURNS = 1
SHARING_THE_WEIGHT = 3
"""Values of `aggregation.peers_per_member`."""
SEEDS_WITH_SEVERAL_PEERS = 20


@cache
def rounds_with_several_peers(peers_per_member: int) -> list[Knowledge]:
    return [conspire(seed, ONE_GROUP, peers_per_member) for seed in range(SEEDS_WITH_SEVERAL_PEERS)]


def is_hidden_by_two_members(knowledge: Knowledge) -> bool:
    return all(revelation.hiding_members >= 2 for revelation in knowledge.revelations)


@pytest.mark.parametrize("peers_per_member", [TAKING_TURNS, SHARING_THE_WEIGHT])
def test_conspiracy_learns_nothing_more_from_a_members_several_peers(peers_per_member: int) -> None:
    for seed, knowledge in enumerate(rounds_with_several_peers(peers_per_member)):
        assert_nothing_is_exposed(knowledge, seed)
        assert is_hidden_by_two_members(knowledge), f"seed {seed}"


@LAB
@pytest.mark.parametrize("peers_per_member", [TAKING_TURNS, SHARING_THE_WEIGHT])
def test_conspiracy_learns_nothing_from_several_peers_with_many_more_seeds(peers_per_member: int) -> None:
    for seed in range(SEEDS_IN_LAB):
        knowledge = conspire(seed, ONE_GROUP, peers_per_member)
        assert_nothing_is_exposed(knowledge, seed)
        assert is_hidden_by_two_members(knowledge), f"seed {seed}"


def has_failover(knowledge: Knowledge) -> bool:
    """Return whether readable sums have the updates of two peers of one member."""
    updates = {update for equation in knowledge.readable_sums() for update in equation if isinstance(update, Update)}
    peers = {(update.member, update.peer) for update in updates}
    return len(peers) > len({member for member, _ in peers})


def test_conspiracy_opens_sums_before_and_after_a_failover_between_a_members_peers() -> None:
    assert sum(map(has_failover, rounds_with_several_peers(TAKING_TURNS))) >= 3


def test_conspiracy_keeps_only_a_small_share_of_a_member_if_that_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Roster, "parties_with_half_weight", lambda roster, indices: {*roster.weights_by_party(indices)})

    rounds = (conspire(seed, ONE_GROUP, SHARING_THE_WEIGHT) for seed in range(MAX_SEEDS_TO_EXPOSE))

    assert not all(map(is_hidden_by_two_members, rounds))


def test_failover_exposes_an_update_if_the_other_members_do_not_spend_theirs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two sums that differ only in which of a member's peers had its turn would give away those peers' difference."""
    spend_nothing(monkeypatch)

    rounds = (conspire(seed, ONE_GROUP, TAKING_TURNS) for seed in range(MAX_SEEDS_TO_EXPOSE))

    assert any(has_failover(knowledge) and knowledge.exposed_members() for knowledge in rounds)


# --- without one of the safeguards ------------------------------------------------------------------------------------

Transition = tuple[phases.Phases, tuple[phases.Action, ...]]


def sign_several_lists(patch: pytest.MonkeyPatch) -> None:
    real_advance = phases.advance

    def advance(state: phases.Phases, event: phases.Event) -> Transition:
        if isinstance(event, phases.Listed) and state.missing not in (None, event.missing):
            state = replace(state, missing=None, acks={}, seeds={}, has_acked=False, is_revealed=False)
        # The signatures of different lists may overtake each other.
        if isinstance(event, phases.Ack | phases.Seed) and state.missing not in (None, event.missing):
            return state, ()
        return real_advance(state, event)

    patch.setattr(phases, "advance", advance)


def accept_signatures_of_other_lists(patch: pytest.MonkeyPatch) -> None:
    real_take_due_actions = phases._take_due_actions

    def take_due_actions(state: phases.Phases) -> Transition:
        acks = {index: phases.Ack(index, state.missing or frozenset()) for index in state.acks}
        return real_take_due_actions(replace(state, acks=acks))

    patch.setattr(phases, "_take_due_actions", take_due_actions)


def await_no_signatures(patch: pytest.MonkeyPatch) -> None:
    real_advance = phases.advance

    def advance(state: phases.Phases, event: phases.Event) -> Transition:
        if isinstance(event, phases.Listed) and state.missing is None:
            state = replace(state, acks={index: phases.Ack(index, event.missing) for index in state.contributors})
        return real_advance(state, event)

    patch.setattr(phases, "advance", advance)


def sum_two_members(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(grouping, "SECURE_MEMBERS", 2)
    patch.setattr(ungrouped_driver, "SECURE_MEMBERS", 2)


def sign_lists_of_any_length(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(grouping.Grouping, "may_open", lambda _grouping, _group, _survivors: True)


def bind_seeds_to_no_indices(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        driver_module, "pair_seed", lambda secret, sum_id, _index, _other: masks.pair_seed(secret, sum_id, 0, 0)
    )


class NeverEqual(bytes):
    __hash__ = bytes.__hash__

    def __eq__(self, other: object) -> bool:
        return False


def overlook_equal_secrets(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(driver_module, "pair_secret", lambda mine, theirs: NeverEqual(masks.pair_secret(mine, theirs)))


async def do_nothing(*_arguments: object) -> None:
    return None


def spend_nothing(patch: pytest.MonkeyPatch) -> None:
    real_make_driver = Masking.make_driver

    def make_driver(masking: Masking, offer: Offer | None) -> SecureSumDriver:
        driver = real_make_driver(masking, offer)
        driver.spend = do_nothing
        return driver

    patch.setattr(Masking, "make_driver", make_driver)


def spend_only_in_memory(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SecurePeerState, "spend", do_nothing)


def reveal_after_the_attempt(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SecureSumDriver, "end_attempt", lambda _driver: None)


def use_secrets_again(patch: pytest.MonkeyPatch) -> None:
    def take(state: SecurePeerState, _ballot: wire.Ballot) -> Secrets | None:
        return None if state._pending is None else state._pending[1]

    patch.setattr(SecurePeerState, "take", take)


@pytest.mark.parametrize(
    ("remove_safeguard", "group_size"),
    [
        (sign_several_lists, ONE_GROUP),
        (accept_signatures_of_other_lists, ONE_GROUP),
        (await_no_signatures, ONE_GROUP),
        (sign_lists_of_any_length, ONE_GROUP),
        (sum_two_members, ONE_GROUP),
        (sum_two_members, NO_GROUPS),
        (bind_seeds_to_no_indices, ONE_GROUP),
        (overlook_equal_secrets, NO_GROUPS),
        (spend_nothing, ONE_GROUP),
        (spend_only_in_memory, NO_GROUPS),
        (reveal_after_the_attempt, NO_GROUPS),
        (use_secrets_again, ONE_GROUP),
    ],
)
def test_conspiracy_exposes_an_update_without_any_one_safeguard(
    remove_safeguard: Callable[[pytest.MonkeyPatch], None], group_size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove_safeguard(monkeypatch)

    exposures = (conspire(seed, group_size).exposed_members() for seed in range(MAX_SEEDS_TO_EXPOSE))

    assert any(exposures)


# --- the equations ----------------------------------------------------------------------------------------------------

BALLOT = wire.Ballot(1, peer_identity(0).peer_id)


def three_peers(group_size: int) -> list[HonestPeer]:
    return [HonestPeer(secure_run(group_size), number, f"m{number}", os.urandom) for number in range(3)]


@with_and_without_groups
def test_equation_describes_the_bytes_of_the_real_part(group_size: int) -> None:
    run = secure_run(group_size)
    peers = three_peers(group_size)
    roster = make_roster(BALLOT, [peer.join(BALLOT) for peer in peers])

    for peer in peers:
        driver = peer.enter(roster)
        permit = peer.gate.check_aggregate(members=1, recipient=peer.me, recipient_region="eu")
        assert isinstance(permit, Permit)
        contribution = Contribution(peer.offer.x_N, permit)
        store = ChunkStore(int8_slot_bytes(run.grid))
        parts = summing_scheme(run).protocol.sums(run, roster, contribution, driver, store, None).delivery
        codes = driver.group_codes.codes_of_peer(driver.index)

        expected_n = np.zeros(CHUNK_ELEMENTS, np.int64)
        for unknown, coefficient in equation_of_part(driver, peer.update).items():
            if isinstance(unknown, Update):
                expected_n += coefficient * codes.zero  # the update is all zeros
            else:
                mask_n = masks.stream(unknown, CHUNK_ELEMENTS).view(codes.dtype)[:CHUNK_ELEMENTS]
                expected_n += coefficient * mask_n.astype(np.int64)
        assert bytes(parts.encode_part(CHUNK)) == expected_n.astype(codes.dtype).tobytes()


def test_elimination_finds_the_bit_that_a_doubled_mask_leaves_readable() -> None:
    update = Update("m0", "p0", 0)

    readable = without_unknowns([{update: 1, b"mask": 2}], lambda unknown: unknown == b"mask", modulus=256)

    assert readable == [{update: 128}]


# --- keys that end a sum at once --------------------------------------------------------------------------------------


def failures_of(peer: HonestPeer) -> list[tuple[str, bool]]:
    return [(event.code, event.is_spent) for event in peer.events if isinstance(event, events.SecureSumEnded)]


@with_and_without_groups
def test_peer_masks_nothing_under_a_roster_with_its_earlier_join(group_size: int) -> None:
    peers = three_peers(group_size)
    roster = make_roster(BALLOT, [peer.join(BALLOT) for peer in peers])
    peers[0].join(BALLOT)

    driver = peers[0].enter(roster)

    assert failures_of(peers[0]) == [("bad_key", False)]
    assert driver.secrets is None


@with_and_without_groups
def test_low_order_key_ends_the_sum_and_is_blamed(group_size: int) -> None:
    peers = three_peers(group_size)
    *honest_joins, last_join = [peer.join(BALLOT) for peer in peers]
    roster = make_roster(BALLOT, [*honest_joins, replace(last_join, mask_key=LOW_ORDER_KEY)])

    driver = peers[0].enter(roster)

    assert failures_of(peers[0]) == [("bad_key", False)]
    assert driver.blamed == {roster.index[last_join.peer]}
