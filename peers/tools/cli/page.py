"""`tapestry page`: a run's public page, as static files or served."""

from contextlib import ExitStack
from pathlib import Path
from typing import Annotated

import typer

from peers.cli.long_work import ProgressReporter, interrupt_on_signals
from peers.cli.output import JsonFlag, print_result
from peers.tools.cli.export import MemberKey, Warnings
from swarm.errors import StateError, UsageError
from swarm.identity.key import Identity
from swarm.node.lifecycle.paths import default_state
from swarm.node.lifecycle.state_lock import StateLock


def page(
    source: Annotated[str, typer.Argument(help="The folder of `tapestry found`, a state folder, or an invite.")],
    out: Annotated[Path | None, typer.Option(metavar="DIR", help="Write static files into this folder.")] = None,
    serve: Annotated[
        str | None,
        typer.Option(metavar="[HOST:]PORT", help="Serve the page, on 127.0.0.1 unless HOST says 0.0.0.0 or another."),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", help="Write the files again after each round.")] = False,
    invite: Annotated[
        str | None,
        typer.Option("--invite", metavar="INVITE", help="For the line to join, instead of the source's own."),
    ] = None,
    identity: MemberKey = None,
    state: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="For the page's sums and records; in ~/.local/state/tapestry if left out."),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Make the run's public page: loss, progress, peers by country, credit, and the line to join.

    The page has no script and loads nothing from elsewhere. Its figures come from the commit records.
    """
    if out is None and serve is None:
        raise UsageError("say where the page goes: --out DIR for static files, or --serve 8471")

    from peers.machine.listening import url_of
    from peers.running.visiting import run_until_signal
    from peers.tools.export.source import read_source
    from peers.tools.page.figures import Figures
    from peers.tools.page.publishing import Folder, Mirror, Publisher, folder_of, invite_of, prepare_output
    from peers.tools.page.server import open_port

    named, warn, is_ready = read_source(source), Warnings(), False
    if named is None:
        raise UsageError(
            f"{source} is neither a folder with a charter.toml nor an invite: give the folder that `tapestry found` "
            "made, or the word that `tapestry bootstrap` printed"
        )
    found = folder_of(named) if isinstance(named, Path) else named
    run_id = found.run.id if isinstance(found, Folder) else found.run_id
    line = invite_of(found, run_id, invite, warn)
    place = state or default_state().with_name(f"page-{run_id[:16]}")
    if place.is_file():
        raise UsageError(f"--state: {place} is a file: give the page an empty folder of its own")
    if (place / "charter.toml").exists():
        raise UsageError(f"--state: {place} is the folder of a peer or a run: give the page an empty folder of its own")
    follows = follow or serve is not None

    with ExitStack() as stack:
        listening = None if serve is None else stack.enter_context(open_port(serve))
        url = None if listening is None else url_of(listening)
        if out is not None:
            prepare_output(out)
        place.mkdir(parents=True, exist_ok=True)
        stack.enter_context(interrupt_on_signals())
        doing = stack.enter_context(ProgressReporter())

        def say(text: str) -> None:
            if not is_ready:
                doing.report(text)

        def ready(figures: Figures) -> None:
            nonlocal is_ready
            if is_ready:
                return
            is_ready = True
            doing.report("")
            if figures.may_be_behind:
                warn(
                    f"the run may be further than round {figures.round:,}, and the page says so: "
                    "give a member's state folder, or the invite while most peers are online"
                )
            document: dict[str, object] = {
                "folder": out and str(out),
                "url": url,
                "run_id": run_id,
                "state": figures.state,
            }
            document |= {"round": figures.round, "tokens": figures.tokens, "peers": figures.peers}
            document["may_be_behind"] = figures.may_be_behind
            places = " and at ".join(filter(None, (url, out and str(out / "index.html"))))
            text = f"the page of round {figures.round:,} is at {places}" + "; it follows the run until Ctrl+C" * follows
            print_result({**document, "warnings": warn.given}, text, as_json=as_json)

        if isinstance(found, Folder):
            origin = found
        else:
            try:
                stack.enter_context(StateLock(place))
            except StateError as error:
                if not isinstance(error.__context__, BlockingIOError):
                    raise
                raise StateError(f"another `tapestry page` is using {place}: give this one its own --state") from None
            origin = Mirror(found, place, None if identity is None else Identity.load(identity), say)
        publishing = Publisher(
            source=origin,
            place=place,
            invite=invite and line,  # the source's own changes with the run's servers
            out=out,
            listening=listening,
            follows=follows,
            say=say,
            warn=warn,
            ready=ready,
        )
        try:
            run_until_signal(publishing.run())
        except KeyboardInterrupt:
            if not is_ready:
                raise
