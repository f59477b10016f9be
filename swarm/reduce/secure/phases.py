"""The phases of a secure sum for one peer and one attempt, as a pure state machine that turns events into actions.

A *part* is one chunk of an update. Each contributor hides its parts under pairwise masks, which cancel in the sum of
its *masking group*, and under a *self-mask*, which keeps that sum unreadable until the contributor reveals it.

    phase  the peer waits for                                          and then
    A      the list of who is in the sum, and the owners' receipts     signs that list (`SendAck`)
    B      the signature of everybody on it, under the same list       reveals its self-mask (`Reveal`)
    C      the self-masks of its masking group                         can unmask the sums that it owns

In groups, a coordinator makes the list (`dropouts.py`), and there are no receipts. A peer then also reveals its
pairwise masks with the peers that are not on it. Without groups, the list has all contributors from the start.

If the sum fails in phase A or B, or this peer is not on the list, it never reveals its self-mask. Its masked parts then
reveal nothing, so the same update may enter another sum under fresh keys. From phase C on, the update is *spent*: it
counts in this sum or in none. `driver.py` feeds the machine and carries out its actions.
"""

from dataclasses import dataclass, field, replace
from enum import StrEnum


class Code(StrEnum):
    """The reason why a secure sum failed. These values appear in events, and are stable."""

    MEMBER_LOST = "member_lost"
    """A peer without which the sum cannot be opened is gone."""
    TOO_FEW = "too_few"
    """So many peers have dropped out that fewer than three members remain, or no more than half of the group's."""
    DROPPED_OUT = "dropped_out"
    """This peer's group continues without it, because its parts or results did not arrive. Its update counts later."""
    OTHER_LIST = "other_list"
    """A peer has signed another list of who is in the sum. The group's coordinator may have shown two."""
    TOO_LATE = "too_late"
    """A part or self-mask missed its deadline, or a peer could not save that its update is spent."""
    INCOMPLETE = "incomplete"
    """A peer's own checks withheld its update, or a sum lacks some of the masked updates."""
    BAD_RECEIPT = "bad_receipt"
    """A receipt does not match the parts that were sent."""
    OTHER_GROUP = "other_group"
    """A peer's statement is about another roster, round or range under this ballot. The leader may have signed two."""
    BAD_KEY = "bad_key"
    """A mask key in the roster is invalid, copies another, or is from an earlier join of this peer."""
    BAD_MASK = "bad_mask"
    """One peer has revealed two different self-masks."""
    OUT_OF_RANGE = "out_of_range"
    """The unmasked values cannot be a sum of updates, so a mask was wrong. The peer at fault cannot be identified."""


@dataclass(frozen=True)
class OwnerReceipt:
    """The event that an owner has signed for all the parts that this peer sent it."""

    owner: int


@dataclass(frozen=True)
class Listed:
    """The event that the coordinator has listed who is in the sum: all contributors but those in `missing`."""

    missing: frozenset[int]


@dataclass(frozen=True)
class Ack:
    """The event that a contributor has signed the list without the peers in `missing`."""

    index: int
    missing: frozenset[int] = frozenset()


@dataclass(frozen=True)
class Seed:
    """The event that a contributor has revealed the seed of its self-mask, and its pairwise seeds with `missing`."""

    index: int
    seed: bytes
    missing: frozenset[int] = frozenset()


@dataclass(frozen=True)
class Failure:
    """The event that the sum can no longer be completed."""

    code: Code


Event = OwnerReceipt | Listed | Ack | Seed | Failure


@dataclass(frozen=True)
class SendAck:
    """The action of signing the list, and sending that acknowledgement."""


@dataclass(frozen=True)
class Reveal:
    """The action of saving durably that the update is spent, and then sending the self-mask and pairwise seeds."""


@dataclass(frozen=True)
class End:
    """The action of ending the sum, after which nothing more is signed or revealed for it."""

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
    missing: frozenset[int] | None = frozenset()
    """The contributors that are not on the list, or None until there is one."""
    acks: dict[int, Ack] = field(default_factory=dict[int, Ack])
    """The first acknowledgement of each contributor, including this peer."""
    seeds: dict[int, Seed] = field(default_factory=dict[int, Seed])
    """The self-masks that have been revealed so far."""
    has_acked: bool = False
    is_revealed: bool = False
    ended: Code | None = None
    """The reason for the failure, once the sum has failed."""

    @property
    def survivors(self) -> frozenset[int]:
        """The contributors that are on the list, or may still be."""
        return self.contributors - (self.missing or frozenset[int]())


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
        case Listed(missing):
            # A second list would let the peers of one list reveal the masks that hide a peer of the other.
            if phases.missing is not None:
                return phases, ()
            return _take_due_actions(replace(phases, missing=missing))
        case Ack(index):
            return _take_due_actions(replace(phases, acks={index: event} | phases.acks))
        case Seed(index):
            if phases.seeds.get(index, event) != event:
                return _end(phases, Code.BAD_MASK)
            return _take_due_actions(replace(phases, seeds=phases.seeds | {index: event}))
        case Failure(code):
            return _end(phases, code)


def _take_due_actions(phases: Phases) -> tuple[Phases, tuple[Action, ...]]:
    missing = phases.missing
    if missing is None:
        return phases, ()
    statements = (*phases.acks.values(), *phases.seeds.values())
    if any(statement.missing != missing for statement in statements if statement.index not in missing):
        return _end(phases, Code.OTHER_LIST)
    if phases.index is None:
        return phases, ()
    if phases.index in missing:
        return _end(phases, Code.DROPPED_OUT)

    actions: list[Action] = []
    if not phases.awaited_receipts and not phases.has_acked:
        phases = replace(phases, has_acked=True, acks=phases.acks | {phases.index: Ack(phases.index, missing)})
        actions.append(SendAck())

    # Each peer on the list has now promised never to reveal the masks that it shares with the others on it.
    if phases.has_acked and phases.acks.keys() >= phases.survivors and not phases.is_revealed:
        phases = replace(phases, is_revealed=True)
        actions.append(Reveal())
    return phases, tuple(actions)


def _end(phases: Phases, code: Code) -> tuple[Phases, tuple[Action, ...]]:
    # Dropping the seeds leaves nothing with which this peer could unmask a sum of the failed attempt.
    return replace(phases, ended=code, seeds={}), (End(code, is_spent=phases.is_revealed),)
