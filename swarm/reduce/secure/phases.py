"""The phases of a secure sum for one peer and one attempt, as a pure state machine: takes events, returns actions.

    A  this peer has sent its masked parts; each owner answers with a signed receipt    Receipt(owner)
    B  all receipts are here: this peer signs its word that they are                    -> SayAllKept
    C  the words of all givers are here: this peer reveals its self-mask                -> Reveal
       the self-masks of a circle are here: its owners remove them from the sums

If a peer is missing in A or B, the attempt ends before any self-mask was sent. Then the masked parts reveal nothing,
and the same update may go into another attempt under fresh keys. From C on the update is spent: it is in this sum or in
none. After its end the machine returns no more actions.
"""

from dataclasses import dataclass, field, replace
from enum import StrEnum


class Code(StrEnum):
    """Why a secure sum failed. Codes are stable."""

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
    """The unmasked values are no sum of updates, so a mask was wrong. The peer at fault cannot be found."""


@dataclass(frozen=True)
class OwnerReceipt:
    """An owner has signed for this peer's parts."""

    owner: int


@dataclass(frozen=True)
class Ack:
    """A giver has all its receipts."""

    index: int


@dataclass(frozen=True)
class Seed:
    """A giver's self-mask."""

    index: int
    seed: bytes


@dataclass(frozen=True)
class Failure:
    """The sum cannot be completed."""

    code: Code


Event = OwnerReceipt | Ack | Seed | Failure


@dataclass(frozen=True)
class SendAck:
    """Sign and send this peer's word."""


@dataclass(frozen=True)
class Reveal:
    """The update is spent from here on: make that durable, then send the self-mask."""


@dataclass(frozen=True)
class End:
    """Forget every secret of this attempt; send nothing more of it."""

    code: Code
    is_spent: bool


Action = SendAck | Reveal | End


@dataclass(frozen=True)
class Phases:
    """The state of one peer. `seat` is None for a peer that gives nothing, but owns chunks."""

    index: int | None
    contributors: frozenset[int]
    due: frozenset[int]
    """Owners that have yet to send this peer their receipt."""
    words: frozenset[int] = frozenset()
    seeds: dict[int, bytes] = field(default_factory=dict[int, bytes])
    has_said: bool = False
    is_revealed: bool = False
    ended: Code | None = None


def begin(phases: Phases) -> tuple[Phases, tuple[Action, ...]]:
    """The first actions: a peer that sends its parts to no owner needs no receipt."""
    return _due(phases)


def advance(phases: Phases, happened: Event) -> tuple[Phases, tuple[Action, ...]]:
    """The state and actions after an event."""
    if phases.ended is not None:
        return phases, ()
    match happened:
        case OwnerReceipt(owner):
            return _due(replace(phases, due=phases.due - {owner}))
        case Ack(participant):
            return _due(replace(phases, words=phases.words | {participant}))
        case Seed(participant, seed):
            if phases.seeds.get(participant, seed) != seed:
                return _end(phases, Code.BAD_MASK)
            return replace(phases, seeds=phases.seeds | {participant: seed}), ()
        case Failure(code):
            return _end(phases, code)


def _due(phases: Phases) -> tuple[Phases, tuple[Action, ...]]:
    todo: list[Action] = []
    if phases.index is not None and not phases.due and not phases.has_said:
        phases = replace(phases, has_said=True, words=phases.words | {phases.index})
        todo.append(SendAck())
    if phases.has_said and phases.words >= phases.contributors and not phases.is_revealed:
        phases = replace(phases, is_revealed=True)
        todo.append(Reveal())
    return phases, tuple(todo)


def _end(phases: Phases, code: Code) -> tuple[Phases, tuple[Action, ...]]:
    return replace(phases, ended=code, seeds={}), (End(code, phases.is_revealed),)
