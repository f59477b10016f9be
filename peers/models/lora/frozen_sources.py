"""Decides where peers, bootstrap nodes and commands look for the frozen weights, and in which order.

A run that trains a LoRA adapter keeps an open model's weights frozen. The charter names them only by a digest of their
*list of contents*, which gives each file's name, size and digest. `STATE` is a peer's state folder, and *the hub* is
Hugging Face. A *fault* is a sentence on why a source did not give a file.

    a peer              STATE/frozen, --adopt, the Hugging Face cache; then the hub and (its node) other peers in turn
    a bootstrap node    --adopt, STATE/frozen, the folder that `tapestry found` noted, the Hugging Face cache
    a command           STATE/frozen, the Hugging Face cache, its own cache, this machine's peer, the hub, other peers

`peers.models.resolver` checks and fetches the files. None of this needs torch.
"""

import fcntl
import math
import queue
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import cycle
from pathlib import Path

from platformdirs.unix import Unix

from peers.data.locations import find_location
from peers.data.progress import show_reading
from peers.models import hub, resolver
from peers.models.locate import resolve
from peers.models.resolver import MISSING, HubSource, Source, fill, find, from_folder
from swarm import events
from swarm.charter.model import Model
from swarm.clock import process_s
from swarm.corpora import frozen, mailbox, model_files
from swarm.corpora.contents import Count, contents_of, digest_of, encode, ignore_count
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ModelError, NetworkError, UsageError
from swarm.node.lifecycle.data_cap import DataCap
from swarm.sandbox.start import SCRATCH_NAME
from swarm.storage.disk import disk_errors, replace_file
from swarm.text.escaping import printable, shell_word

_POLL_INTERVAL_S = 0.1
# The pause after the hub has given nothing doubles between these bounds.
_MIN_PAUSE_S = 30.0
_MAX_PAUSE_S = 900.0

FromPeers = Callable[[CorpusFolder, Callable[[int], None]], None]
"""A function that fills a folder from peers, and reports the bytes that are there. It raises NetworkError."""


def contents_in(folder: Path) -> bytes:
    """Return the encoded list of a model folder's config and weights. Raises DataError, ModelError or OSError."""
    index = [hub.INDEX_NAME] if (folder / hub.INDEX_NAME).is_file() else []
    names = sorted([hub.CONFIG_NAME, *hub.weight_names(folder), *index])
    return encode(contents_of(folder, (), [names]))


def require_frozen(folder: Path, model: Model) -> Path:
    """Return a model folder if it has the charter's frozen weights. Raises ModelError if it has others."""
    if not hub.has_weights(folder) or digest_of(contents_in(folder)) != model.adapter.frozen_digest:
        raise ModelError(f"{folder} has other frozen weights than the charter's")
    return folder


def frozen_of(state: Path | None, model: Model) -> Path:
    """Return the verified folder with the frozen weights, inside a state folder or else in a cache of this user.

    Without a state folder only their digest is known, and they come from the hub if no cache has them.

    Raises:
        ModelError, UsageError: They are missing or changed.
    """
    if state is None:
        return _find_by_digest(model)

    faults: list[str] = []
    folder = frozen.folder_in(state, model.adapter)
    location = find(_command_locations(state, model), partial(resolver.require_whole, folder), faults.append)
    if location is not None:
        return require_only_listed(location, folder)

    changed = [fault for fault in faults if not fault.endswith(MISSING)]
    if changed:
        raise ModelError(f"other frozen weights than the charter's: {changed[0]}. Delete that file, and try again")
    raise ModelError(f"the frozen weights are not here, since {faults[0]}: start the peer, which fetches them")


def _find_by_digest(model: Model) -> Path:
    caches = (_download_folder(model), _hub_snapshot(model))
    locations = [path for path in caches if path is not None and hub.has_weights(path)]
    if not locations and hub.pinned_id(model.origin):
        locations = [resolve(model.origin).folder]

    faults: list[str] = []
    location = find(locations, partial(require_frozen, model=model), faults.append)
    if location is None:
        raise ModelError(faults[0] if faults else f"{printable(model.origin)} is not on the hub")
    return location


def require_only_listed(location: Path, folder: CorpusFolder) -> Path:
    """Return `location`, unless transformers would load a file there that the charter omits. Raises ModelError."""
    unlisted = {hub.CONFIG_NAME, *hub.weight_names(location)} - {file.name for file in folder.files}
    if unlisted:
        raise ModelError(f"{location / min(unlisted)} would be loaded, and is not among the charter's frozen weights")
    return location


def estimate_local_bytes(state: Path, adopted: Path | None, model: Model) -> tuple[int, int]:
    """Return the bytes of the weights that seem to be on this machine, and those of them on the state folder's disk.

    This only looks at sizes, because the list of contents may not be here yet.
    """
    local_bytes = 0
    linkable_bytes = 0
    for location in (state / frozen.FOLDER_NAME, adopted, _hub_snapshot(model)):
        if location is None:
            continue
        with suppress(OSError):
            paths = [path for path in location.iterdir() if frozen.is_weights_file(path.name.removesuffix(".part"))]
            stats = [path.stat() for path in paths]
            local_bytes = max(local_bytes, sum(stat.st_size for stat in stats))
            same_disk_bytes = sum(stat.st_size for stat in stats if stat.st_dev == state.stat().st_dev)
            linkable_bytes = max(linkable_bytes, same_disk_bytes)
    return min(local_bytes, model.adapter.frozen_bytes), min(linkable_bytes, model.adapter.frozen_bytes)


def provide(
    state: Path, model: Model, others: Sequence[Path], from_peers: FromPeers, notify: Callable[[str], None]
) -> None:
    """Fetch the weights for a command, unless this machine has them. `frozen_of` then finds them, also later on.

    Args:
        others: Further state folders, which may have the weights.

    Raises:
        NetworkError: Neither the hub nor peers give them.
        StateError: The disk refuses, or is too small.
    """
    listed = frozen.folder_in(state, model.adapter)
    paths = _command_locations(state, model)
    folders = [CorpusFolder(path, listed.encoded, listed.contents) for path in paths]
    if any(not candidate.lacking() for candidate in folders):
        return
    folder = folders[-1]
    hub_source = HubSource(model.origin)

    def progress_from(source: str) -> frozen.Progress:
        doing = f"come from {source} into {folder.path.parent}"
        return frozen.Progress(doing, folder.contents.bytes, lambda note: notify(note.text))

    def ask_peers(folder: CorpusFolder) -> list[str]:
        try:
            from_peers(folder, progress_from("peers"))
        except (ModelError, NetworkError) as error:
            return [str(error)]
        return []

    local_paths = (*paths[:-1], *(other / frozen.FOLDER_NAME for other in others))
    local_sources = [partial(from_folder, path, ignore_count) for path in local_paths]
    ask_hub_briefly = partial(hub_source.fetch, resolver.SHORT_WINDOW_S, progress_from("Hugging Face"))
    ask_hub_patiently = partial(hub_source.fetch, math.inf, progress_from("Hugging Face"))

    with disk_errors(folder.path):
        folder.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = folder.path.with_suffix(".lock").open("a")
    with lock:
        notify("looking for the frozen weights")
        fcntl.flock(lock, fcntl.LOCK_EX)  # another command may be downloading them
        resolver.clean(folder, ignore_count)
        fill(folder, local_sources, lambda fault: None)

        faults: list[str] = []
        if not fill(folder, (ask_hub_briefly, ask_peers, ask_hub_patiently), faults.append):
            raise NetworkError(f"the frozen weights are not on this machine: {'; '.join(dict.fromkeys(faults))}")


def link_frozen(charter: Path, model: Model, adopt: Path | None, state: Path, notify: Callable[[str], None]) -> bool:
    """Link the weights into a bootstrap node's folder, without copying or loading them. Return whether it has all.

    Args:
        adopt: The value of `--adopt`.

    Raises:
        UsageError: `--adopt` was given, and the run has no frozen weights.
        ModelError: The folder of `--adopt` has other weights.
    """
    if not model.is_adapter:
        if adopt is not None:
            raise UsageError("--adopt is for the frozen weights of an adapter run, and this run has none: leave it out")
        return False

    # The list of the weights' contents is among the model's files, which travel with the initial state.
    initial_file = charter.with_suffix(".state0.safetensors")
    has_files = model_files.open_verified(state, model.files_digest)
    if not has_files and not model_files.unpack(initial_file, model.files_digest, state):
        notify(f"this node cannot check frozen weights without {initial_file}: put it there, and start the node again")
        return False
    folder = frozen.folder_in(state, model.adapter)

    def link_files(source: Path, numbers: Sequence[int]) -> list[str]:
        with show_reading(source) as count:
            return resolver.link_to(source, numbers, count, folder)

    def link_missing(source: Path, folder: CorpusFolder) -> list[str]:
        return link_files(source, folder.lacking())

    if adopt is not None:  # it replaces an earlier folder, whose files may have changed
        adopted = resolve(adopt).folder
        _refuse_adopted(link_files(adopted, resolver.files_to_relink(adopted, folder)), model)
    locations = (find_location(charter, folder.digest), _hub_snapshot(model))
    sources = [partial(link_missing, path) for path in locations if path is not None]
    if fill(folder, sources, lambda fault: notify(f"frozen weights: {fault}")):
        return True

    if hub.pinned_id(model.origin):
        effect = "peers depend on Hugging Face"
        argument = shell_word(model.origin)
    else:
        effect = "peers may wait for them"
        argument = f"with the folder of {model.origin}"
    notify(f"the frozen weights are not here, so {effect}: give --adopt {argument}")
    return False


class _EndedError(Exception):
    """The peer has ended."""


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

            for fault in resolver.clean(folder, self._check_counter(folder.path)):
                self._warn(f"frozen weights: {fault}: it is fetched again")
            if self._adopted is not None:
                _refuse_adopted(from_folder(self._adopted, self._check_counter(self._adopted), folder), self._model)
            if self._needs_frozen:
                fill(folder, self._sources(), self._warn)
                self._from_node(folder)  # the node tells the trainer that the weights are here, but only on its turn
        except _EndedError:
            pass
        except Exception as error:  # noqa: BLE001 - the supervisor raises it, or its node would wait forever
            self._outbox.put(error)

    def _sources(self) -> Iterator[Source]:
        """Yield the cache, and then the hub and the node in turn forever. The node's turn ends if peers have failed."""
        hub_source = HubSource(self._model.origin)
        window_s = resolver.SHORT_WINDOW_S
        pause_s = 0.0
        next_try_s = 0.0

        def from_hub(folder: CorpusFolder) -> list[str]:
            nonlocal window_s, pause_s, next_try_s
            if hub_source.hub_id is None or process_s() < next_try_s:
                return []

            repo = hub_source.hub_id.repo
            missing_before = folder.missing_bytes()
            note = events.Note(text=f"asking Hugging Face for the frozen weights of {repo}", holds_up="files")
            self._report_once(note)
            with self._cap.counting() as count:
                faults = hub_source.fetch(window_s, self._progress("come from Hugging Face"), folder, count)

            has_progressed = folder.missing_bytes() < missing_before
            pause_s = 0.0 if has_progressed else min(max(2 * pause_s, _MIN_PAUSE_S), _MAX_PAUSE_S)
            next_try_s = process_s() + pause_s
            window_s = resolver.LONG_WINDOW_S
            return [f"{fault}: this peer asks other peers" for fault in faults]

        yield self._from_cache
        yield from cycle((from_hub, self._from_node))

    def _from_cache(self, folder: CorpusFolder) -> list[str]:
        snapshot = _hub_snapshot(self._model)
        if snapshot is None:
            return []
        faults = from_folder(snapshot, self._check_counter(snapshot), folder)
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

    def _progress(self, doing: str) -> frozen.Progress:
        return frozen.Progress(doing, self._model.adapter.frozen_bytes, self._outbox.put, self._stop_if_ended)

    def _check_counter(self, path: Path) -> Count:
        return self._progress(f"in {path} are checked").add

    def _warn(self, text: str) -> None:
        self._report_once(events.Note(text=text, is_warning=True))

    def _report_once(self, note: events.Note) -> None:
        if note not in self._reported:
            self._reported.append(note)
            self._outbox.put(note)


def _refuse_adopted(faults: Sequence[str], model: Model) -> None:
    """Refuse the folder of `--adopt` with a ModelError, if it has any fault."""
    if faults:
        raise ModelError(
            f"--adopt has other frozen weights than the charter's: {faults[0]}. Give the folder of {model.origin}, or "
            "leave --adopt out"
        )


def _hub_snapshot(model: Model) -> Path | None:
    """Return the snapshot of the charter's commit in the Hugging Face cache, complete or not."""
    hub_id = hub.pinned_id(model.origin)
    return None if hub_id is None else hub.snapshot_in(hub_id.cache, hub_id.revision)


def _command_locations(state: Path, model: Model) -> list[Path]:
    """Return the folders in which commands look for the weights. The last one takes their downloads."""
    own = state / frozen.FOLDER_NAME
    locations = [own]
    snapshot = _hub_snapshot(model)
    if snapshot is not None:
        locations.append(snapshot)
    return [*locations, _download_folder(model) or own]


def _download_folder(model: Model) -> Path | None:
    """Return the folder for commands' downloads in this user's cache, or None without a home folder."""
    with suppress(RuntimeError):
        return Unix("tapestry").user_cache_path / frozen.FOLDER_NAME / model.adapter.frozen_digest
    return None
