"""The node's part in the frozen weights: it fetches what this machine and the hub did not have, and gives them on."""

import asyncio
import math
from collections.abc import Callable, Sequence
from pathlib import Path

from swarm import events
from swarm.clock import monotonic_s
from swarm.corpora import desk, frozen
from swarm.corpora.folder import CorpusFolder
from swarm.corpora.supply import PATIENCE_S
from swarm.identity.peer_id import PeerId
from swarm.node.config import NodeConfig
from swarm.node.engine import Engine
from swarm.sandbox.start import SCRATCH_NAME
from swarm.state.disk import told

_LOOK_EVERY_S = 0.2
_ASK_AGAIN_S = 5.0
_NOBODY = "start a peer that has them, or give `--adopt FOLDER` to this peer or to the bootstrap node"


def begin(state: Path) -> None:
    """Takes back what was said of the weights before this start. Raises StateError."""
    desk.offer_frozen(state / SCRATCH_NAME, are_whole=False)
    with told(state):
        (state / frozen.SEARCHED_NAME).unlink(missing_ok=True)


async def keep(
    config: NodeConfig, engine: Engine, donors: Callable[[], Sequence[PeerId]], sink: Callable[[events.AnyEvent], None]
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
    while not (state / frozen.SEARCHED_NAME).exists():  # noqa: ASYNC110 - another process writes it
        await asyncio.sleep(_LOOK_EVERY_S)
    if frozen.lacking(folder):
        await _download(engine, folder, donors, sink)
    desk.offer_frozen(state / SCRATCH_NAME, are_whole=True)


async def _download(
    engine: Engine,
    folder: CorpusFolder,
    donors: Callable[[], Sequence[PeerId]],
    sink: Callable[[events.AnyEvent], None],
) -> None:
    liars, named, faults, warn_s = set[PeerId](), set[PeerId](), list[str](), monotonic_s() + PATIENCE_S

    def report(donor: PeerId, fault: str) -> None:
        faults[:] = [fault]
        if donor in liars - named:
            named.add(donor)
            text = f"{donor} gives other frozen weights than the charter's ({fault}): this peer asks the others"
            sink(events.Note(text=text, is_warning=True))

    tell = frozen.Progress("come from other peers", folder.contents.bytes, sink)
    tell(folder.contents.bytes - sum(folder.files[number].bytes for number in frozen.lacking(folder)))
    while not await frozen.fetch(engine.caller, donors(), folder, liars, report, tell):
        if monotonic_s() >= warn_s:
            warn_s, name = math.inf, folder.files[frozen.lacking(folder)[0]].name
            text = (
                f"nobody gives {name} of the frozen weights so far ({next(iter(faults), 'no peer has it')}): {_NOBODY}"
            )
            sink(events.Note(text=text, is_warning=True, holds_up="files"))
        await asyncio.sleep(_ASK_AGAIN_S)
    sink(events.Note(text="the frozen weights are here, checked against the charter", holds_up="files"))
