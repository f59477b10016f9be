"""Finds, digests, copies and reads the files of an adopted checkpoint's tokenizer.

A run's charter names the tokenizer by digest. A peer gets it from the run, or keeps the one of `--adopt` in
STATE/tokenizer. So everything made from the state folder alone (a Shared Base, a build, a bundle) has the tokenizer as
well. Every reader compares the digest.
"""

import json
import shutil
from pathlib import Path
from typing import Any, cast

from peers.data.digests import files_digest
from swarm.corpora.model_files import FOLDER_NAME
from swarm.errors import ModelError
from swarm.node.lifecycle.paths import CORPORA_NAME
from swarm.storage.disk import disk_errors
from swarm.storage.shared_base import exports

TOKENIZER_NAME = "tokenizer.json"
TOKENIZER_FILES = (
    TOKENIZER_NAME,
    *("tokenizer_config.json", "special_tokens_map.json", "added_tokens.json", "chat_template.jinja"),
    *("tokenizer.model", "vocab.json", "merges.txt", "vocab.txt", "spiece.model"),
)
TOKENIZER_FOLDER = "tokenizer"
"""In a state folder."""
_MAX_FILE_BYTES = 2**26
"""A tokenizer's settings list its added tokens, of which there may be many thousands."""


def tokenizer_files(folder: Path) -> list[str]:
    """Names of the tokenizer's files in a folder; none if the folder does not exist."""
    return [name for name in TOKENIZER_FILES if (folder / name).is_file()]


def tokenizer_digest_of(folder: Path) -> str:
    """Hex BLAKE3 over the tokenizer's files; empty if there are none. Raises ModelError."""
    names = tokenizer_files(folder)
    return files_digest(folder / name for name in sorted(names)) if names else ""


def has_tokenizer(folder: Path, digest: str) -> bool:
    """Whether a folder holds the tokenizer with this digest. True if the digest is empty. Raises ModelError."""
    return not digest or tokenizer_digest_of(folder) == digest


def copy_tokenizer(source: Path, folder: Path) -> None:
    """Copies the tokenizer's files into a folder that has none. Raises OSError."""
    for name in tokenizer_files(source):
        shutil.copyfile(source / name, folder / name)


def keep_tokenizer(state: Path, source: Path, digest: str) -> None:
    """Keeps the run's tokenizer in its state folder, if `source` holds it and the state folder does not yet.

    Args:
        digest: the charter's digest of the tokenizer; empty where tokens are bytes.

    Raises:
        StateError: the disk refuses.
        ModelError: a file cannot be read.
    """
    kept = state / TOKENIZER_FOLDER
    if has_tokenizer(kept, digest) or not has_tokenizer(source, digest):
        return
    with disk_errors(kept):
        shutil.rmtree(kept, ignore_errors=True)  # leftovers of a crash
        kept.mkdir()
        copy_tokenizer(source, kept)


def find_tokenizer(state: Path, digest: str) -> Path:
    """The folder below a state folder that holds the run's tokenizer. Raises ModelError if there is none."""
    kept = state / TOKENIZER_FOLDER
    provided = (state / FOLDER_NAME / TOKENIZER_FOLDER, *(state / CORPORA_NAME).glob(f"*/{TOKENIZER_FOLDER}"))
    for folder in (*provided, state / FOLDER_NAME, kept, *exports(state)):
        if has_tokenizer(folder, digest):
            return folder
    raise ModelError(
        f"{state} does not hold the tokenizer that this run began with ({digest[:16]}...): copy its files from the "
        f"checkpoint that the run was begun from to {kept}"
    )


def token_text(token: object) -> str | None:
    """A special token in a tokenizer's settings is its text, or an object that holds the text."""
    content = cast(dict[str, object], token).get("content") if isinstance(token, dict) else token
    return content if isinstance(content, str) else None


def read_text_file(path: Path) -> str:
    """A file's text; empty if there is no such file. Raises ModelError."""
    try:
        if path.stat().st_size > _MAX_FILE_BYTES:
            raise ModelError(f"{path} is larger than {_MAX_FILE_BYTES:,} bytes, which no tokenizer's settings are")
        return path.read_text(encoding="utf-8-sig")
    except FileNotFoundError:
        return ""
    except (OSError, UnicodeDecodeError) as error:
        raise ModelError(f"{path} cannot be read: {error}") from None


def read_json_object(path: Path) -> dict[str, Any]:
    """The object in a JSON file; empty if there is none. Raises ModelError."""
    try:
        found: object = json.loads(read_text_file(path) or "{}")
    except (ValueError, RecursionError) as error:
        raise ModelError(f"{path} cannot be read: {error}") from None
    return cast(dict[str, Any], found) if isinstance(found, dict) else {}
