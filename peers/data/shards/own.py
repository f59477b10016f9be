"""Packs a member's own text into shards once, and keeps this copy outside the state folder, where the node cannot read.

*Packing* tokenizes the text, and writes the tokens into files called *shards*. The same data policy applies to the copy
as to the text, and only its owner can read it. If the text, its policy, the run's tokenizer or the extraction of its
documents changes, the peer erases the copy and packs it again.

Only the held-out samples (`pinned.py`) pass from one copy to the next. While there is no copy, their file waits in the
folder above, so an interruption loses nothing. The trainer's caches and temporary files (`swarm.sandbox.start.Scratch`)
are in that folder too, and are no part of a copy.
"""

import os
from collections.abc import Callable, Container
from contextlib import suppress
from pathlib import Path

import blake3
import msgspec
import numpy as np
from numpy.typing import NDArray

from peers.data.gather import extraction_version, style_sheets_digest
from peers.data.handover import TrainerData
from peers.data.shards.batching import Packing
from peers.data.shards.chat_files import local_file
from peers.data.shards.encoding import Encoding
from peers.data.shards.layout import Shard
from peers.data.shards.manifest import MANIFEST_NAME, Corpus, read_manifest
from peers.data.shards.pieces import OnProgress, reading_ahead
from peers.data.shards.pinned import NO_PINS, PINS_NAME, Pins, read_pins, write_pins
from peers.data.shards.pinning import describe_changes, pin_samples
from peers.data.shards.position import PackPosition
from peers.data.shards.sampler import PackedSampler
from peers.data.shards.writing import sort_by_dataset, write_manifest_and_policy, write_shards
from peers.machine.scratch import hidden_beside
from peers.terminal.figures import format_size
from swarm.errors import DataError, StateError, UsageError
from swarm.platform.files import is_own_folder, remove_file, remove_tree, rename_path, sync_path, user_id
from swarm.sandbox.start import SCRATCH_NAME
from swarm.storage.disk import sync_folder

_SUFFIX = ".packed"
_FORMAT_VERSION = 3
"""The version of the copy's format, and of how text becomes tokens. Raising it makes every peer pack again."""
_FOLDER_NAME = "text"


def create_copy_folder(state: Path, data: Path) -> Path:
    """Create and return a private folder for the packed copy, beside the state folder or else in /var/tmp.

    Args:
        data: the data folder. The copy must not be inside it, or the trainer would train on the copy too.

    Raises:
        StateError: neither location can be written.
    """
    locations = copy_locations(state)
    for location in locations:
        if location.resolve().is_relative_to(data.resolve()):
            continue
        try:
            location.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError:
            continue
        # Anybody can create this name in /var/tmp first, so make sure that the folder is really ours.
        if is_own_folder(location) and os.access(location, os.W_OK):
            location.chmod(0o700)
            return location
    raise StateError(f"no folder for copies and caches of the text can be made: {locations[0]} has to be writable")


def copy_locations(state: Path) -> tuple[Path, Path]:
    """Return the two folders in which a peer with this state folder may have its copy."""
    state = state.absolute()
    state_id = blake3.blake3(os.fsencode(state)).hexdigest(8)
    return state.with_name(state.name + _SUFFIX), Path(f"/var/tmp/tapestry-{user_id()}-{state_id}{_SUFFIX}")


def packed_text(
    data: TrainerData,
    location: Path,
    encoding: Encoding,
    tokenizer: str,
    progress: OnProgress,
    warn: Callable[[str], None],
    tokenizer_folder: Path | None = None,
    tell_owner: Callable[[list[str]], None] = lambda _: None,
    *,
    sequence_length: int | None = None,
    inherited: Pins = NO_PINS,
) -> Path:
    """Return the folder with the packed copy of the training files. Pack them first if it is missing or outdated.

    Args:
        location: the folder from `create_copy_folder`.
        tokenizer: the digest of the tokenizer's files; empty if tokens are bytes.
        progress: called with the number of bytes read.
        warn: called after packing, with a sentence for each way in which the tokens differ from the text.
        tokenizer_folder: the folder with the chat template for conversations; None if tokens are bytes.
        tell_owner: receives the sentences that name files and fields, which must not pass through the node.
        sequence_length: the run's, for which the held-out samples are pinned. By default it is that of earlier pins.
        inherited: another copy's samples from `export_samples`, which this one then holds out too.

    Raises:
        DataError: a file cannot be read, there is no text, or the copy cannot be written.
        ModelError: conversations need a chat template, and the tokenizer has none.
        StateError: the manifest or the pins cannot be written.
    """
    folder = location / _FOLDER_NAME
    name = _copy_name(data, encoding, tokenizer, inherited)
    length = sequence_length or _read_usable_pins(location).length or _read_usable_pins(folder).length
    blank = Pins(encoding=_encoding_id(encoding, tokenizer), length=length)
    _pin_existing_copy(folder, blank, encoding, tokenizer)
    was_interrupted = (location / PINS_NAME).exists()
    if _is_complete(folder, name) and not was_interrupted:
        return folder

    try:
        earlier = _erase_all_but_pins(location)
        if inherited.samples:
            earlier = inherited
        if (earlier.encoding, earlier.length) != (blank.encoding, blank.length):
            earlier = blank
        with hidden_beside(folder, "tapestry join") as scratch:
            files = sort_by_dataset([local_file(file) for file in data.trained])
            with reading_ahead(files) as files:
                packing = Packing(files, encoding, tokenizer=tokenizer_folder, held_out=data.never_trained)
                end = write_shards(scratch, packing, PackPosition(), progress)
            if not end.shards:
                remove_file(location / PINS_NAME, missing_ok=True)  # their text is gone with all the rest
            corpus = write_manifest_and_policy(scratch, packing, end, data.rules, name=name, tokenizer=tokenizer)
            pins = blank
            if length:
                pins = pin_samples(scratch, earlier, encoding, progress)
                write_pins(scratch, pins)
            for path in scratch.iterdir():
                path.chmod(0o600)
            rename_path(scratch, folder)
        _sync_copy(location)
        remove_file(location / PINS_NAME, missing_ok=True)
    except OSError as error:
        size = format_size(sum(Path(file.name).stat().st_size for file in data.trained))
        raise DataError(
            f"the packed copy of {size} of text cannot be kept in {location}: {error.strerror}; make room there, or "
            "use a larger disk"
        ) from None

    tally = end.tally
    if all(pins.replaces_split(folder / shard.name) for shard in corpus.shards):
        tally = msgspec.structs.replace(tally, unscored=0)  # it counts documents that are held out by position
    remedy = "mend or remove those rows, which `tapestry data show --tokenizer MODEL` finds"
    chat_warnings = [f"{line}; {remedy}" for line in packing.chat_tally.anonymous_lines]
    for sentence in (*packing.remarks.anonymous_lines, *chat_warnings, *tally.warnings(encoding.separator)):
        warn(sentence)
    tell_owner([*packing.remarks.lines, *packing.chat_tally.lines, *describe_changes(earlier, pins)])
    return folder


def find_copy(state: Path) -> Path | None:
    """Return the folder with the finished copy of the peer that has this state folder, or None if there is none."""
    for location in copy_locations(state):
        if _read_corpus(location / _FOLDER_NAME) is not None:
            return location / _FOLDER_NAME
    return None


def read_held_out_sequences(copy: Path, length: int, datasets: Container[str] | None = None) -> NDArray[np.int64]:
    """Return the sequences of a packed copy that its peer never trains on, as in `PackedSampler.held_out`.

    Args:
        length: the run's sequence length.
        datasets: the names of the data sets to take them from; by default all.

    Raises:
        DataError: the copy is damaged, or has no sequence of these data sets.
    """
    corpus = read_manifest(copy)
    shards = [shard for shard in corpus.shards if datasets is None or corpus.sources[shard.source].name in datasets]
    return PackedSampler([copy / shard.name for shard in shards], 1, length, seed=0).held_out()


def export_samples(copy: Path, datasets: Container[str]) -> Pins:
    """Return the pinned samples of some of a copy's data sets, for another copy to inherit. Raises DataError."""
    pins = read_pins(copy)
    samples = tuple(sample for sample in pins.samples if sample.dataset in datasets)
    return Pins(encoding=pins.encoding, length=pins.length, samples=samples)


def is_packed(state: Path, dataset: str) -> bool:
    """Return whether a peer with this state folder has a finished copy that contains the data set."""
    for location in copy_locations(state):
        corpus = _read_corpus(location / _FOLDER_NAME)
        if corpus is not None and _has_dataset(corpus, dataset):
            return True
    return False


def erase(state: Path, dataset: str) -> tuple[Path, ...]:
    """Delete the copies that may contain a data set, and return their locations. Raises StateError.

    The held-out samples of other data sets stay for the next copy.
    """
    erased: list[Path] = []
    for location in copy_locations(state):
        corpus = _read_corpus(location / _FOLDER_NAME)
        # Shards without a manifest, as after interrupted packing, may be of any data set.
        may_have_dataset = _has_shards(location) if corpus is None else _has_dataset(corpus, dataset)
        if not may_have_dataset and not _may_have_waiting_sample(location, dataset):
            continue
        try:
            _erase_copy(location, dataset)
        except OSError as error:
            raise StateError(f"{location} cannot be removed: {error.strerror}") from None
        erased.append(location)
    return tuple(erased)


def _has_shards(location: Path) -> bool:
    return any(not path.is_relative_to(location / SCRATCH_NAME) for path in location.rglob("shard-*"))


def _may_have_waiting_sample(location: Path, dataset: str) -> bool:
    """Return whether pins that belong to no finished copy may have text of a data set."""
    folders = [location]
    if _read_corpus(location / _FOLDER_NAME) is None:
        folders.append(location / _FOLDER_NAME)
    if not is_own_folder(location):
        return False
    try:
        return any(sample.dataset == dataset for folder in folders for sample in read_pins(folder).samples)
    except DataError:
        return True


def _erase_copy(location: Path, dataset: str) -> None:
    """Delete everything in a location but the samples of other data sets and the trainer's caches. Raises OSError."""
    # If those cannot be saved, as on a full disk, erasing matters more.
    with suppress(OSError, StateError):
        pins = _erase_all_but_pins(location) if is_own_folder(location) else NO_PINS
        others = tuple(sample for sample in pins.samples if sample.dataset != dataset)
        if others:
            write_pins(location, msgspec.structs.replace(pins, samples=others, skipped={}))
            return
    if is_own_folder(location) and (location / SCRATCH_NAME).exists():
        _remove_all_but_pins_and_caches(location)
        remove_file(location / PINS_NAME, missing_ok=True)
    else:
        remove_tree(location)


def _erase_all_but_pins(location: Path) -> Pins:
    """Move the pins out of a copy, delete the rest of it, and return them. Raises OSError or StateError."""
    folder = location / _FOLDER_NAME
    if is_own_folder(folder):
        # The manifest goes first, so that nobody takes the shards without their pins for a finished copy.
        remove_file(folder / MANIFEST_NAME, missing_ok=True)
        with suppress(FileNotFoundError):
            rename_path(folder / PINS_NAME, location / PINS_NAME)
        _sync_copy(location)

    _remove_all_but_pins_and_caches(location)
    return _read_usable_pins(location)


def _sync_copy(location: Path) -> None:
    """Sync a copy and the location's entries, but not the files of a trainer, which may be sockets or may vanish."""
    sync_folder(location / _FOLDER_NAME)
    sync_path(location)


def _remove_all_but_pins_and_caches(location: Path) -> None:
    for path in location.iterdir():
        if path.name == SCRATCH_NAME:
            continue
        if path.is_dir() and not path.is_symlink():
            remove_tree(path)
        elif path.name != PINS_NAME or path.is_symlink():
            remove_file(path)


def _pin_existing_copy(folder: Path, blank: Pins, encoding: Encoding, tokenizer: str) -> None:
    """Pin what a copy holds out, if an earlier release or a run with another sequence length has made it."""
    corpus = _read_corpus(folder)
    if corpus is None or corpus.tokenizer != tokenizer or not blank.length:
        return
    # A damaged copy is packed again, and one on a full disk holds out the same text without pins.
    with suppress(DataError, StateError):
        if read_pins(folder).length != blank.length:
            write_pins(folder, pin_samples(folder, blank, encoding, lambda _: None))


def _read_usable_pins(folder: Path) -> Pins:
    try:
        return read_pins(folder)
    except DataError:
        return NO_PINS


def _encoding_id(encoding: Encoding, tokenizer: str) -> str:
    return tokenizer if encoding.bos is None else f"{tokenizer} {encoding.bos}"


def _copy_name(data: TrainerData, encoding: Encoding, tokenizer: str, inherited: Pins) -> str:
    """Return a digest of everything that the copy depends on. It is stored as the name of the corpus."""
    encoding_id = _encoding_id(encoding, tokenizer)
    evaluation_files = [(file.path, local_file(file).stamp) for file in data.never_trained]
    inputs = f"{_FORMAT_VERSION} {data.digest} {data.rules.digest} {encoding_id} {evaluation_files}"
    extraction = extraction_version((*data.trained, *data.never_trained))
    if extraction:  # a copy without documents keeps the name that earlier releases have given it
        sheets = style_sheets_digest((*data.trained, *data.never_trained))
        inputs += f" extraction {extraction}{sheets}"
    hasher = blake3.blake3(inputs.encode())
    for sample in inherited.samples:
        for passage in sample.passages:
            hasher.update(passage.scored)
    return hasher.hexdigest()


def _is_complete(folder: Path, name: str) -> bool:
    """Return whether the folder holds a copy with this name, all its shards, and no damaged pins."""
    corpus = _read_corpus(folder)
    if corpus is None or corpus.name != name:
        return False
    try:
        read_pins(folder)
        return all(len(Shard(folder / shard.name).tokens_T) == shard.tokens for shard in corpus.shards)
    except DataError:
        return False


def _has_dataset(corpus: Corpus, dataset: str) -> bool:
    return any(source.name == dataset for source in corpus.sources)


def _read_corpus(folder: Path) -> Corpus | None:
    try:
        return read_manifest(folder)
    except DataError, UsageError:
        return None
