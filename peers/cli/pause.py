"""`tapestry pause` and `tapestry resume`: free the machine for other work, and take part again."""

from pathlib import Path
from typing import Annotated

import typer

from peers.cli.output import JsonFlag, show
from peers.running import pausing, state_folders
from swarm.clock import pause_s, process_s
from swarm.errors import StateError, UsageError

State = Annotated[Path | None, typer.Option(help="State folder of one peer; all in their default folders if left out.")]
_LIMIT_S = 10.0
_LOOK_EVERY_S = 0.1


def pause(state: State = None, as_json: JsonFlag = False) -> None:
    """Free this machine for a while: training ends within seconds, and the others go on without it.

    The peer stays in its terminal and says that it is paused; `tapestry resume` lets it go on.
    """
    running = _running(state)
    if not running:
        raise StateError("nothing to pause: no peer runs here; name a state folder of your own with --state")
    for folder in running:
        pausing.pause(folder)
    for folder in running:
        _await_rest(folder)
    names = [str(folder) for folder in running]
    show({"paused": names}, f"paused: {', '.join(names)}; `tapestry resume` goes on", as_json=as_json)


def resume(state: State = None, as_json: JsonFlag = False) -> None:
    """Let a paused machine take part again."""
    resumed = [str(folder) for folder in _running(state) if pausing.resume(folder)]
    if not resumed:
        raise StateError("nothing is paused on this machine")
    show({"resumed": resumed}, f"goes on: {', '.join(resumed)}", as_json=as_json)


def _running(state: Path | None) -> list[Path]:
    if state is not None and not state.is_dir():
        raise UsageError(f"state folder {state} does not exist")
    return [folder for folder in ([state] if state else state_folders.places()) if state_folders.is_held(folder)]


def _await_rest(folder: Path) -> None:
    """Waits until the peer's trainer has ended. Raises StateError for a peer that does not listen."""
    until_s = process_s() + _LIMIT_S
    while not pausing.rests(folder) and state_folders.is_held(folder):
        if process_s() > until_s:
            pausing.resume(folder)
            raise StateError(
                f"the peer with {folder} does not pause, as an older release or a script runs it: stop it there"
            )
        pause_s(_LOOK_EVERY_S)
