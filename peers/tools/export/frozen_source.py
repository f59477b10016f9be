"""Gets the frozen weights for a command on a machine whose peer lacks them, or that has no peer."""

import fcntl
import math
from collections.abc import Callable, Sequence
from pathlib import Path

from peers.models import frozen_hub, resolver
from swarm.charter.manifest import Model
from swarm.corpora import frozen
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ModelError, NetworkError
from swarm.storage.disk import disk_errors

FromPeers = Callable[[CorpusFolder, Callable[[int], None]], None]
"""Fills a folder, and tells the bytes that are there. Raises NetworkError."""


def provide(
    state: Path, model: Model, others: Sequence[Path], from_peers: FromPeers, say: Callable[[str], None]
) -> None:
    """Downloads the weights unless this machine has them: `frozen_of` then finds them. Later commands reuse them.

    Args:
        others: further state folders, which may have them.

    Raises:
        NetworkError: neither the hub nor peers give them.
        StateError: the disk refuses, or is too small.
    """
    listed = frozen.folder_in(state, model.adapter)
    places = [CorpusFolder(path, listed.encoded, listed.contents) for path in resolver.places(state, model)]
    if not all(map(frozen.lacking, places)):
        return
    folder, lock = places[-1], places[-1].path.with_suffix(".lock")
    with disk_errors(folder.path):
        folder.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        held = lock.open("a")
    with held:
        say("looking for the frozen weights")
        fcntl.flock(held, fcntl.LOCK_EX)  # another command may be downloading them
        resolver.check(folder, lambda _: None)
        for path in (*(place.path for place in places[:-1]), *(other / frozen.FOLDER_NAME for other in others)):
            resolver.take(path, folder, lambda _: None)
        _download(folder, model, from_peers, say)


def _download(folder: CorpusFolder, model: Model, from_peers: FromPeers, say: Callable[[str], None]) -> None:
    def teller(source: str) -> Callable[[int], None]:
        doing = f"come from {source} into {folder.path.parent}"
        return frozen.Progress(doing, folder.contents.bytes, lambda note: say(note.text))

    def from_hub(patience_s: float) -> None:
        if named := frozen_hub.asked_for(model.origin):
            frozen_hub.download(named, folder, patience_s, teller("Hugging Face"))

    faults: list[str] = []
    for ask in (
        lambda: from_hub(frozen_hub.QUICK_S),
        lambda: from_peers(folder, teller("peers")),
        lambda: from_hub(math.inf),
    ):
        try:
            if frozen.lacking(folder):
                ask()
        except (ModelError, NetworkError) as error:
            faults.append(str(error))
    if frozen.lacking(folder):
        raise NetworkError(f"the frozen weights are not on this machine: {'; '.join(dict.fromkeys(faults))}")
