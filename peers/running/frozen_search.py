"""Looks for a peer's frozen weights where its node may not: in the user's folders, and at the hub.

    STATE/frozen -> --adopt -> the Hugging Face cache -> the hub -> (the node) other peers

A thread of the supervisor does this, so the peer can be stopped meanwhile.
"""

import queue
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from peers.models import frozen_hub, resolver
from peers.models.hub import HubId
from swarm import events
from swarm.charter.manifest import Model
from swarm.clock import process_s
from swarm.corpora import frozen, mailbox
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ModelError
from swarm.node.lifecycle.config import NodeConfig
from swarm.sandbox.start import SCRATCH_NAME
from swarm.storage.disk import replace_file

_LOOK_EVERY_S = 0.1
_PAUSES_S = (30.0, 900.0)
"""The first and the longest pause after the hub has given nothing."""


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
        self._said: list[events.Note] = []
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
            while not mailbox.has_model_files(self._state / SCRATCH_NAME):  # the contents are among them
                if self._ended.wait(_LOOK_EVERY_S):
                    return
            folder = frozen.folder_in(self._state, self._model.adapter)
            self._search(folder)
            if self._settings.needs_frozen:
                self._take_turns(folder)
        except _EndedError:
            pass
        except Exception as error:  # noqa: BLE001 - the supervisor raises it: its node would wait for ever
            self._news.put(error)

    def _search(self, folder: CorpusFolder) -> None:
        self._warn(resolver.check(folder, self._counter(f"in {folder.path} are checked")), "it is fetched again")
        if self._adopted is not None and (faults := self._take(self._adopted, folder)):
            raise resolver.other_weights(faults[0], self._model)
        if self._settings.needs_frozen and (cached := resolver.in_cache(self._model)):
            faults = [fault for fault in self._take(cached, folder) if not fault.endswith(resolver.MISSING)]
            self._warn(faults, "delete it from the Hugging Face cache. The peer looks elsewhere")

    def _take_turns(self, folder: CorpusFolder) -> None:
        """Asks the hub, then leaves the folder to the node. The node gives it back whenever peers have failed too."""
        named = frozen_hub.asked_for(self._model.origin)
        turn, patience_s, pause_s, next_s = self._state / frozen.SEARCHED_NAME, frozen_hub.QUICK_S, 0.0, 0.0
        while not self._ended.is_set():
            if named and frozen.lacking(folder) and process_s() >= next_s:
                before_bytes = frozen.missing_bytes(folder)
                named = named if self._ask_hub(named, folder, patience_s) else None
                pause_s = 0.0 if frozen.missing_bytes(folder) < before_bytes else _longer(pause_s)
                patience_s, next_s = frozen_hub.PATIENT_S, process_s() + pause_s
            self._require_peer()
            replace_file(turn, [])
            while turn.exists():
                if self._ended.wait(_LOOK_EVERY_S) or not frozen.lacking(folder):
                    return

    def _ask_hub(self, named: HubId, folder: CorpusFolder, patience_s: float) -> bool:
        """Returns whether the hub may be asked again."""
        self._say(events.Note(text=f"asking Hugging Face for the frozen weights of {named.repo}", holds_up="files"))
        try:
            frozen_hub.download(named, folder, patience_s, self._teller("come from Hugging Face"))
        except ModelError as error:
            self._say(events.Note(text=f"{error}: this peer asks other peers", is_warning=True))
            return not isinstance(error, frozen_hub.OtherWeightsError)
        return True

    def _say(self, note: events.Note) -> None:
        if note not in self._said:
            self._said.append(note)
            self._news.put(note)

    def _require_peer(self) -> None:
        if self._ended.is_set():
            raise _EndedError

    def _take(self, source: Path, folder: CorpusFolder) -> list[str]:
        return resolver.take(source, folder, self._counter(f"in {source} are checked"))

    def _warn(self, faults: list[str], remedy: str) -> None:
        for fault in faults:
            self._news.put(events.Note(text=f"frozen weights: {fault}: {remedy}", is_warning=True))

    def _teller(self, doing: str) -> Callable[[int], None]:
        progress = frozen.Progress(doing, self._model.adapter.frozen_bytes, self._news.put)

        def tell(done_bytes: int) -> None:
            self._require_peer()
            progress(done_bytes)

        return tell

    def _counter(self, doing: str) -> resolver.Count:
        tell, done_bytes = self._teller(doing), 0

        def count(size_bytes: int) -> None:
            nonlocal done_bytes
            tell(done_bytes := done_bytes + size_bytes)

        return count


def _longer(pause_s: float) -> float:
    return min(max(2 * pause_s, _PAUSES_S[0]), _PAUSES_S[1])
