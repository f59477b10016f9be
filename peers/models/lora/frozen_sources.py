"""Where peers, bootstrap nodes and commands look for the frozen weights, and in which order (`resolver.py`).

    a peer              STATE/frozen, --adopt, the Hugging Face cache; then the hub and (its node) other peers in turn
    a bootstrap node    --adopt, STATE/frozen, the folder that `tapestry found` noted, the Hugging Face cache
    a command           STATE/frozen, the Hugging Face cache, its own cache, this machine's peer, the hub, other peers

None of this needs torch.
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
from peers.models.resolver import MISSING, Hub, Source, fill, find, from_folder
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

_LOOK_EVERY_S = 0.1
_PAUSES_S = (30.0, 900.0)
"""The first and the longest pause after the hub has given nothing."""

FromPeers = Callable[[CorpusFolder, Callable[[int], None]], None]
"""Fills a folder, and tells the bytes that are there. Raises NetworkError."""


def contents_in(folder: Path) -> bytes:
    """The encoded contents of a model folder's config and weights. Raises DataError, ModelError or OSError."""
    index = [hub.INDEX_NAME] if (folder / hub.INDEX_NAME).is_file() else []
    return encode(contents_of(folder, (), [sorted([hub.CONFIG_NAME, *hub.weight_names(folder), *index])]))


def require_frozen(folder: Path, model: Model) -> Path:
    """A model folder that has the charter's frozen weights. Raises ModelError if it has others."""
    if not hub.has_weights(folder) or digest_of(contents_in(folder)) != model.adapter.frozen_digest:
        raise ModelError(f"{folder} has other frozen weights than the charter's")
    return folder


def frozen_of(state: Path | None, model: Model) -> Path:
    """The verified folder with the frozen weights: below a state folder, or else in a cache of this user.

    Without a state folder only their digest is known, and they come from the hub if no cache has them.

    Raises:
        ModelError, UsageError: they are missing or changed.
    """
    faults: list[str] = []
    if state is None:
        places = list(filter(hub.has_weights, filter(None, (_downloaded(model), _in_cache(model)))))
        if not places and hub.pinned_id(model.origin):
            places = [resolve(model.origin).folder]
        if found := find(places, partial(require_frozen, model=model), faults.append):
            return found
        raise ModelError(faults[0] if faults else f"{printable(model.origin)} is not on the hub")
    folder = frozen.folder_in(state, model.adapter)
    if found := find(_places(state, model), partial(resolver.require_whole, folder), faults.append):
        return require_only_listed(found, folder)
    if changed := [fault for fault in faults if not fault.endswith(MISSING)]:
        raise ModelError(f"other frozen weights than the charter's: {changed[0]}. Delete that file, and try again")
    raise ModelError(f"the frozen weights are not here, since {faults[0]}: start the peer, which fetches them")


def require_only_listed(place: Path, folder: CorpusFolder) -> Path:
    """The place, unless transformers would load a file there that the charter does not name. Raises ModelError."""
    if other := {hub.CONFIG_NAME, *hub.weight_names(place)} - {file.name for file in folder.files}:
        raise ModelError(f"{place / min(other)} would be loaded, and is not among the charter's frozen weights")
    return place


def estimate_local_bytes(state: Path, adopted: Path | None, model: Model) -> tuple[int, int]:
    """Bytes of the weights that seem to be on this machine, and those of them on the state folder's disk.

    This only looks at sizes, for estimates: the contents may not be here yet.
    """
    here = linkable = 0
    for place in filter(None, (state / frozen.FOLDER_NAME, adopted, _in_cache(model))):
        with suppress(OSError):
            found = [path.stat() for path in place.iterdir() if frozen.is_weights_file(path.name.removesuffix(".part"))]
            here = max(here, sum(each.st_size for each in found))
            linkable = max(linkable, sum(each.st_size for each in found if each.st_dev == state.stat().st_dev))
    return min(here, model.adapter.frozen_bytes), min(linkable, model.adapter.frozen_bytes)


def provide(
    state: Path, model: Model, others: Sequence[Path], from_peers: FromPeers, say: Callable[[str], None]
) -> None:
    """Gets the weights for a command, unless this machine has them: `frozen_of` then finds them, also later on.

    Args:
        others: further state folders, which may have them.

    Raises:
        NetworkError: neither the hub nor peers give them.
        StateError: the disk refuses, or is too small.
    """
    listed, paths = frozen.folder_in(state, model.adapter), _places(state, model)
    folders = [CorpusFolder(path, listed.encoded, listed.contents) for path in paths]
    if not all(each.lacking() for each in folders):
        return
    folder, at_hub, faults = folders[-1], Hub(model.origin), list[str]()

    def progress(source: str) -> frozen.Progress:
        doing = f"come from {source} into {folder.path.parent}"
        return frozen.Progress(doing, folder.contents.bytes, lambda note: say(note.text))

    def at_peers(folder: CorpusFolder) -> list[str]:
        try:
            from_peers(folder, progress("peers"))
        except (ModelError, NetworkError) as error:
            return [str(error)]
        return []

    nearby = (*paths[:-1], *(other / frozen.FOLDER_NAME for other in others))
    quick = partial(at_hub.fetch, resolver.QUICK_S, progress("Hugging Face"))
    patient = partial(at_hub.fetch, math.inf, progress("Hugging Face"))
    with disk_errors(folder.path):
        folder.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = folder.path.with_suffix(".lock").open("a")
    with lock:
        say("looking for the frozen weights")
        fcntl.flock(lock, fcntl.LOCK_EX)  # another command may be downloading them
        resolver.clean(folder, ignore_count)
        fill(folder, [partial(from_folder, path, ignore_count) for path in nearby], lambda fault: None)
        if not fill(folder, (quick, at_peers, patient), faults.append):
            raise NetworkError(f"the frozen weights are not on this machine: {'; '.join(dict.fromkeys(faults))}")


def point_to_frozen(charter: Path, model: Model, typed: Path | None, state: Path, say: Callable[[str], None]) -> bool:
    """Links the weights into a bootstrap node's folder, without copying or loading them. Returns whether it has all.

    Raises:
        UsageError: a folder was typed, and the run has no frozen weights.
        ModelError: the typed folder has other weights.
    """
    if not model.is_adapter:
        if typed is not None:
            raise UsageError("--adopt is for the frozen weights of an adapter run, and this run has none: leave it out")
        return False
    state0 = charter.with_suffix(".state0.safetensors")
    if not (
        model_files.open_verified(state, model.files_digest) or model_files.unpack(state0, model.files_digest, state)
    ):
        say(f"this node cannot check frozen weights without {state0}: put it there, and start the node again")
        return False
    folder = frozen.folder_in(state, model.adapter)

    def linked(source: Path, numbers: Sequence[int]) -> list[str]:
        with show_reading(source) as count:
            return resolver.link_to(source, numbers, count, folder)

    if typed is not None:  # it replaces an earlier folder, whose files may have changed
        adopted = resolve(typed).folder
        _refuse_adopted(linked(adopted, resolver.files_to_relink(adopted, folder)), model)
    paths = filter(None, (find_location(charter, folder.digest), _in_cache(model)))
    sources: Iterator[Source] = (lambda folder, path=path: linked(path, folder.lacking()) for path in paths)
    if fill(folder, sources, lambda fault: say(f"frozen weights: {fault}")):
        return True
    effect = "peers depend on Hugging Face" if hub.pinned_id(model.origin) else "peers may wait for them"
    wanted = shell_word(model.origin) if hub.pinned_id(model.origin) else f"with the folder of {model.origin}"
    say(f"the frozen weights are not here, so {effect}: give --adopt {wanted}")
    return False


class _EndedError(Exception):
    """The peer has ended."""


class FrozenSearch:
    """A peer's search, for one start of its node: it looks where the node may not.

    It runs in a thread of the supervisor, so the peer can be stopped meanwhile.
    """

    def __init__(
        self, state: Path, model: Model, adopted: Path | None, *, needs_frozen: bool, cap_bytes: int = 0
    ) -> None:
        """Begins at once. The node has said `CharterReady`, so it has taken back the words of earlier starts."""
        self._state, self._model, self._adopted, self._needs_frozen = state, model, adopted, needs_frozen
        self._cap = DataCap(state, cap_bytes)
        self._news = queue.SimpleQueue[events.Note | Exception]()
        self._said: list[events.Note] = []
        self._ended = threading.Event()
        threading.Thread(target=self._run, daemon=True).start()

    def take_notes(self) -> Iterator[events.Note]:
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
                self._require_peer(_LOOK_EVERY_S)
            folder = frozen.folder_in(self._state, self._model.adapter)
            for fault in resolver.clean(folder, self._counter(folder.path)):
                self._warn(f"frozen weights: {fault}: it is fetched again")
            if self._adopted is not None:
                _refuse_adopted(from_folder(self._adopted, self._counter(self._adopted), folder), self._model)
            if self._needs_frozen:
                fill(folder, self._sources(), self._warn)
                self._from_node(folder)  # on its turn, the node tells the trainer
        except _EndedError:
            pass
        except Exception as error:  # noqa: BLE001 - the supervisor raises it: its node would wait for ever
            self._news.put(error)

    def _sources(self) -> Iterator[Source]:
        """They never run out: the node gives the folder back whenever peers have failed too."""
        at_hub, patience_s, pause_s, next_s = Hub(self._model.origin), resolver.QUICK_S, 0.0, 0.0

        def from_hub(folder: CorpusFolder) -> list[str]:
            nonlocal patience_s, pause_s, next_s
            if at_hub.named is None or process_s() < next_s:
                return []
            repo, before_bytes = at_hub.named.repo, folder.missing_bytes()
            self._say(events.Note(text=f"asking Hugging Face for the frozen weights of {repo}", holds_up="files"))
            with self._cap.counting() as count:
                faults = at_hub.fetch(patience_s, self._progress("come from Hugging Face"), folder, count)
            longer_s = min(max(2 * pause_s, _PAUSES_S[0]), _PAUSES_S[1])
            pause_s = 0.0 if folder.missing_bytes() < before_bytes else longer_s
            patience_s, next_s = resolver.PATIENT_S, process_s() + pause_s
            return [f"{fault}: this peer asks other peers" for fault in faults]

        yield self._from_cache
        yield from cycle((from_hub, self._from_node))

    def _from_cache(self, folder: CorpusFolder) -> list[str]:
        cached, remedy = _in_cache(self._model), "delete it from the Hugging Face cache. The peer looks elsewhere"
        faults = from_folder(cached, self._counter(cached), folder) if cached else []
        return [f"frozen weights: {fault}: {remedy}" for fault in faults if not fault.endswith(MISSING)]

    def _from_node(self, folder: CorpusFolder) -> list[str]:
        """Leaves the folder to the node for one turn. The node reports the faults of peers itself."""
        self._require_peer()
        replace_file(turn := self._state / frozen.SEARCHED_NAME, [])
        while turn.exists() and folder.lacking():
            self._require_peer(_LOOK_EVERY_S)
        return []

    def _require_peer(self, wait_s: float = 0.0) -> None:
        if self._ended.wait(wait_s):
            raise _EndedError

    def _progress(self, doing: str) -> frozen.Progress:
        return frozen.Progress(doing, self._model.adapter.frozen_bytes, self._news.put, self._require_peer)

    def _counter(self, path: Path) -> Count:
        return self._progress(f"in {path} are checked").add

    def _warn(self, text: str) -> None:
        self._say(events.Note(text=text, is_warning=True))

    def _say(self, note: events.Note) -> None:
        if note not in self._said:
            self._said.append(note)
            self._news.put(note)


def _refuse_adopted(faults: Sequence[str], model: Model) -> None:
    """Raises ModelError for a fault in the folder that was typed."""
    if faults:
        raise ModelError(
            f"--adopt has other frozen weights than the charter's: {faults[0]}. Give the folder of {model.origin}, or "
            "leave --adopt out"
        )


def _in_cache(model: Model) -> Path | None:
    """The snapshot of the charter's commit in the Hugging Face cache, whole or not."""
    named = hub.pinned_id(model.origin)
    return named and hub.snapshot_in(named.cache, named.revision)


def _places(state: Path, model: Model) -> list[Path]:
    """The folders in which commands look for the weights. The last one takes their downloads."""
    own = state / frozen.FOLDER_NAME
    return [*filter(None, (own, _in_cache(model))), _downloaded(model) or own]


def _downloaded(model: Model) -> Path | None:
    """The place of commands' downloads in this user's cache; None without a home folder."""
    with suppress(RuntimeError):
        return Unix("tapestry").user_cache_path / frozen.FOLDER_NAME / model.adapter.frozen_digest
    return None
