"""Finds the frozen weights for commands and bootstrap nodes. A starting peer uses `frozen_search.py` instead.

A run that trains a LoRA adapter keeps an open model's weights frozen. The charter names them only by a digest of their
*list of contents*, which gives each file's name, size and digest. `STATE` is a peer's state folder, and *the hub* is
Hugging Face. A *fault* is a sentence on why a source did not give a file. The sources are, in order:

    a command           STATE/frozen, the Hugging Face cache, its own cache, this machine's peer, the hub, other peers
    a bootstrap node    --adopt, STATE/frozen, the folder that `tapestry found` noted, the Hugging Face cache

`peers.models.resolver` checks and fetches the files. None of this needs torch.
"""

import math
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from platformdirs.unix import Unix

from peers.data.locations import find_location
from peers.data.progress import show_reading
from peers.models import hub, hub_source, resolver
from peers.models.locate import resolve
from peers.models.resolver import MISSING, Source, fill, find, from_folder
from swarm.charter.model import Model
from swarm.corpora import frozen, model_files
from swarm.corpora.contents import contents_of, digest_of, encode, ignore_count
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ModelError, NetworkError, UsageError
from swarm.platform.locks import lock_file
from swarm.storage.disk import disk_errors
from swarm.text.escaping import printable, shell_word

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
    caches = (cache_folder(model), hub_snapshot(model))
    locations = [path for path in caches if path is not None and hub.has_weights(path)]
    if not locations and hub.pinned_id(model.origin):
        locations = [resolve(model.origin).folder]

    faults: list[str] = []
    location = find(locations, partial(require_frozen, model=model), faults.append)
    if location is None:
        name = printable(model.origin) or "the model that the run adopted"
        raise ModelError(faults[0] if faults else f"{name} is not on the hub")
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
    for location in (state / frozen.FOLDER_NAME, adopted, hub_snapshot(model)):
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
    state: Path, model: Model, other_states: Sequence[Path], from_peers: FromPeers, notify: Callable[[str], None]
) -> None:
    """Fetch the weights for a command, unless this machine has them. `frozen_of` then finds them, also later on.

    Args:
        other_states: Further state folders, which may have the weights.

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
    local_paths = (*paths[:-1], *(other / frozen.FOLDER_NAME for other in other_states))
    local_sources = [partial(from_folder, path, ignore_count) for path in local_paths]
    remote_sources = _remote_sources(model, folder, from_peers, notify)

    with disk_errors(folder.path):
        folder.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        notify("looking for the frozen weights")
        lock = lock_file(folder.path.with_suffix(".lock"), wait=True)  # another command may be downloading them
    with os.fdopen(lock, "wb"):
        resolver.clean(folder, ignore_count)
        fill(folder, local_sources, lambda fault: None)

        faults: list[str] = []
        if not fill(folder, remote_sources, faults.append):
            raise NetworkError(f"the frozen weights are not on this machine: {'; '.join(dict.fromkeys(faults))}")


def _remote_sources(
    model: Model, folder: CorpusFolder, from_peers: FromPeers, notify: Callable[[str], None]
) -> list[Source]:
    """Return a command's sources on the network: the hub while it is fast, then peers, and the hub at any speed."""
    hub_client = hub_source.HubSource(model.origin)

    def progress_from(source: str) -> frozen.Progress:
        activity = f"come from {source} into {folder.path.parent}"
        return frozen.Progress(activity, folder.contents.bytes, lambda note: notify(note.text))

    def ask_peers(folder: CorpusFolder) -> list[str]:
        try:
            from_peers(folder, progress_from("peers"))
        except (ModelError, NetworkError) as error:
            return [str(error)]
        return []

    ask_hub_briefly = partial(hub_client.fetch, hub_source.SHORT_WINDOW_S, progress_from("Hugging Face"))
    ask_hub_patiently = partial(hub_client.fetch, math.inf, progress_from("Hugging Face"))
    return [ask_hub_briefly, ask_peers, ask_hub_patiently]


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
        refuse_adopted(link_files(adopted, resolver.files_to_relink(adopted, folder)), model)
    locations = (find_location(charter, folder.digest), hub_snapshot(model))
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


def refuse_adopted(faults: Sequence[str], model: Model) -> None:
    """Refuse the folder of `--adopt` with a ModelError, if it has any fault."""
    if faults:
        raise ModelError(
            f"--adopt has other frozen weights than the charter's: {faults[0]}. Give the folder of {model.origin}, or "
            "leave --adopt out"
        )


def hub_snapshot(model: Model) -> Path | None:
    """Return the snapshot of the charter's commit in the Hugging Face cache, complete or not."""
    hub_id = hub.pinned_id(model.origin)
    return None if hub_id is None else hub.snapshot_in(hub_id.cache, hub_id.revision)


def _command_locations(state: Path, model: Model) -> list[Path]:
    """Return the folders in which commands look for the weights. The last one takes their downloads."""
    own = state / frozen.FOLDER_NAME
    locations = [own]
    snapshot = hub_snapshot(model)
    if snapshot is not None:
        locations.append(snapshot)
    return [*locations, cache_folder(model) or own]


def cache_folder(model: Model) -> Path | None:
    """Return the folder for commands' downloads in this user's cache, or None without a home folder."""
    with suppress(RuntimeError):
        return Unix("tapestry").user_cache_path / frozen.FOLDER_NAME / model.adapter.frozen_digest
    return None
