"""Looks for a peer's frozen weights where its node may not: in the user's folders, and at the hub.

    STATE/frozen -> --adopt -> the founder's folder -> the Hugging Face cache -> the hub -> (the node) other peers

A thread of the supervisor does this, so the peer can be stopped meanwhile.
"""

import queue
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from peers.data.places import noted_place
from peers.models import frozen_files
from swarm import events
from swarm.charter.manifest import Model
from swarm.corpora import desk, frozen
from swarm.corpora.folder import CorpusFolder
from swarm.node.config import NodeConfig
from swarm.sandbox.start import SCRATCH_NAME
from swarm.state.disk import replace_file

_LOOK_EVERY_S = 0.1


class _EndedError(Exception):
    """The peer has ended."""


class Search:
    """One search, for one start of a node."""

    def __init__(self, settings: NodeConfig, model: Model, adopted: Path | None) -> None:
        """Begins at once. The node has said `CharterReady`, so it has taken back the words of earlier starts."""
        self._settings = settings
        self._state = Path(settings.state)
        self._model = model
        self._adopted = adopted
        self._news = queue.SimpleQueue[events.Note | Exception]()
        self._ended = threading.Event()
        threading.Thread(target=self._run, daemon=True).start()

    def news(self) -> Iterator[events.Note]:
        """The notes since the last call. Raises the TapestryError that has ended the search."""
        while not self._news.empty():
            if isinstance(item := self._news.get(), Exception):
                raise item
            yield item

    def end(self) -> None:
        self._ended.set()

    def _run(self) -> None:
        try:
            while not desk.has_model_files(self._state / SCRATCH_NAME):  # the contents are among them
                if self._ended.wait(_LOOK_EVERY_S):
                    return
            self._search(frozen.folder_in(self._state, self._model.adapter))
            if not self._ended.is_set():
                replace_file(self._state / frozen.SEARCHED_NAME, [])
        except _EndedError:
            pass
        except Exception as error:  # noqa: BLE001 - the supervisor raises it: its node would wait for ever
            self._news.put(error)

    def _search(self, folder: CorpusFolder) -> None:
        self._warn(frozen_files.check(folder, self._counter(f"in {folder.path} are checked")), "it is fetched again")
        if self._adopted is not None and (faults := self._take(self._adopted, folder)):
            raise frozen_files.other_weights(faults[0], self._model)
        if not self._settings.needs_frozen:
            return
        charter = self._settings.charter
        if charter and (noted := noted_place(Path(charter), self._model.adapter.frozen_digest)):
            self._warn(self._take(noted, folder), "the peer looks elsewhere")
        if cached := frozen_files.in_cache(self._model):
            faults = [fault for fault in self._take(cached, folder) if not fault.endswith("is missing")]
            self._warn(faults, "delete it from the Hugging Face cache. The peer looks elsewhere")

    def _take(self, source: Path, folder: CorpusFolder) -> list[str]:
        return frozen_files.take(source, folder, self._counter(f"in {source} are checked"))

    def _warn(self, faults: list[str], remedy: str) -> None:
        for fault in faults:
            self._news.put(events.Note(text=f"frozen weights: {fault}: {remedy}", is_warning=True))

    def _teller(self, doing: str) -> Callable[[int], None]:
        progress = frozen.Progress(doing, self._model.adapter.frozen_bytes, self._news.put)

        def tell(done_bytes: int) -> None:
            if self._ended.is_set():
                raise _EndedError
            progress(done_bytes)

        return tell

    def _counter(self, doing: str) -> frozen_files.Count:
        tell, done_bytes = self._teller(doing), 0

        def count(size_bytes: int) -> None:
            nonlocal done_bytes
            tell(done_bytes := done_bytes + size_bytes)

        return count
