"""A member's own text as token shards: packed once, outside the state folder, where the node cannot read it.

The copy stays under the labels of its text, and only its owner can read it. If the text, its policy or the run's tokens
change, the peer erases the copy and packs anew.
"""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import blake3

from peers.data.handover import TrainerData
from peers.data.shards.chat_files import local_file
from peers.data.shards.encoding import Encoding
from peers.data.shards.layout import Shard
from peers.data.shards.manifest import Corpus, read_manifest
from peers.data.shards.pieces import OnProgress
from peers.data.shards.position import PackPosition
from peers.data.shards.writing import Packing, sort_by_dataset, write_manifest_and_policy, write_shards
from peers.machine.scratch import empty_folder, hidden_beside
from peers.terminal.figures import format_size
from swarm.errors import DataError, StateError, UsageError

_SUFFIX = ".packed"
_FORMAT_VERSION = 3
"""Version of the copy's format, and of how text becomes tokens. A new version makes every peer pack anew."""
_FOLDER_NAME = "text"


def create_copy_folder(state: Path, data: Path) -> Path:
    """Makes the folder for the copy: beside the state folder, or in /var/tmp.

    Args:
        data: the data folder, which must not hold the copy: the trainer would train on the copy too.

    Raises:
        StateError: neither place can be written.
    """
    places = copy_locations(state)
    for place in places:
        if place.resolve().is_relative_to(data.resolve()):
            continue
        try:
            place.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError:
            continue
        if place.stat().st_uid == os.getuid() and os.access(place, os.W_OK) and not place.is_symlink():
            place.chmod(0o700)
            return place
    raise StateError(f"no folder for the packed copy of the text can be made: {places[0]} has to be writable")


def copy_locations(state: Path) -> tuple[Path, Path]:
    """The two places where a peer with this state folder may have its copy."""
    state = state.absolute()
    own = blake3.blake3(os.fsencode(state)).hexdigest(8)
    return state.with_name(state.name + _SUFFIX), Path(f"/var/tmp/tapestry-{os.getuid()}-{own}{_SUFFIX}")


def packed_text(
    given: TrainerData,
    place: Path,
    encoding: Encoding,
    tokenizer: str,
    progress: OnProgress,
    warn: Callable[[str], None],
    tokenizer_folder: Path | None = None,
    tell_owner: Callable[[list[str]], None] = lambda _: None,
) -> Path:
    """The folder with the packed text of some files. Packs the text if the folder is missing or outdated.

    Args:
        tokenizer: digest of the tokenizer's files; empty if tokens are bytes.
        progress: called with the number of bytes read.
        warn: called after packing, with a sentence for each way in which the tokens differ from the text.
        tokenizer_folder: has the chat template for conversations; None if tokens are bytes.
        tell_owner: gets the sentences that name files and fields, which must not pass the node.

    Raises:
        DataError: a file cannot be read, there is no text, or the disk refuses.
        ModelError: conversations need a chat template, and the tokenizer has none.
    """
    folder = place / _FOLDER_NAME
    tokens = tokenizer if encoding.bos is None else f"{tokenizer} {encoding.bos}"
    scored = [(file.path, local_file(file).stamp) for file in given.held_out]
    name = blake3.blake3(
        f"{_FORMAT_VERSION} {given.digest} {given.rules.digest} {tokens} {scored}".encode()
    ).hexdigest()
    if _is_whole(folder, name):
        return folder
    try:
        empty_folder(place)
        with hidden_beside(folder, "tapestry join") as scratch:
            files = sort_by_dataset([local_file(file) for file in given.trained])
            packing = Packing(files, encoding, tokenizer=tokenizer_folder, held_out=given.held_out)
            end = write_shards(scratch, packing, PackPosition(), progress)
            write_manifest_and_policy(scratch, packing, end, given.rules, name=name, tokenizer=tokenizer)
            for path in scratch.iterdir():
                path.chmod(0o600)
            scratch.rename(folder)
    except OSError as error:
        size = format_size(sum(Path(file.name).stat().st_size for file in given.trained))
        raise DataError(
            f"the packed copy of {size} of text cannot be kept in {place}: {error.strerror}; make room there, or put "
            "--state on a larger disk"
        ) from None
    remedy = "mend or remove those rows, which `tapestry data show --tokenizer MODEL` finds"
    fates = (f"{line}; {remedy}" for line in packing.fates.anonymous_lines)
    for sentence in (*packing.remarks.anonymous_lines, *fates, *end.tally.sentences(encoding.separator)):
        warn(sentence)
    tell_owner([*packing.remarks.lines, *packing.fates.lines])
    return folder


def is_packed(state: Path, dataset: str) -> bool:
    """Whether a peer with this state folder has a complete copy that holds the data set."""
    corpora = (_corpus_in(place / _FOLDER_NAME) for place in copy_locations(state))
    return any(source.name == dataset for corpus in corpora if corpus is not None for source in corpus.sources)


def erase(state: Path, dataset: str) -> tuple[Path, ...]:
    """Removes copies that hold a data set. Returns their places. Raises StateError."""
    erased: list[Path] = []
    for place in copy_locations(state):
        corpus = _corpus_in(place / _FOLDER_NAME)
        # Shards without a manifest, as after interrupted packing, may be of any data set.
        if not (any(place.rglob("shard-*")) if corpus is None else dataset in {each.name for each in corpus.sources}):
            continue
        try:
            shutil.rmtree(place)
        except OSError as error:
            raise StateError(f"{place} cannot be removed: {error.strerror}") from None
        erased.append(place)
    return tuple(erased)


def _is_whole(folder: Path, name: str) -> bool:
    """Whether the folder holds a copy with this name and all its shards."""
    corpus = _corpus_in(folder)
    if corpus is None or corpus.name != name:
        return False
    try:
        return all(len(Shard(folder / shard.name).tokens_T) == shard.tokens for shard in corpus.shards)
    except DataError:
        return False


def _corpus_in(folder: Path) -> Corpus | None:
    try:
        return read_manifest(folder)
    except (DataError, UsageError):
        return None
