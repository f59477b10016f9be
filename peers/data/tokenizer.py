"""Finds, hashes, copies and reads the files of a run's tokenizer.

The charter names the tokenizer by a digest of its files, and every reader compares that digest. A peer either downloads
the tokenizer from the run, or copies that of its `--adopt` checkpoint to STATE/tokenizer. Everything that is made from
the state folder alone, such as an export, a build or a bundle, can therefore include the tokenizer.
"""

import json
import shutil
from pathlib import Path
from typing import Any, cast

from peers.data.digests import named_files_digest
from peers.data.tokenizer_settings import portable_settings
from swarm.corpora.model_files import FOLDER_NAME
from swarm.errors import ModelError
from swarm.node.lifecycle.paths import CORPORA_NAME
from swarm.platform.files import remove_tree
from swarm.storage.disk import disk_errors
from swarm.storage.shared_base import exports

TOKENIZER_NAME = "tokenizer.json"
SETTINGS_NAME = "tokenizer_config.json"
ORIGINAL_SETTINGS_NAME = "ORIGINAL_tokenizer_config.json"
"""The settings that the charter pins, in an export that has rewritten them for transformers 4."""
TOKENIZER_FILES = (
    TOKENIZER_NAME,
    SETTINGS_NAME,
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.jinja",
    "tokenizer.model",
    "vocab.json",
    "merges.txt",
    "vocab.txt",
    "spiece.model",
)
TOKENIZER_FOLDER = "tokenizer"
"""The name of the tokenizer's folder within a state folder."""
_MAX_FILE_BYTES = 2**26
"""The limit for a file of settings. It is generous because they may list many thousands of added tokens."""


def tokenizer_files(folder: Path) -> list[str]:
    """Return the names of the tokenizer files in a folder. A missing folder has none."""
    return [name for name in TOKENIZER_FILES if (folder / name).is_file()]


def original_file(folder: Path, name: str) -> Path:
    """Return the path from which one of a model's files is hashed and copied. Raises ModelError.

    That is the file itself, except for the settings that an export has rewritten. Their original stands in for them, so
    that the export still has its run's tokenizer. Once somebody has edited the rewritten settings, it no longer does.
    """
    path = folder / name
    original = folder / ORIGINAL_SETTINGS_NAME
    if name != SETTINGS_NAME or not original.is_file():
        return path
    rewritten = portable_settings(read_json_object(original), read_json_object(folder / TOKENIZER_NAME))
    return original if read_json_object(path) == rewritten else path


def tokenizer_digest_of(folder: Path) -> str:
    """Return the hex BLAKE3 digest of a folder's tokenizer files, or "" if it has none. Raises ModelError."""
    names = tokenizer_files(folder)
    if not names:
        return ""
    return named_files_digest((name, original_file(folder, name)) for name in sorted(names))


def has_tokenizer(folder: Path, digest: str) -> bool:
    """Return whether a folder holds the tokenizer with this digest. Raises ModelError.

    An empty digest means that tokens are bytes. That needs no files, so every folder qualifies.
    """
    return not digest or tokenizer_digest_of(folder) == digest


def copy_tokenizer(source: Path, folder: Path) -> None:
    """Copy the tokenizer files from `source` into a folder that has none. Raises OSError or ModelError."""
    for name in tokenizer_files(source):
        shutil.copyfile(original_file(source, name), folder / name)


def keep_tokenizer(state: Path, source: Path, digest: str) -> None:
    """Copy the run's tokenizer into the state folder, if `source` holds it and the state folder does not yet.

    Args:
        digest: the charter's digest of the tokenizer; empty where tokens are bytes.

    Raises:
        StateError: the disk refuses.
        ModelError: a file cannot be read.
    """
    target = state / TOKENIZER_FOLDER
    if has_tokenizer(target, digest) or not has_tokenizer(source, digest):
        return
    with disk_errors(target):
        remove_tree(target, ignore_errors=True)  # leftovers of a crash
        target.mkdir()
        copy_tokenizer(source, target)


def find_tokenizer(state: Path, digest: str) -> Path:
    """Return the folder within a state folder that holds the run's tokenizer. Raises ModelError if there is none."""
    own_copy = state / TOKENIZER_FOLDER
    candidates = (
        state / FOLDER_NAME / TOKENIZER_FOLDER,
        *(state / CORPORA_NAME).glob(f"*/{TOKENIZER_FOLDER}"),
        state / FOLDER_NAME,
        own_copy,
        *exports(state),
    )
    for folder in candidates:
        if has_tokenizer(folder, digest):
            return folder
    raise ModelError(
        f"{state} does not hold the tokenizer that this run began with ({digest[:16]}...): copy its files from the "
        f"checkpoint that the run was begun from to {own_copy}"
    )


def token_text(token: object) -> str | None:
    """Return the text of a special token, which a tokenizer's settings give as a string or inside an object."""
    content = cast(dict[str, object], token).get("content") if isinstance(token, dict) else token
    return content if isinstance(content, str) else None


def read_text_file(path: Path) -> str:
    """Return the text of one of a tokenizer's settings files, or "" if it does not exist. Raises ModelError."""
    try:
        if path.stat().st_size > _MAX_FILE_BYTES:
            raise ModelError(f"{path} is larger than {_MAX_FILE_BYTES:,} bytes, which no tokenizer's settings are")
        return path.read_text(encoding="utf-8-sig")
    except FileNotFoundError:
        return ""
    except (OSError, UnicodeDecodeError) as error:
        raise ModelError(f"{path} cannot be read: {error}") from None


def read_json_object(path: Path) -> dict[str, Any]:
    """Return the object in a JSON file, or {} if the file is missing or holds something else. Raises ModelError."""
    try:
        value: object = json.loads(read_text_file(path) or "{}")
    except (ValueError, RecursionError) as error:
        raise ModelError(f"{path} cannot be read: {error}") from None
    return cast(dict[str, Any], value) if isinstance(value, dict) else {}
