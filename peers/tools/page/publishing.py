"""Runs `tapestry page`: takes a run's figures from a source, and publishes the files to a folder, a server or both.

The page is a run's public website, with its progress and its peers' contributions. Its *figures* come from *sums* over
the run's commit records, which are saved so that each record is read only once. The records are either in a state
folder on this machine (`FolderSource`), or are downloaded from the run (`Mirror`).
"""

import asyncio
import hashlib
import socket
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from peers.tools.page.figures import Figures
from peers.tools.page.folder_source import FolderSource
from peers.tools.page.markup import CREDIT, CREDIT_FIGURES, FIGURES, INDEX, render_files
from peers.tools.page.mirror import Mirror
from peers.tools.page.page import FigureTracker, refresh_interval_s
from peers.tools.page.server import Server
from swarm.chain.run import Run
from swarm.clock import unix_s
from swarm.errors import StateError, UsageError
from swarm.net.tasks import first_of
from swarm.storage.disk import disk_errors, replace_file

_STRANGERS_CAN_VOTE = (
    "warning: anybody who has this run's invite can become a voter, and take the run over with a few keys. Before "
    "strangers see the page, type `tapestry run set INVITE --identity KEY --public`"
)


@dataclass(frozen=True, kw_only=True)
class Publisher:
    """Publishes a run's page once, or again whenever it changes. `watch` and the dashboard use only its figures."""

    source: FolderSource | Mirror
    work_folder: Path
    """The page's own folder, for the sums and for a mirror's records."""
    invite: str | None = None
    """The invite to show instead of the source's own."""
    out: Path | None = None
    """The folder to write the files to, if any."""
    listening: socket.socket | None = None
    """The socket to serve the files on, if any."""
    follows: bool
    """Whether to keep the page up to date."""
    report: Callable[[str], None]
    """Receives progress messages."""
    warn: Callable[[str], None]
    on_published: Callable[[Figures], None]
    """Receives the figures of each version of the page, once that is published."""

    async def run(self) -> None:
        """Publish the page, and return unless it follows the run. Raises a TapestryError that names the remedy."""
        server = Server()
        tasks: list[Coroutine[Any, Any, object]] = [self._publish(server)]
        if self.listening:
            tasks.append(server.serve(self.listening))
        await first_of(*tasks)  # serving never ends by itself

    async def _publish(self, server: Server) -> None:
        source = self.source
        if isinstance(source, Mirror):
            run = await source.fetch()  # downloads the records into the work folder
            folder = FolderSource(run, self.work_folder)
        else:
            folder = source
        # Each source has its own sums, because two sources of one run may be on different chains.
        source_id = hashlib.sha256(bytes(folder.path.resolve())).hexdigest()[:12]
        tracker = FigureTracker(folder.run, folder.path, self.work_folder / f"sums-{source_id}", self.invite, unix_s)

        await self._refresh(tracker, server)
        if not self.follows:
            return
        tasks: list[Coroutine[Any, Any, object]] = [self._keep_refreshing(folder.run, tracker, server)]
        if isinstance(source, Mirror):
            tasks.append(source.follow(self.warn))
        await first_of(*tasks)  # both end only by an error

    async def _keep_refreshing(self, run: Run, tracker: FigureTracker, server: Server) -> None:
        last_error = ""
        while True:
            await asyncio.sleep(refresh_interval_s(run))
            try:
                await self._refresh(tracker, server)
                last_error = ""
            except StateError as error:
                if str(error) != last_error:
                    self.warn(f"{error}; the page keeps its last figures, and tries again")
                last_error = str(error)

    async def _refresh(self, tracker: FigureTracker, server: Server) -> None:
        was_warned = tracker.can_strangers_vote
        figures = await tracker.refresh(self.source.status, self.report)
        if tracker.can_strangers_vote and not was_warned and self._has_readers:
            self.warn(_STRANGERS_CAN_VOTE)
        if figures is not None:
            await asyncio.to_thread(self._deliver, figures, server)
            self.on_published(figures)

    @property
    def _has_readers(self) -> bool:
        """Whether the page is served or written, which it is not if only its figures are wanted."""
        return self.listening is not None or self.out is not None

    def _deliver(self, figures: Figures, server: Server) -> None:
        if not self._has_readers:
            return
        files = render_files(figures)
        if self.listening:
            server.show(files)
        if self.out is not None:
            # A reader may see old and new files together. That does no harm, because each is complete in itself.
            for name, data in files.items():
                replace_file(self.out / name, [data])


def prepare_output(out: Path) -> None:
    """Create the folder for the files. Raises UsageError if somebody else's page is in it, and StateError."""
    if out.exists() and not out.is_dir():
        raise UsageError(f"{out} is a file: give --out a folder")
    with disk_errors(out):
        out.mkdir(parents=True, exist_ok=True)
        existing = [out / name for name in (INDEX, FIGURES, CREDIT, CREDIT_FIGURES) if (out / name).exists()]
        # The figures are written first, so even a page whose writing was interrupted has them.
        is_ours = (out / FIGURES).is_file() and (out / FIGURES).read_bytes().startswith(b'{"run_id":')
    if existing and not is_ours:
        raise UsageError(f"{existing[0]} is no page of a run, and would be overwritten: give --out another folder")
