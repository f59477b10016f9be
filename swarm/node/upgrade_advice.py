"""Tells the members of a run that began before 0.12 what is left to do after they have upgraded.

They may have to repeat decisions that a rollback has lost (`swarm.compat.lost_decisions`), and they should adopt the
ordered log.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from swarm import events
from swarm.compat.charters import ORDERED_LOG_RELEASE, check_needs_change, with_ordered_log, with_raised_needs
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId
from swarm.round.context import Context
from swarm.round.timing import handover
from swarm.versioning import serialization

ADOPT_LOG = (
    f"all voters run Tapestry {ORDERED_LOG_RELEASE} or later. Once the other peers do too, a member should type "
    "`tapestry run set --ordered-log`. Until then, one faulty member can stop the run with conflicting documents"
)
_PAUSE_S = 5.0


async def keep_advising(ctx: Context, state: Path, release_of: Callable[[PeerId], str]) -> NoReturn:
    """Warn of each open matter when it arises, and therefore again at every start."""
    reported: list[str] = []
    while True:
        advice = ctx.replica.rulebook.document_store.describe_lost(state)
        # The amendment that adopts the log would take the epoch of a lost one, so it has to wait.
        if not advice and _should_adopt_log(ctx, release_of):
            advice = [ADOPT_LOG]
        for text in advice:
            if text not in reported:
                ctx.sink(events.Note(text=text, is_warning=True))
                reported.append(text)
        await asyncio.sleep(_PAUSE_S)


def _should_adopt_log(ctx: Context, release_of: Callable[[PeerId], str]) -> bool:
    """Return whether the run lacks the log, although its voters and this peer's servers could all read it."""
    rules = ctx.replica.rulebook.newest
    if rules.has_log or handover.is_over(ctx):
        return False
    try:
        check_needs_change(rules.charter, with_raised_needs(with_ordered_log(rules.charter)))
    except CharterError:
        return False  # The run is too old to require a newer release.
    others = {*ctx.voter_set.voters, *ctx.peer.seeds} - {ctx.me}
    return not any(serialization.is_newer(ORDERED_LOG_RELEASE, release_of(peer)) for peer in others)
