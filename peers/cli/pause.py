"""`tapestry pause` and `tapestry resume`: free the machine for other work, and take part again."""

from pathlib import Path
from typing import Annotated

import typer

from peers.cli.output import JsonFlag, show
from swarm.errors import StateError, UsageError

State = Annotated[
    Path | None, typer.Option(help="State folder of one run; all that were joined on this machine if left out.")
]
_LIMIT_S = 10.0
_LOOK_EVERY_S = 0.1


def pause(state: State = None, as_json: JsonFlag = False) -> None:
    """Free this machine for a while: training ends within seconds, and the others go on without it.

    `tapestry join` stays in its terminal and says that it is paused; `tapestry resume` lets it go on.
    """
    from peers.running import control, place

    running = [folder for folder in _folders(state) if place.is_held(folder)]
    if not running:
        raise StateError("nothing to pause: this machine takes part in no run that it has joined")
    for folder in running:
        control.pause(folder)
    for folder in running:
        _await_rest(folder)
    names = [str(folder) for folder in running]
    show({"paused": names}, f"paused: {', '.join(names)}; `tapestry resume` goes on", as_json=as_json)


def resume(state: State = None, as_json: JsonFlag = False) -> None:
    """Let a paused machine take part again."""
    from peers.running import control

    resumed = [str(folder) for folder in _folders(state) if control.resume(folder)]
    if not resumed:
        raise StateError("nothing is paused on this machine")
    show({"resumed": resumed}, f"goes on: {', '.join(resumed)}", as_json=as_json)


def _folders(state: Path | None) -> list[Path]:
    from peers.running import place

    if state is None:
        return place.places()
    if not state.is_dir():
        raise UsageError(f"state folder {state} does not exist")
    return [state]


def _await_rest(folder: Path) -> None:
    """Waits until the peer's trainer has ended. Raises StateError for a peer that does not listen."""
    from peers.running import control, place
    from swarm.clock import pause_s, process_s

    until_s = process_s() + _LIMIT_S
    while not control.rests(folder) and place.is_held(folder):
        if process_s() > until_s:
            control.resume(folder)
            raise StateError(
                f"the peer with {folder} does not pause, as `tapestry peer` has started it: Ctrl+C there ends it"
            )
        pause_s(_LOOK_EVERY_S)
