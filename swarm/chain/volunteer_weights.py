"""Caps the weight that the unchecked volunteers of a public run have together.

Keys are free, so a limit for each volunteer would limit nothing. A trainer is *trusted* if a member has admitted it or
if it has passed its spot checks (`verdicts.py`). All other volunteers together get at most a quarter of a round's
weight, however many they are and whatever they claim.

Two exceptions keep the cap from wasting the work of honest volunteers:

- A trusted trainer stands for only a quarter of the weight. So the cap is three quarters beside one of them, and a half
  beside two. Otherwise the first volunteer to pass a check would make up most of the mean by itself.
- There is no cap in a round in which nobody can be checked, because no volunteer could ever rise above it.
"""

from collections.abc import Sequence

from swarm.chain.participant import Participant
from swarm.chain.token_weights import member_cap
from swarm.chain.verdicts import MIN_TRAINERS_FOR_CHECKS, Standing, standings
from swarm.charter.manifest import Charter
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError
from swarm.vector.weights import MAX_WEIGHT, capped_weights

_QUARTERS = 4
_QUARTER_WEIGHT = MAX_WEIGHT // _QUARTERS
"""Where the cap applies, all weights are scaled so that a quarter of their sum is about this much."""


def cap_unchecked_volunteers(
    charter: Charter, participants: Sequence[Participant], weights: tuple[int, ...]
) -> tuple[int, ...]:
    """Return a roster's weights with the unchecked volunteers' share lowered to the cap, if it is above that.

    Raises:
        ProtocolError: No weights can keep the charter's cap on each member.
    """
    if not (charter.is_public and _are_checks_running(charter, participants)):
        return weights

    standing = standings((entry.peer for entry in participants), (entry.verdicts for entry in participants))
    unchecked: dict[int, int] = {}
    others: dict[int, int] = {}
    trusted_trainers = 0
    for index, participant in enumerate(participants):
        if not weights[index]:
            continue
        if participant.member == OPEN_MEMBER and standing[participant.peer] is not Standing.CHECKED:
            unchecked[index] = weights[index]
            continue
        others[index] = weights[index]
        if participant.tokens and standing[participant.peer] is not Standing.FAILED:
            trusted_trainers += 1

    trusted_quarters = min(trusted_trainers, _QUARTERS - 1)
    unchecked_quarters = _QUARTERS - trusted_quarters
    if _QUARTERS * sum(unchecked.values()) <= unchecked_quarters * sum(weights):
        return weights

    # Rounding adds at most 1 to each weight, which the unchecked volunteers' total has to allow for.
    lowered = _scaled_to(others, trusted_quarters * _QUARTER_WEIGHT)
    lowered |= _scaled_to(unchecked, unchecked_quarters * _QUARTER_WEIGHT - len(unchecked))
    lowered = _within_member_cap(charter, participants, lowered)
    return tuple(lowered.get(index, 0) for index in range(len(participants)))


def _are_checks_running(charter: Charter, participants: Sequence[Participant]) -> bool:
    """Return whether a round has what spot checks need: enough trainers, and a server that coordinates them."""
    trainers = sum(1 for participant in participants if participant.contributes and participant.tokens)
    has_coordinator = any(participant.verdicts is not None for participant in participants)
    return charter.weights.audited and has_coordinator and trainers >= MIN_TRAINERS_FOR_CHECKS


def _scaled_to(weights: dict[int, int], total: int) -> dict[int, int]:
    """Return positive weights in the same proportions, whose sum exceeds `total` by at most their number."""
    old_total = sum(weights.values())
    return {index: 1 + weight * total // old_total for index, weight in weights.items()}


def _within_member_cap(
    charter: Charter, participants: Sequence[Participant], weights: dict[int, int]
) -> dict[int, int]:
    """Apply the charter's cap on each member again. It has priority, and the volunteers' loss is the members' gain."""
    members = [participants[index].member for index in weights]
    tokens = [participants[index].tokens for index in weights]
    try:
        capped = capped_weights(list(weights.values()), members, member_cap(charter, tokens, members))
    except ValueError as error:
        raise ProtocolError(f"this roster cannot keep the charter's cap: {error}") from None
    return dict(zip(weights, capped, strict=True))
