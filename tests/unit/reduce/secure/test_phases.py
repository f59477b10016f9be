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
