"""The phases of a secure sum for one peer and one attempt, as a pure state machine that turns events into actions.

A *part* is one chunk of an update. Each contributor hides its parts under pairwise masks, which cancel in the sum of
its *masking group*, and under a *self-mask*, which keeps that sum unreadable until the contributor reveals it.

    phase  the peer waits for                                          and then
    A      a signed receipt from each owner of its masked parts        acknowledges that it has them all (`SendAck`)
    B      such an acknowledgement from every contributor              reveals its self-mask (`Reveal`)
    C      the self-masks of its masking group                         can unmask the sums that it owns

If a peer is missing in phase A or B, the attempt ends before this peer has revealed its self-mask. Its masked parts
then reveal nothing, so the same update may enter another attempt under fresh keys. From phase C on, the update is
*spent*: it counts in this sum or in none. `driver.py` feeds the machine and carries out its actions.
"""

from dataclasses import dataclass, field, replace
from enum import StrEnum


class Code(StrEnum):
    """The reason why a secure sum failed. These values appear in events, and are stable."""

    MEMBER_LOST = "member_lost"
    """A peer in the roster is gone."""
    TOO_LATE = "too_late"
    """A part or self-mask missed its deadline, or a peer could not save that its update is spent."""
    INCOMPLETE = "incomplete"
    """A peer's own checks withheld its update, or a sum lacks some of the masked updates."""
    BAD_RECEIPT = "bad_receipt"
    """A receipt does not match the parts that were sent."""
    OTHER_GROUP = "other_group"
    """A peer's statement is about another roster, round or range under this ballot. The leader may have signed two."""
    BAD_KEY = "bad_key"
    """No shared secret can be derived from a peer's mask key."""
    BAD_MASK = "bad_mask"
    """One peer has revealed two different self-masks."""
    OUT_OF_RANGE = "out_of_range"
    """The unmasked values cannot be a sum of updates, so a mask was wrong. The peer at fault cannot be identified."""


@dataclass(frozen=True)
class OwnerReceipt:
    """The event that an owner has signed for all the parts that this peer sent it."""

    owner: int


@dataclass(frozen=True)
class Ack:
    """The event that a contributor has acknowledged having all its receipts."""

    index: int


@dataclass(frozen=True)
class Seed:
    """The event that a contributor has revealed the seed of its self-mask."""

    index: int
    seed: bytes


@dataclass(frozen=True)
class Failure:
    """The event that the sum can no longer be completed."""

    code: Code


Event = OwnerReceipt | Ack | Seed | Failure


@dataclass(frozen=True)
class SendAck:
    """The action of signing and sending this peer's acknowledgement."""


@dataclass(frozen=True)
class Reveal:
    """The action of saving durably that the update is spent, and then sending the self-mask."""


@dataclass(frozen=True)
class End:
    """The action of forgetting this attempt's secrets, after which nothing more is sent for it."""

    code: Code
    is_spent: bool


Action = SendAck | Reveal | End


@dataclass(frozen=True)
class Phases:
    """The state of one peer in a secure sum. Peers are identified by their indices in the roster."""

    index: int | None
    """This peer, or None if it contributes nothing and only owns chunks."""
    contributors: frozenset[int]
    awaited_receipts: frozenset[int]
    """The owners that have yet to send this peer a receipt."""
    acks: frozenset[int] = frozenset()
    """The contributors that have acknowledged, including this peer."""
    seeds: dict[int, bytes] = field(default_factory=dict[int, bytes])
    """The self-masks that have been revealed so far."""
    has_acked: bool = False
    is_revealed: bool = False
    ended: Code | None = None
    """The reason for the failure, once the sum has failed."""


def begin(phases: Phases) -> tuple[Phases, tuple[Action, ...]]:
    """Return the first state and actions. A contributor that sends parts to no other owner acknowledges at once."""
    return _take_due_actions(phases)


def advance(phases: Phases, event: Event) -> tuple[Phases, tuple[Action, ...]]:
    """Return the state after an event, and the actions to carry out."""
    if phases.ended is not None:
        return phases, ()  # late acknowledgements must never make a failed attempt reveal its self-mask

    match event:
        case OwnerReceipt(owner):
            return _take_due_actions(replace(phases, awaited_receipts=phases.awaited_receipts - {owner}))
        case Ack(index):
            return _take_due_actions(replace(phases, acks=phases.acks | {index}))
        case Seed(index, seed):
            if index in phases.seeds and phases.seeds[index] != seed:
                return _end(phases, Code.BAD_MASK)
            return replace(phases, seeds=phases.seeds | {index: seed}), ()
        case Failure(code):
            return _end(phases, code)


def _take_due_actions(phases: Phases) -> tuple[Phases, tuple[Action, ...]]:
    actions: list[Action] = []
    if phases.index is not None and not phases.awaited_receipts and not phases.has_acked:
        phases = replace(phases, has_acked=True, acks=phases.acks | {phases.index})
        actions.append(SendAck())

    # Revealing spends the update, so it waits until the owners are known to have every contributor's parts.
    if phases.has_acked and phases.acks >= phases.contributors and not phases.is_revealed:
        phases = replace(phases, is_revealed=True)
        actions.append(Reveal())
    return phases, tuple(actions)


def _end(phases: Phases, code: Code) -> tuple[Phases, tuple[Action, ...]]:
    # Dropping the seeds leaves nothing with which this peer could unmask a sum of the failed attempt.
    return replace(phases, ended=code, seeds={}), (End(code, is_spent=phases.is_revealed),)
