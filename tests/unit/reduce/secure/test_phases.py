"""Tests of the secure sum's state machine: a peer reveals its self-mask once, and only when all peers are ready.

A *self-mask* keeps the sum unreadable until its peer reveals the mask's `Seed`. The peer first waits for a receipt from
each owner of its chunks, then acknowledges that it has them all (`SendAck`), and reveals the seed once every other
contributor has acknowledged too. From then on its update is *spent*, which means that it may enter no other sum.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.reduce.secure.phases import (
    Ack,
    Action,
    Code,
    End,
    Event,
    Failure,
    Listed,
    OwnerReceipt,
    Phases,
    Reveal,
    Seed,
    SendAck,
    advance,
    begin,
)

# Peers are identified by their indices in the roster. Each of the other peers both contributes and owns chunks.
OWN_INDEX = 0
OTHER_PEERS = frozenset({1, 2, 3})
CONTRIBUTORS = OTHER_PEERS | {OWN_INDEX}
AWAITING_ALL_RECEIPTS = Phases(index=OWN_INDEX, contributors=CONTRIBUTORS, awaited_receipts=OTHER_PEERS)

ALL_RECEIPTS = [OwnerReceipt(owner) for owner in sorted(OTHER_PEERS)]
ALL_ACKS = [Ack(index) for index in sorted(OTHER_PEERS)]

any_event = st.one_of(
    st.sampled_from(ALL_RECEIPTS),
    st.sampled_from(ALL_ACKS),
    st.sampled_from([Seed(index, bytes([index])) for index in sorted(CONTRIBUTORS)]),
    st.sampled_from([Failure(code) for code in Code]),
)


@dataclass(frozen=True)
class Trace:
    """What the state machine did with a sequence of events."""

    final_state: Phases
    actions_after: list[list[Action]]
    """`actions_after[n]` holds the actions that the n-th event caused, and `actions_after[0]` those of the start."""

    @property
    def all_actions(self) -> list[Action]:
        return [action for actions in self.actions_after for action in actions]


def run_machine(events: Sequence[Event], state: Phases = AWAITING_ALL_RECEIPTS) -> Trace:
    """Start the state machine in `state`, and feed it the events in order."""
    state, actions = begin(state)
    actions_after = [list(actions)]
    for event in events:
        state, actions = advance(state, event)
        actions_after.append(list(actions))
    return Trace(state, actions_after)


@given(st.lists(any_event, max_size=25))
def test_self_mask_is_revealed_only_after_every_receipt_and_acknowledgement(events: list[Event]) -> None:
    trace = run_machine(events)

    for event_count, actions in enumerate(trace.actions_after):
        events_so_far = set(events[:event_count])
        if SendAck() in actions:
            assert events_so_far.issuperset(ALL_RECEIPTS)
        if Reveal() in actions:
            assert events_so_far.issuperset(ALL_RECEIPTS)
            assert events_so_far.issuperset(ALL_ACKS)
            assert not any(isinstance(event, Failure) for event in events_so_far)
    assert trace.all_actions.count(SendAck()) <= 1
    assert trace.all_actions.count(Reveal()) <= 1
    assert not any(isinstance(action, End) for action in trace.all_actions[:-1]), "no action may follow the end"


def test_all_receipts_and_acknowledgements_reveal_the_self_mask() -> None:
    last_receipt = OwnerReceipt(3)
    last_ack = Ack(3)

    trace = run_machine([Ack(1), OwnerReceipt(1), Ack(2), OwnerReceipt(2), last_receipt, last_ack])

    after_last_receipt, after_last_ack = trace.actions_after[-2:]
    assert after_last_receipt == [SendAck()]
    assert after_last_ack == [Reveal()]
    assert trace.final_state.is_revealed


@pytest.mark.parametrize("late_event", [*ALL_RECEIPTS, *ALL_ACKS], ids=repr)
def test_self_mask_stays_secret_if_any_receipt_or_acknowledgement_is_late(late_event: Event) -> None:
    events_in_time = [event for event in [*ALL_RECEIPTS, *ALL_ACKS] if event != late_event]

    trace = run_machine([*events_in_time, Failure(Code.TOO_LATE), late_event])

    assert not trace.final_state.is_revealed
    assert trace.final_state.ended is Code.TOO_LATE
    assert Reveal() not in trace.all_actions
    after_failure = trace.actions_after[-2]
    assert End(Code.TOO_LATE, is_spent=False) in after_failure


def test_failure_after_revealing_the_self_mask_marks_the_update_as_spent() -> None:
    trace = run_machine([*ALL_RECEIPTS, *ALL_ACKS, Seed(index=1, seed=b"a"), Failure(Code.MEMBER_LOST)])

    assert trace.actions_after[-1] == [End(Code.MEMBER_LOST, is_spent=True)]
    assert trace.final_state.seeds == {}, "the peer must keep nothing with which it could unmask the failed sum"


def test_two_self_masks_of_one_member_end_the_sum() -> None:
    seed = Seed(index=2, seed=b"a")
    conflicting_seed = Seed(index=2, seed=b"b")

    trace = run_machine([seed, seed, conflicting_seed])

    after_repetition, after_conflict = trace.actions_after[-2:]
    assert after_repetition == []
    assert after_conflict == [End(Code.BAD_MASK, is_spent=False)]


def test_non_contributor_sends_and_reveals_nothing() -> None:
    non_contributor = Phases(index=None, contributors=CONTRIBUTORS, awaited_receipts=frozenset())
    acks_of_all_contributors = [Ack(index) for index in sorted(CONTRIBUTORS)]

    trace = run_machine([*acks_of_all_contributors, Seed(index=1, seed=b"a")], non_contributor)

    assert trace.all_actions == []


def test_peer_that_awaits_no_receipts_acknowledges_immediately() -> None:
    owner_of_all_chunks = Phases(index=OWN_INDEX, contributors=CONTRIBUTORS, awaited_receipts=frozenset())

    trace = run_machine(ALL_ACKS, owner_of_all_chunks)

    assert trace.actions_after[0] == [SendAck()]
    assert trace.actions_after[-1] == [Reveal()]


# --- in groups, where a coordinator makes the list --------------------------------------------------------------------

AWAITING_LIST = Phases(index=OWN_INDEX, contributors=CONTRIBUTORS, awaited_receipts=frozenset(), missing=None)
DROPOUT = 3
WITHOUT_DROPOUT = frozenset({DROPOUT})
ACKS_OF_SURVIVORS = [Ack(1, WITHOUT_DROPOUT), Ack(2, WITHOUT_DROPOUT)]

any_missing = st.sampled_from([frozenset[int](), WITHOUT_DROPOUT, frozenset({2}), frozenset({OWN_INDEX})])
any_event_in_group = st.one_of(
    st.builds(Listed, any_missing),
    st.builds(Ack, st.sampled_from(sorted(OTHER_PEERS)), any_missing),
    st.builds(Seed, st.sampled_from(sorted(OTHER_PEERS)), st.just(b"a"), any_missing),
)


@given(others=st.lists(any_event_in_group, max_size=3), data=st.data())
def test_self_mask_is_revealed_only_once_all_survivors_have_signed_the_first_list(
    others: list[Event], data: st.DataObject
) -> None:
    events = data.draw(st.permutations([Listed(WITHOUT_DROPOUT), *ACKS_OF_SURVIVORS, *others]))
    first_list = next(event for event in events if isinstance(event, Listed))

    trace = run_machine(events, AWAITING_LIST)

    for event_count, actions in enumerate(trace.actions_after):
        if Reveal() in actions:
            needed_acks = {Ack(index, first_list.missing) for index in OTHER_PEERS - first_list.missing}
            assert set(events[:event_count]) >= {first_list, *needed_acks}
            assert OWN_INDEX not in first_list.missing
    assert trace.all_actions.count(SendAck()) <= 1
    assert trace.all_actions.count(Reveal()) <= 1


def test_signatures_that_arrive_before_the_list_count_once_it_is_there() -> None:
    trace = run_machine([*ACKS_OF_SURVIVORS, Listed(WITHOUT_DROPOUT)], AWAITING_LIST)

    *before_list, after_list = trace.actions_after
    assert not any(before_list)
    assert after_list == [SendAck(), Reveal()]
    assert trace.final_state.survivors == CONTRIBUTORS - WITHOUT_DROPOUT


def test_second_list_is_ignored() -> None:
    trace = run_machine([Listed(frozenset()), Listed(WITHOUT_DROPOUT)], AWAITING_LIST)

    assert trace.all_actions == [SendAck()]
    assert trace.final_state.survivors == CONTRIBUTORS


def test_peer_that_is_not_on_the_list_signs_nothing_and_keeps_its_update() -> None:
    without_this_peer = frozenset({OWN_INDEX})
    acks = [Ack(index, without_this_peer) for index in sorted(OTHER_PEERS)]

    trace = run_machine([*acks, Listed(without_this_peer)], AWAITING_LIST)

    assert trace.all_actions == [End(Code.DROPPED_OUT, is_spent=False)]


@pytest.mark.parametrize("statement", [Ack(1), Seed(1, b"a")], ids=["signature", "self-mask"])
@pytest.mark.parametrize("is_early", [False, True], ids=["after the list", "before the list"])
def test_survivors_statement_for_another_list_ends_the_sum(statement: Event, is_early: bool) -> None:
    listed = Listed(WITHOUT_DROPOUT)
    first_events = [statement, listed] if is_early else [listed, statement]

    trace = run_machine([*first_events, *ACKS_OF_SURVIVORS], AWAITING_LIST)

    assert Reveal() not in trace.all_actions
    assert trace.all_actions[-1] == End(Code.OTHER_LIST, is_spent=False)


def test_signature_of_a_missing_peer_neither_counts_nor_ends_the_sum() -> None:
    first_ack, last_ack = ACKS_OF_SURVIVORS

    trace = run_machine([Listed(WITHOUT_DROPOUT), first_ack, Ack(DROPOUT), last_ack], AWAITING_LIST)

    after_missing_peer, after_last_survivor = trace.actions_after[-2:]
    assert after_missing_peer == []
    assert after_last_survivor == [Reveal()]


def test_self_mask_without_the_pairwise_seeds_ends_a_sum_that_has_spent_the_update() -> None:
    trace = run_machine([Listed(WITHOUT_DROPOUT), *ACKS_OF_SURVIVORS, Seed(1, b"a")], AWAITING_LIST)

    assert trace.actions_after[-1] == [End(Code.OTHER_LIST, is_spent=True)]


def test_owner_without_an_update_follows_the_list_and_signs_nothing() -> None:
    owner = Phases(index=None, contributors=OTHER_PEERS, awaited_receipts=frozenset(), missing=None)

    trace = run_machine([Listed(WITHOUT_DROPOUT), *ACKS_OF_SURVIVORS], owner)

    assert trace.all_actions == []
    assert trace.final_state.survivors == OTHER_PEERS - WITHOUT_DROPOUT
