"""Tests of the secure sum's state machine: a peer reveals its self-mask once, and only when all are ready."""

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

CONTRIBUTORS = frozenset(range(4))
ME = 0
OWNERS = frozenset({1, 2, 3})
PHASES = Phases(index=ME, contributors=CONTRIBUTORS, awaited_receipts=OWNERS)

happenings = st.one_of(
    st.sampled_from([OwnerReceipt(owner) for owner in OWNERS]),
    st.sampled_from([Ack(participant) for participant in CONTRIBUTORS - {ME}]),
    st.sampled_from([Seed(participant, bytes([participant])) for participant in CONTRIBUTORS]),
    st.sampled_from([Failure(code) for code in Code]),
)


def played(happened: list[Event], phases: Phases = PHASES) -> tuple[Phases, list[list[Action]]]:
    phases, first = begin(phases)
    todos = [list(first)]
    for each in happened:
        phases, todo = advance(phases, each)
        todos.append(list(todo))
    return phases, todos


@given(st.lists(happenings, max_size=25))
def test_self_mask_is_revealed_only_after_every_receipt_and_acknowledgement(happened: list[Event]) -> None:
    _, todos = played(happened)
    has_ended = False
    for index, todo in enumerate(todos):
        before = happened[:index]
        for each in todo:
            assert not has_ended
            if isinstance(each, SendAck | Reveal):
                assert {one.owner for one in before if isinstance(one, OwnerReceipt)} >= OWNERS
            if isinstance(each, Reveal):
                assert CONTRIBUTORS - {ME} <= {one.index for one in before if isinstance(one, Ack)}
                assert not any(isinstance(one, Failure) for one in before)
            has_ended = has_ended or isinstance(each, End)
    flat = [each for todo in todos for each in todo]
    assert sum(isinstance(each, Reveal) for each in flat) <= 1
    assert sum(isinstance(each, SendAck) for each in flat) <= 1


def test_all_receipts_and_acknowledgements_reveal_the_self_mask() -> None:
    phases, todos = played([Ack(1), OwnerReceipt(1), Ack(2), OwnerReceipt(2), OwnerReceipt(3), Ack(3)])
    assert todos[5] == [SendAck()]
    assert todos[6] == [Reveal()]
    assert phases.is_revealed


def test_self_mask_stays_secret_if_any_receipt_or_acknowledgement_is_missing() -> None:
    whole: list[Event] = [OwnerReceipt(1), OwnerReceipt(2), OwnerReceipt(3), Ack(1), Ack(2), Ack(3)]
    for absent in range(len(whole)):
        phases, todos = played([*whole[:absent], *whole[absent + 1 :], Failure(Code.TOO_LATE), whole[absent]])
        assert not phases.is_revealed
        assert phases.ended is Code.TOO_LATE
        assert [each for todo in todos for each in todo if isinstance(each, Reveal)] == []
        assert End(Code.TOO_LATE, is_spent=False) in todos[-2]


def test_failure_after_revealing_the_self_mask_marks_the_update_as_spent() -> None:
    phases, todos = played(
        [
            OwnerReceipt(1),
            OwnerReceipt(2),
            OwnerReceipt(3),
            Ack(1),
            Ack(2),
            Ack(3),
            Seed(1, b"a"),
            Failure(Code.MEMBER_LOST),
        ]
    )
    assert todos[-1] == [End(Code.MEMBER_LOST, is_spent=True)]
    assert phases.seeds == {}, "nothing can be opened with what is left here"


def test_two_self_masks_of_one_member_end_the_sum() -> None:
    _, todos = played([Seed(2, b"a"), Seed(2, b"a"), Seed(2, b"b")])
    assert todos[2] == []
    assert todos[3] == [End(Code.BAD_MASK, is_spent=False)]


def test_non_contributor_sends_and_reveals_nothing() -> None:
    watcher = Phases(index=None, contributors=CONTRIBUTORS, awaited_receipts=frozenset())
    _, todos = played([Ack(0), Ack(1), Ack(2), Ack(3), Seed(1, b"a")], watcher)
    assert not any(todos)


def test_peer_that_awaits_no_receipts_acknowledges_immediately() -> None:
    owner_of_all = Phases(index=ME, contributors=CONTRIBUTORS, awaited_receipts=frozenset())
    _, todos = played([Ack(1), Ack(2), Ack(3)], owner_of_all)
    assert todos[0] == [SendAck()]
    assert todos[-1] == [Reveal()]
