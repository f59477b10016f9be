"""Lets a run's public page take its commit records, and the invite that it shows, from a folder on this machine.

The user may name a peer's state folder, or the founder's folder that `tapestry found` has made. The founder's folder
has no records, so the state folder of the run's bootstrap node on this machine is read instead.
"""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from peers.running.state_folders import bootstrap_folder
from peers.tools.lineage.history import read_run
from peers.tools.page.page import SourceStatus
from swarm.chain.run import Run
from swarm.clock import unix_s
from swarm.errors import StateError, UsageError
from swarm.governance.awaited import read_awaited
from swarm.net.invite import Invite, encode
from swarm.node.discovery.resolver import resolve
from swarm.node.discovery.server_book import ServerBook, read_saved_invite
from swarm.node.lifecycle.paths import BOOTSTRAP_KEY_NAME, OPENING_KEY_NAME
from swarm.storage.name_registry import load_names


@dataclass(frozen=True)
class FolderSource:
    """A state folder as the page's source. It need not exist yet."""

    run: Run
    path: Path

    @property
    def status(self) -> SourceStatus:
        """What the folder says besides its records."""
        invite = choose_invite(self, self.run.id, option=None, warn=lambda _: None)
        # Without records, only a peer's folder shows that the run has not begun. The bootstrap node may run on another
        # machine, and that of a consortium gets no records however far the run is.
        may_be_behind = not (_has_had_peer(self.path) or any(self.path.glob("records/*")))
        awaited = read_awaited(self.path, unix_s())
        return SourceStatus(load_names(self.path), invite=invite, may_be_behind=may_be_behind, awaited=awaited)


def read_folder_source(path: Path) -> FolderSource:
    """Return the source for a state folder. For the folder of `tapestry found`, that is its bootstrap node's folder."""
    run = read_run(path, None)
    if _has_had_peer(path) or (path / "records").is_dir():
        return FolderSource(run, path)
    state = bootstrap_folder(run.charter)
    # `tapestry found` writes both keys. The opening key only serves to start round 1, and is deleted afterwards.
    is_founders_folder = (path / BOOTSTRAP_KEY_NAME).exists()
    has_begun = is_founders_folder and not (path / OPENING_KEY_NAME).exists()
    if has_begun and not state.is_dir():
        raise StateError(
            f"this run has begun, and {state} holds nothing of it: give the bootstrap node's folder, or the invite"
        )
    return FolderSource(run, state)


def _has_had_peer(folder: Path) -> bool:
    """Return whether a folder has the lock file that shows that a peer has run in it."""
    return (folder / "lock").exists()


def choose_invite(
    source: FolderSource | Invite, run_id: str, option: str | None, warn: Callable[[str], None]
) -> str | None:
    """Return the invite for the page's command to join: the value of `--invite`, or else the source's own."""
    if option is not None:
        invite = resolve(option, warn)
        if invite.run_id != run_id:
            raise UsageError(
                "--invite leads to another run: give the invite that this run's `tapestry bootstrap` printed"
            )
        return encode(invite)
    if isinstance(source, Invite):
        return encode(source)

    saved = read_saved_invite(source.path)
    if saved is not None and saved.run_id == run_id:
        return encode(ServerBook(source.path).update(saved))
    warn("the page has no line to join: start `tapestry bootstrap` first, or give --invite")
    return None
