"""Says which members and signatures a run is waiting for, in the same words on every screen."""

import re
from collections.abc import Iterable

from swarm import events
from swarm.text.escaping import printable
from swarm.text.names import format_names

NEEDS_THREE_MEMBERS = "secure aggregation needs three members"
HOW_TO_SIGN = "tapestry run sign"
HOW_TO_REGAIN_QUORUM = (
    "Rounds resume by themselves when enough are back. If they are gone for good, a founder types "
    "`tapestry run recover`"
)
_NEEDS_VOTERS = f"too few members with a vote are online. {HOW_TO_REGAIN_QUORUM}"
_SIGNATURES = re.compile(r".* \((\d+ of \d+ signatures; .*)\)")
"""Matches a line of `swarm.governance.wording.describe_proposal`. Its group is the part that a signature changes."""


def waiting_for(members: Iterable[str], cause: str) -> str:
    """Say that rounds wait for these members, and why."""
    return f"Waiting for {format_names(members) or 'another member'}: {cause}"


def describe_pause(awaited: events.MembersAwaited) -> str:
    """Say for whom rounds wait, or return "" if they do not."""
    if not awaited.pauses:
        return ""
    if awaited.missing_voters:
        return waiting_for(awaited.missing_voters, _NEEDS_VOTERS)
    remedy = "" if awaited.absent else ", and `tapestry run invite` adds one"
    return waiting_for(awaited.absent, NEEDS_THREE_MEMBERS + remedy)


def describe_absence(awaited: events.MembersAwaited) -> list[str]:
    """Return the lines on a pause of the rounds, and on the members without a running peer."""
    lines = [describe_pause(awaited)] if awaited.pauses else []
    if awaited.absent:
        lines.append(f"members without a running peer: {format_names(awaited.absent)}")
    return [printable(line) for line in lines]


def describe_awaited(awaited: events.MembersAwaited) -> list[str]:
    """Return the lines on absent members, open invitations and open proposals."""
    return [*describe_absence(awaited), *map(printable, (*awaited.invited, *awaited.proposals))]


def describe_news(before: events.MembersAwaited | None, now: events.MembersAwaited, how_to_sign: str) -> list[str]:
    """Return the lines that a log adds when the run waits for something else than `before`."""
    old_lines = [] if before is None else describe_awaited(before)
    lines = [line for line in (*describe_absence(now), *map(printable, now.invited)) if line not in old_lines]

    known_names = {_name_of(line) for line in old_lines}
    has_new_proposal = False
    for proposal in map(printable, now.proposals):
        if proposal in old_lines:
            continue
        signatures = _SIGNATURES.fullmatch(proposal)
        if signatures and _name_of(proposal) in known_names:  # The log has said what it does.
            lines.append(f"{_name_of(proposal)}: {signatures[1]}")
        else:
            lines.append(proposal)
            has_new_proposal = True

    was_asked = before is not None and before.needs_signature
    if now.needs_signature and (has_new_proposal or not was_asked):
        lines.append(f"to read and sign: {how_to_sign}")
    if before is not None and before.absent and not now.absent:
        lines.insert(0, f"no longer waiting for {format_names(before.absent)}")
    return lines


def _name_of(proposal: str) -> str:
    """Return the beginning of a proposal's line, which has its id."""
    return proposal.partition(":")[0]
