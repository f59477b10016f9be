"""A starting peer's search for the frozen weights of a run that trains a LoRA adapter.

The search fills the folder `frozen` in the peer's state folder. It first takes what the folder of `--adopt` and the
Hugging Face cache have. It then asks Hugging Face (*the hub*) and other peers in turn, until the folder is complete.
Only the node can ask peers, so the search gives it a turn through a marker file.

A *source* is a function that adds missing files to the folder, and returns *faults*: sentences on why it did not give a
file. `peers.models.resolver` checks every file against the charter's digests.
"""

import queue
import threading
from collections.abc import Iterator
from functools import partial
from itertools import cycle
from pathlib import Path

from peers.models import hub_source, resolver
from peers.models.lora.frozen_sources import hub_snapshot, refuse_adopted
from peers.models.resolver import MISSING, Source, fill, from_folder
from swarm import events
from swarm.charter.model import Model
from swarm.clock import process_s
from swarm.corpora import frozen, mailbox
from swarm.corpora.contents import Count
from swarm.corpora.folder import CorpusFolder
from swarm.node.lifecycle.data_cap import DataCap
from swarm.sandbox.start import SCRATCH_NAME
from swarm.storage.disk import replace_file

_POLL_INTERVAL_S = 0.1
# The pause after the hub has given nothing doubles between these bounds.
_MIN_PAUSE_S = 30.0
_MAX_PAUSE_S = 900.0


class _EndedError(Exception):
    """The peer has ended."""


class _HubBackoff:
    """Decides when the hub is asked next, and for how long it may then be slow."""

    def __init__(self) -> None:
        self.window_s = hub_source.SHORT_WINDOW_S
        self.next_try_s = 0.0
        self._pause_s = 0.0

    def note_try(self, *, has_progressed: bool) -> None:
        """Schedule the next try. It is more patient than the first, since peers will have failed by then."""
        if has_progressed:
            self._pause_s = 0.0
        else:
            self._pause_s = min(max(2 * self._pause_s, _MIN_PAUSE_S), _MAX_PAUSE_S)
        self.next_try_s = process_s() + self._pause_s
        self.window_s = hub_source.LONG_WINDOW_S


class FrozenSearch:
    """A peer's search for the frozen weights in the places where its node may not look, for one start of that node.

    It runs in a thread of the supervisor, so the peer can be stopped meanwhile.
    """

    def __init__(
        self, state: Path, model: Model, adopted: Path | None, *, needs_frozen: bool, cap_bytes: int = 0
    ) -> None:
        """Start the search. Call it after the node's `CharterReady`, when the markers of earlier starts are gone."""
        self._state = state
        self._model = model
        self._adopted = adopted
        self._needs_frozen = needs_frozen
        self._cap = DataCap(state, cap_bytes)
        self._backoff = _HubBackoff()
        self._outbox = queue.SimpleQueue[events.Note | Exception]()
        self._reported: list[events.Note] = []
        self._ended = threading.Event()
        threading.Thread(target=self._run, daemon=True).start()

    def take_notes(self) -> Iterator[events.Note]:
        """Yield the notes since the last call. If an error has ended the search, it is raised here."""
        while not self._outbox.empty():
            item = self._outbox.get()
            if isinstance(item, Exception):
                raise item
            yield item

    def end(self) -> None:
        """Ask the search to stop, without waiting for it."""
        self._ended.set()

    def _run(self) -> None:
        try:
            while not mailbox.has_model_files(self._state / SCRATCH_NAME):  # the list of contents is among them
                self._stop_if_ended(_POLL_INTERVAL_S)
            folder = frozen.folder_in(self._state, self._model.adapter)

            for fault in resolver.clean(folder, self._check_progress(folder.path)):
                self._warn(f"frozen weights: {fault}: it is fetched again")
            if self._adopted is not None:
                refuse_adopted(from_folder(self._adopted, self._check_progress(self._adopted), folder), self._model)
            if self._needs_frozen:
                fill(folder, self._sources(), self._warn)
                self._from_node(folder)  # the node tells the trainer that the weights are here, but only on its turn
        except _EndedError:
            pass
        except Exception as error:  # noqa: BLE001 - the supervisor raises it, or its node would wait forever
            self._outbox.put(error)

    def _sources(self) -> Iterator[Source]:
        """Yield the cache, and then the hub and the node in turn forever. The node's turn ends if peers have failed."""
        hub_client = hub_source.HubSource(self._model.origin)
        yield self._from_cache
        yield from cycle((partial(self._from_hub, hub_client), self._from_node))

    def _from_hub(self, hub_client: hub_source.HubSource, folder: CorpusFolder) -> list[str]:
        if hub_client.hub_id is None or process_s() < self._backoff.next_try_s:
            return []

        repo = hub_client.hub_id.repo
        missing_before = folder.missing_bytes()
        self._report_once(events.Note(text=f"asking Hugging Face for the frozen weights of {repo}", holds_up="files"))
        with self._cap.counting() as count:
            faults = hub_client.fetch(self._backoff.window_s, self._progress("come from Hugging Face"), folder, count)

        self._backoff.note_try(has_progressed=folder.missing_bytes() < missing_before)
        return [f"{fault}: this peer asks other peers" for fault in faults]

    def _from_cache(self, folder: CorpusFolder) -> list[str]:
        snapshot = hub_snapshot(self._model)
        if snapshot is None:
            return []
        faults = from_folder(snapshot, self._check_progress(snapshot), folder)
        remedy = "delete it from the Hugging Face cache. The peer looks elsewhere"
        return [f"frozen weights: {fault}: {remedy}" for fault in faults if not fault.endswith(MISSING)]

    def _from_node(self, folder: CorpusFolder) -> list[str]:
        """Give the node a turn to fetch the weights from peers, by creating a marker file, and wait until it is over.

        No faults are returned, because the node reports those of peers itself.
        """
        self._stop_if_ended()
        turn_marker = self._state / frozen.SEARCHED_NAME
        replace_file(turn_marker, [])
        while turn_marker.exists() and folder.lacking():
            self._stop_if_ended(_POLL_INTERVAL_S)
        return []

    def _stop_if_ended(self, wait_s: float = 0.0) -> None:
        """Wait for `wait_s`, and raise _EndedError if the search is no longer wanted."""
        if self._ended.wait(wait_s):
            raise _EndedError

    def _progress(self, activity: str) -> frozen.Progress:
        return frozen.Progress(activity, self._model.adapter.frozen_bytes, self._outbox.put, self._stop_if_ended)

    def _check_progress(self, path: Path) -> Count:
        """Return a callback that counts the bytes that have been verified in a folder, and reports them."""
        return self._progress(f"in {path} are checked").add

    def _warn(self, text: str) -> None:
        self._report_once(events.Note(text=text, is_warning=True))

    def _report_once(self, note: events.Note) -> None:
        if note not in self._reported:
            self._reported.append(note)
            self._outbox.put(note)
