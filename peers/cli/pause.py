"""`tapestry pause` and `tapestry resume`: free the machine for other work, and take part again."""

from pathlib import Path
from typing import Annotated

import typer

from peers.cli.output import JsonFlag, print_result
from peers.running import pausing, state_folders
from swarm.clock import pause_s, process_s
from swarm.errors import StateError, UsageError

StateOption = Annotated[
    Path | None, typer.Option(help="State folder of one peer; all in their default folders if left out.")
]
_LIMIT_S = 10.0
_LOOK_EVERY_S = 0.1


def pause(state: StateOption = None, as_json: JsonFlag = False) -> None:
    """Free this machine for a while: training ends within seconds, and the others go on without it.

    The peer stays in its terminal and says that it is paused; `tapestry resume` lets it go on.
    """
    running = _running(state, "nothing to pause")
    for folder in running:
        pausing.pause(folder)
    for folder in running:
        until_s = process_s() + _LIMIT_S
        while not pausing.is_idle(folder) and state_folders.is_in_use(folder):  # until its trainer has ended
            if process_s() > until_s:
                pausing.resume(folder)
                raise StateError(
                    f"the peer with {folder} does not pause, as an older release or a script runs it: stop it there"
                )
            pause_s(_LOOK_EVERY_S)
    ends = {folder: pausing.read_limit(folder)[1] for folder in running}
    lines = [f"paused: {one}{at and f'; it was resting, and will not begin at {at}'}" for one, at in ends.items()]
    text = "\n".join((*lines, f"`{pausing.format_command('resume', state)}` ends the pause"))
    print_result({"paused": [str(folder) for folder in running]}, text, as_json=as_json)


def resume(state: StateOption = None, as_json: JsonFlag = False) -> None:
    """Let a paused machine take part again. It rests on for a game, on battery, or by its hours or data cap."""
    running = _running(state, "nothing is paused")
    resumed = [folder for folder in running if pausing.resume(folder)]
    limits = [(str(folder), *pausing.read_limit(folder)) for folder in running]
    resting = {name: at for name, _, at in limits if at}
    rests = {name: f"{name} is {reason}" for name, reason, _ in limits if reason}
    if not resumed:
        doing = (rests.get(str(folder), f"{folder} is running") for folder in running)
        raise StateError(f"nothing is paused: {'; '.join(doing)}")
    names = [str(folder) for folder in resumed]
    lines = [f"the pause is over, but {rests[name]}" if name in rests else f"resumed: {name}" for name in names]
    print_result({"resumed": names, "resting_until": resting}, "\n".join(lines), as_json=as_json)


def _running(state: Path | None, otherwise: str) -> list[Path]:
    """The folders of running peers. Raises a TapestryError that begins with `otherwise` if there is none."""
    if state is not None and not state.is_dir():
        raise UsageError(f"state folder {state} does not exist")
    if found := [
        folder for folder in ([state] if state else state_folders.default_folders()) if state_folders.is_in_use(folder)
    ]:
        return found
    where = "in a default state folder; for a peer that was started with --state, give the same --state here"
    raise StateError(
        f"{otherwise}: no peer runs {where if state is None else f'with {state}'}. A peer that has ended goes on when "
        "you type its `tapestry join` line again"
    )
