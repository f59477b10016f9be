"""The node's part in the frozen weights: it fetches what this machine and the hub did not have, and gives them on."""

import asyncio
import math
from collections.abc import Callable, Sequence
from pathlib import Path

from swarm import events
from swarm.clock import monotonic_s
from swarm.corpora import frozen, mailbox
from swarm.corpora.folder import CorpusFolder
from swarm.corpora.supply import PATIENCE_S
from swarm.identity.peer_id import PeerId
from swarm.net.calls import Caller
from swarm.node.engine import Engine
from swarm.node.lifecycle.config import NodeConfig
from swarm.sandbox.start import SCRATCH_NAME
from swarm.storage.disk import disk_errors

_LOOK_EVERY_S = 0.2
_ASK_AGAIN_S = 5.0
_NOBODY = "start a peer that has them, or give `--adopt FOLDER` to this peer or to the bootstrap node"


def begin(state: Path) -> None:
    """Takes back what was said of the weights before this start. Raises StateError."""
    mailbox.offer_frozen(state / SCRATCH_NAME, are_whole=False)
    _end_turn(state)


async def keep(
    config: NodeConfig,
    engine: Engine,
    donors: Callable[[], Sequence[PeerId]],
    downloading: asyncio.Lock,
    sink: Callable[[events.AnyEvent], None],
) -> None:
    """Gives each whole file from now on, and returns once the trainer has all. The model's files must be here.

    Raises:
        ModelError: the contents name other files than a model has.
        StateError: the disk refuses, or is too small.
    """
    state = Path(config.state)
    folder = frozen.folder_in(state, engine.run_info.charter.model.adapter)
    engine.giver.offer(folder)
    if not config.needs_frozen:
        return
    download = _Download(folder, sink)
    await _own_turn(state)
    while frozen.lacking(folder):
        async with downloading:
            if await download.ask(engine.caller, donors()):
                break
        _end_turn(state)
        await asyncio.sleep(_ASK_AGAIN_S)
        await _own_turn(state)
    sink(events.Note(text="the frozen weights are here, checked against the charter", holds_up="files"))
    mailbox.offer_frozen(state / SCRATCH_NAME, are_whole=True)


async def _own_turn(state: Path) -> None:
    while not (state / frozen.SEARCHED_NAME).exists():  # noqa: ASYNC110 - another process writes it
        await asyncio.sleep(_LOOK_EVERY_S)


def _end_turn(state: Path) -> None:
    with disk_errors(state):
        (state / frozen.SEARCHED_NAME).unlink(missing_ok=True)


class _Download:
    """Remembers lying donors from one try to the next, and says why nothing comes."""

    def __init__(self, folder: CorpusFolder, sink: Callable[[events.AnyEvent], None]) -> None:
        self._folder = folder
        self._sink = sink
        self._liars, self._named = set[PeerId](), set[PeerId]()
        self._fault = "no peer has it"
        self._progress = frozen.Progress("come from other peers", folder.contents.bytes, sink)
        self._warn_s = monotonic_s() + PATIENCE_S

    async def ask(self, caller: Caller, donors: Sequence[PeerId]) -> bool:
        """Returns whether all files are here. Raises StateError."""
        if await frozen.fetch(caller, donors, self._folder, self._liars, self._report, self._tell):
            return True
        if monotonic_s() >= self._warn_s:
            self._warn_s, name = math.inf, self._folder.files[frozen.lacking(self._folder)[0]].name
            text = f"nobody gives {name} of the frozen weights so far ({self._fault}): {_NOBODY}"
            self._sink(events.Note(text=text, is_warning=True, holds_up="files"))
        return False

    def _tell(self, done_bytes: int) -> None:
        self._warn_s = monotonic_s() + PATIENCE_S
        self._progress(done_bytes)

    def _report(self, donor: PeerId, fault: str) -> None:
        self._fault = fault
        if donor in self._liars - self._named:
            self._named.add(donor)
            text = f"{donor} gives other frozen weights than the charter's ({fault}): this peer asks the others"
            self._sink(events.Note(text=text, is_warning=True))
