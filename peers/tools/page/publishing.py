"""Runs `tapestry page`: takes the figures from a source, and hands the files to a folder, a server or both."""

import asyncio
import hashlib
import socket
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path

from peers.tools.page.figures import Figures
from peers.tools.page.markup import CREDIT, CREDIT_FIGURES, FIGURES, INDEX, files_of
from peers.tools.page.mirror import Mirror
from peers.tools.page.page import Heard, Page, rest_s
from peers.tools.page.server import Server
from swarm.chain.run import Run
from swarm.clock import unix_s
from swarm.errors import StateError, UsageError
from swarm.net.tasks import first_of
from swarm.storage.disk import disk_errors, replace_file
from swarm.storage.name_book import kept_names


@dataclass(frozen=True)
class Folder:
    """A state folder as the source. It may not exist yet."""

    run: Run
    path: Path


@dataclass(frozen=True, kw_only=True)
class Publishing:
    """One run of the command."""

    source: Folder | Mirror
    place: Path
    """The page's own folder, for the sums and for a mirror's records."""
    invite: str | None
    out: Path | None
    listening: socket.socket | None
    follows: bool
    say: Callable[[str], None]
    """Gets the current work."""
    warn: Callable[[str], None]
    ready: Callable[[Figures], None]
    """Gets the figures of the first page."""

    async def run(self) -> None:
        """Ends after the first page, unless it follows the run. Raises a TapestryError that names the remedy."""
        server = Server()
        serving = [server.serve(self.listening)] if self.listening else []
        await first_of(self._publish(server), *serving)

    async def _publish(self, server: Server) -> None:
        source = self.source
        folder = source if isinstance(source, Folder) else Folder(await source.fetch(), self.place)
        # Two sources of one run may stand on different chains, and would undo each other's sums.
        kept = self.place / f"sums-{hashlib.sha256(bytes(folder.path.resolve())).hexdigest()[:12]}"
        page = Page(folder.run, folder.path, kept, self.invite, unix_s)

        def hand_on(figures: Figures) -> None:
            files = files_of(figures)
            if self.listening:
                server.show(files)
            if self.out is not None:
                for name, data in files.items():  # no file needs another of the same round
                    replace_file(self.out / name, [data])

        async def refresh() -> Figures | None:
            heard = Heard(kept_names(source.path)) if isinstance(source, Folder) else source.heard
            figures = await page.refresh(heard, self.say)
            if figures is not None:
                await asyncio.to_thread(hand_on, figures)
            return figures

        async def keep_refreshing() -> None:
            trouble = ""
            while True:
                await asyncio.sleep(rest_s(folder.run))
                try:
                    await refresh()
                    trouble = ""
                except StateError as error:
                    if str(error) != trouble:
                        self.warn(f"{error}; the page keeps its last figures, and tries again")
                    trouble = str(error)

        first = await refresh()
        assert first is not None, "the first figures are new"
        self.ready(first)
        if self.follows:
            works: list[Coroutine[None, None, None]] = [source.keep(self.warn)] if isinstance(source, Mirror) else []
            await first_of(keep_refreshing(), *works)


def prepare(out: Path) -> None:
    """Makes the folder for the files. Raises UsageError if it has somebody else's page, and StateError."""
    if out.exists() and not out.is_dir():
        raise UsageError(f"{out} is a file: give --out a folder")
    with disk_errors(out):
        out.mkdir(parents=True, exist_ok=True)
        there = [out / name for name in (INDEX, FIGURES, CREDIT, CREDIT_FIGURES) if (out / name).exists()]
        # The figures are written first, so even a page that was cut short has them.
        is_ours = (out / FIGURES).is_file() and (out / FIGURES).read_bytes().startswith(b'{"run_id":')
    if there and not is_ours:
        raise UsageError(f"{there[0]} is no page of a run, and would be overwritten: give --out another folder")
