"""`tapestry join`: takes part in a run with nothing but an invite."""

import signal
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated

import typer

from peers.cli import arguments
from peers.cli.output import JsonFlag, show


def join(
    invite: Annotated[str, typer.Argument(help="The one word that `tapestry bootstrap` or `tapestry invite` printed.")],
    data: Annotated[
        Path | None, typer.Option(help="Folder of your own text to train on; the run's text if left out.")
    ] = None,
    state: Annotated[
        Path | None, typer.Option(help="State folder; one for each run in ~/.local/state/tapestry if left out.")
    ] = None,
    max_rounds: Annotated[
        int | None, typer.Option(min=1, help="Stop when the Shared Base has reached this round.")
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask; say what was assumed.")] = False,
    jurisdiction: Annotated[
        str | None, typer.Option(help="ISO 3166 code of the country whose law applies here; asked once if left out.")
    ] = None,
    upload_limit: Annotated[
        float | None, typer.Option(metavar="MBIT/S", min=0.1, help="Send no faster than this; the others know of it.")
    ] = None,
    hours: Annotated[
        str | None, typer.Option(metavar="FROM-TO", help="Train at these hours only, local time, such as 22-7.")
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Give this machine to a run: one line, and it trains with the others.

    Says first what will happen and what it takes, and asks once. Ctrl+C stops it cleanly, and the same line goes on.
    """
    from swarm.net.invite import decode

    found = decode(invite)
    code = None if jurisdiction is None else arguments.jurisdiction(jurisdiction, "--jurisdiction")

    from rich.console import Console
    from rich.text import Text

    from peers.running import control, place
    from peers.running.arrival import Person, Wishes, arrive, scout_for
    from peers.running.taking_part import Settings, Summary, prepare, what_is_left

    span = None if hours is None else control.parse_hours(hours)
    folder = state or place.place_of(found.run_id)
    if data is not None:
        from peers.cli.before_peer import Typed, check_ready

        check_ready(Typed(join=found.addresses, data=data, jurisdiction=code, state=folder))
    console = Console(stderr=as_json)
    asks = not yes and sys.stdin.isatty() and console.is_terminal

    def tell(text: str) -> None:
        console.print(Text(text), soft_wrap=True)

    person = Person(
        tell=tell,
        agrees=lambda question: not asks or typer.confirm(question, default=True, err=as_json),
        asks_code=lambda question, usual: typer.prompt(question, default=usual, err=as_json) if asks else usual,
    )
    wishes = Wishes(
        state=folder, data=data, jurisdiction=code, max_rounds=max_rounds, upload_bps=int(1e6 * (upload_limit or 0))
    )

    from peers.running.given import Tally
    from peers.running.screen import Screen

    with ExitStack() as stack:
        lock = stack.enter_context(place.lock(folder))
        scout = stack.enter_context(scout_for(found, wishes, lock.descriptor))
        control.begin(folder)
        tally, summary = Tally(folder), Summary()
        screen = Screen(console, tally, summary)
        first = None
        if data is None:  # no data to read first, so the trainer starts while the scout looks at the run
            bare = prepare(Settings(join=found.addresses, state=folder), Console(quiet=True), lock.descriptor)
            first = bare.peer(screen.see, scout)
            stack.callback(first.abandon)
            first.begin()
        settings = arrive(found, wishes, person, scout)
        if settings is None:
            return

        from peers.running.shift import Shift

        prepared = prepare(settings, console, lock.descriptor)
        if first is not None:
            first.settle(prepared.settings)
        shift = Shift(prepared, folder, span, screen, scout, first)

        def stop(number: int, frame: object) -> None:
            shift.stop()

        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, stop)
        with screen:
            exported = shift.run()
    said = {**summary.fields, "shared_base": None if exported is None else str(exported), "given": tally.given}
    text = f"given so far: {tally.given.sentence}\n{what_is_left(folder, summary.round, exported)}"
    show(said, text, as_json=as_json)
    sys.stdout.flush()
