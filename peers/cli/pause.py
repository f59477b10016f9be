"""`tapestry pause` and `tapestry resume`: free the machine for other work, and take part again.

A peer is *idle* while it has no trainer. It may be idle because the user has *paused* it, or because of a *limit*: its
`--hours`, its data cap or a running game. Messages call the second case "resting". `resume` ends only a pause.
"""

from pathlib import Path
from typing import Annotated

import typer

from peers.cli.output import JsonFlag, print_result
from peers.running import pausing, state_folders
from swarm.clock import pause_s, process_s
from swarm.errors import StateError, UsageError

StateOption = Annotated[
    Path | None, typer.Option(description="State folder of one peer; all in their default folders if left out.")
]
_PAUSE_LIMIT_S = 10.0
_POLL_S = 0.1


def pause(state: StateOption = None, as_json: JsonFlag = False) -> None:
    """Free this machine for a while: training ends within seconds, and the others continue without it.

    The peer stays in its terminal and says that it is paused, until you type `tapestry resume`. You are warned if the
    run cannot continue without it.
    """
    folders = _running_folders(state, "nothing to pause")
    stall_warnings = _warn_of_stalls(folders)
    for folder in folders:
        pausing.pause(folder)
    for folder in folders:
        _wait_until_idle(folder)

    lines: list[str] = []
    for folder in folders:
        # `limit_end` is the time or day at which a resting peer would have started again by itself, or "".
        _, limit_end = pausing.read_idle_cause(folder)
        note = f"; it was resting, and will not begin at {limit_end}" if limit_end else ""
        lines.append(f"paused: {folder}{note}")
    lines += stall_warnings
    lines.append(f"`{pausing.format_command('resume', state)}` ends the pause")
    document = {"paused": [str(folder) for folder in folders], "warnings": stall_warnings}
    print_result(document, "\n".join(lines), as_json=as_json)


def _warn_of_stalls(folders: list[Path]) -> list[str]:
    """Return a warning for each reason why a run cannot go on without these peers. Call this before they pause."""
    from peers.running.status import read_run_state  # This loads slowly.

    runs = [read_run_state(folder) for folder in folders]
    texts = {run.describe_effect_of_pause() for run in runs if run is not None}
    return sorted(text for text in texts if text)


def _wait_until_idle(folder: Path) -> None:
    """Wait until the peer's trainer has ended. If the peer does not react, withdraw the pause and fail."""
    deadline_s = process_s() + _PAUSE_LIMIT_S
    while not pausing.is_idle(folder) and state_folders.is_in_use(folder):
        if process_s() > deadline_s:
            pausing.resume(folder)
            raise StateError(
                f"the peer with {folder} does not pause, as an older release or a script runs it: stop it there"
            )
        pause_s(_POLL_S)


def resume(state: StateOption = None, as_json: JsonFlag = False) -> None:
    """Let a paused machine take part again. It stays idle for a game, on battery, or by its hours or data cap."""
    folders = _running_folders(state, "nothing is paused")
    resumed = [folder for folder in folders if pausing.resume(folder)]

    still_idle: dict[Path, str] = {}
    idle_until: dict[str, str] = {}
    for folder in folders:
        reason, limit_end = pausing.read_idle_cause(folder)
        if reason:
            still_idle[folder] = f"{folder} is {reason}"
        if limit_end:
            idle_until[str(folder)] = limit_end

    if not resumed:
        activities = "; ".join(still_idle.get(folder, f"{folder} is running") for folder in folders)
        raise StateError(f"nothing is paused: {activities}")
    lines = [
        f"the pause is over, but {still_idle[folder]}" if folder in still_idle else f"resumed: {folder}"
        for folder in resumed
    ]
    print_result({"resumed": list(map(str, resumed)), "resting_until": idle_until}, "\n".join(lines), as_json=as_json)


def _running_folders(state: Path | None, error_prefix: str) -> list[Path]:
    """Return the state folders of running peers. If there is none, raise an error that begins with `error_prefix`."""
    if state is not None and not state.is_dir():
        raise UsageError(f"state folder {state} does not exist")
    candidates = [state] if state else state_folders.default_folders()
    running = [folder for folder in candidates if state_folders.is_in_use(folder)]
    if running:
        return running

    if state is None:
        where = "in a default state folder; for a peer that was started with --state, give the same --state here"
    else:
        where = f"with {state}"
    raise StateError(
        f"{error_prefix}: no peer runs {where}. A peer that has ended resumes when you type its `tapestry join` line "
        "again"
    )
