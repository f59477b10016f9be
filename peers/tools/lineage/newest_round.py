"""Finds the newest round of a state folder, whose base a running peer that does not vote may have to save first."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from peers.running.state_folders import is_in_use
from swarm.chain.run import Run
from swarm.storage.checkpoints import write_limit_s
from swarm.storage.past_rounds import restorable_rounds
from swarm.storage.save_requests import request_save
from swarm.sync.folder import last_record


def save_newest_round(run: Run, state: Path, report: Callable[[str], None] = lambda text: None) -> int | None:
    """Have a running peer save its base if the folder does not lead to it, and return the round that it has saved.

    Return None if that was unnecessary or has failed.
    """
    last_round = last_record(state)
    if _newest_restorable(state) >= last_round or not is_in_use(state):
        return None
    report("asking the running peer to save its model")
    asyncio.run(request_save(state, write_limit_s(run.state_bytes)))
    # The folder may also have the results of a round that has no record yet.
    saved_round = min(_newest_restorable(state), last_record(state))
    return saved_round if saved_round >= last_round else None


def _newest_restorable(state: Path) -> int:
    return max(restorable_rounds(state), default=-1)
