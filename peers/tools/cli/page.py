"""`tapestry page`: publishes a run's public web page, as static files or from a small server."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from peers.cli.long_work import ProgressReporter, interrupt_on_signals
from peers.cli.output import JsonFlag, print_result
from peers.tools.cli.export import MemberKey, Warnings
from swarm.errors import StateError, UsageError
from swarm.node.lifecycle.paths import default_state
from swarm.node.lifecycle.state_lock import StateLock

if TYPE_CHECKING:
    from peers.tools.page.figures import Figures


class _Output:
    """Shows progress until the first version of the page is out, then prints where it is, and is silent afterwards."""

    def __init__(self, progress: ProgressReporter, print_location: "Callable[[Figures], None]") -> None:
        self._progress = progress
        self._print_location = print_location
        self.is_published = False

    def report(self, text: str) -> None:
        if not self.is_published:
            self._progress.report(text)

    def on_published(self, figures: "Figures") -> None:
        if not self.is_published:
            self.is_published = True
            self._progress.report("")
            self._print_location(figures)


def page(
    source: Annotated[
        str, typer.Argument(description="The folder of `tapestry found`, a state folder, an invite or an address.")
    ],
    out: Annotated[Path | None, typer.Option(metavar="DIR", description="Write static files into this folder.")] = None,
    serve: Annotated[
        str | None,
        typer.Option(
            metavar="[HOST:]PORT", description="Serve the page, on 127.0.0.1 unless HOST says 0.0.0.0 or another."
        ),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", description="Write the files again after each round.")] = False,
    invite: Annotated[
        str | None,
        typer.Option("--invite", metavar="INVITE", description="For the line to join, instead of the source's own."),
    ] = None,
    identity: MemberKey = None,
    state: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR", description="For the page's sums and records; in ~/.local/state/tapestry if left out."
        ),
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
    from peers.tools.page.folder_source import FolderSource, choose_invite, read_folder_source
    from peers.tools.page.mirror import Mirror
    from peers.tools.page.publishing import Publisher, prepare_output
    from peers.tools.page.server import open_port

    folder_or_invite = read_source(source)
    if folder_or_invite is None:
        raise UsageError(
            f"{source} is neither a folder with a charter.toml nor an invite: give the folder that `tapestry found` "
            "made, the invite that `tapestry bootstrap` printed, or its server's HOST:PORT"
        )
    origin = read_folder_source(folder_or_invite) if isinstance(folder_or_invite, Path) else folder_or_invite
    run_id = origin.run.id if isinstance(origin, FolderSource) else origin.run_id
    warn = Warnings()
    join_invite = choose_invite(origin, run_id, invite, warn)
    work_folder = _choose_work_folder(state, run_id)
    follows = follow or serve is not None

    with ExitStack() as stack:
        listening = None if serve is None else stack.enter_context(open_port(serve))
        url = None if listening is None else url_of(listening)
        if out is not None:
            prepare_output(out)
        work_folder.mkdir(parents=True, exist_ok=True)
        stack.enter_context(interrupt_on_signals())
        progress = stack.enter_context(ProgressReporter())

        print_location = partial(
            _print_published, run_id=run_id, url=url, out=out, warn=warn, follows=follows, as_json=as_json
        )
        output = _Output(progress, print_location)

        if isinstance(origin, FolderSource):
            page_source = origin
        else:
            _lock_work_folder(stack, work_folder)
            page_source = Mirror(origin, work_folder, identity, output.report)
        publisher = Publisher(
            source=page_source,
            work_folder=work_folder,
            # Only an explicit invite is fixed, because the source's own changes with the run's servers.
            invite=join_invite if invite else None,
            out=out,
            listening=listening,
            follows=follows,
            report=output.report,
            warn=warn,
            on_published=output.on_published,
        )
        try:
            run_until_signal(publisher.run())
        except KeyboardInterrupt:
            if not output.is_published:  # afterwards, Ctrl+C is the usual way to end
                raise


def _choose_work_folder(state: Path | None, run_id: str) -> Path:
    """Return the folder for the page's sums and records. Raises UsageError if `--state` names an unsuitable one."""
    folder = state or default_state().with_name(f"page-{run_id[:16]}")
    remedy = "give the page an empty folder of its own"
    if folder.is_file():
        raise UsageError(f"--state: {folder} is a file: {remedy}")
    if (folder / "charter.toml").exists():
        raise UsageError(f"--state: {folder} is the folder of a peer or a run: {remedy}")
    return folder


def _lock_work_folder(stack: ExitStack, folder: Path) -> None:
    try:
        stack.enter_context(StateLock(folder))
    except StateError as error:
        if not isinstance(error.__context__, BlockingIOError):
            raise
        raise StateError(f"another `tapestry page` is using {folder}: give this one its own --state") from None


def _print_published(
    figures: "Figures", run_id: str, url: str | None, out: Path | None, warn: Warnings, *, follows: bool, as_json: bool
) -> None:
    """Print where the page is, and warn if it may be out of date."""
    if figures.may_be_behind:
        warn(
            f"the run may be further than round {figures.round:,}, and the page says so: "
            "give a member's state folder, or the invite while most peers are online"
        )
    document = {
        "folder": None if out is None else str(out),
        "url": url,
        "run_id": run_id,
        "state": figures.state,
        "round": figures.round,
        "tokens": figures.tokens,
        "peers": figures.peers,
        "may_be_behind": figures.may_be_behind,
        "warnings": warn.messages,
    }

    locations: list[str] = []
    if url is not None:
        locations.append(url)
    if out is not None:
        locations.append(str(out / "index.html"))
    text = f"the page of round {figures.round:,} is at {' and at '.join(locations)}"
    if follows:
        text += "; it follows the run until Ctrl+C"
    print_result(document, text, as_json=as_json)
