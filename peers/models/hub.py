"""Reads Hugging Face ids, and finds their models in this machine's cache. `hub_download.py` talks to the hub."""

import json
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote

from swarm.errors import ModelError

CONFIG_NAME = "config.json"
WEIGHTS_NAME = "model.safetensors"
INDEX_NAME = "model.safetensors.index.json"
MAIN = "main"

_WORD = r"\w(?:[\w.-]{0,94}\w)?"
_REPO = rf"(?P<repo>{_WORD}/{_WORD})"
_COMMIT = re.compile(r"[0-9a-f]{40}")
_ID = re.compile(rf"{_REPO}(?:@(?P<revision>\w[\w./+-]{{0,199}}))?", re.ASCII)
# One slash after the scheme will do: a URL that went through `Path` has lost the other.
_URL = re.compile(
    rf"(?:https?://?)?(?:www\.)?(?:huggingface|hf)\.co/{_REPO}"
    r"(?:/(?:tree|blob|resolve|commit)/(?P<revision>refs/pr/\d+|[^/?#]+))?(?:[/?#].*)?",
    re.ASCII,
)
SNAPSHOT = re.compile(rf".*/models--({_WORD})--({_WORD})/snapshots/({_COMMIT.pattern})", re.ASCII)
_PICKLED = re.compile(r"(pytorch_model|model|consolidated).*\.(bin|pt|pth|ckpt)")


@dataclass(frozen=True)
class HubId:
    """A model of the hub, at a branch, a tag or a commit."""

    repo: str
    revision: str

    @property
    def cache(self) -> Path:
        """The model's folder in the cache that all Hugging Face libraries share."""
        from huggingface_hub import constants

        return Path(constants.HF_HUB_CACHE).expanduser() / f"models--{self.repo.replace('/', '--')}"


def find_cached_snapshot(origin: str) -> Path | None:
    """The snapshot of `owner/name@commit`, if this machine has it with all weights. Never uses the network.

    The origin may be a stranger's text: no text leads out of the cache.
    """
    named = parse_hub_id(origin)
    folder = snapshot_in(named.cache, named.revision) if named else None
    return folder if folder and has_weights(folder) else None


def pinned_id(origin: str) -> HubId | None:
    """The model and commit of a charter's origin; None if the model came from a folder."""
    named = parse_hub_id(origin)
    return named if named and is_commit(named.revision) else None


def snapshot_in(cache: Path, revision: str) -> Path | None:
    """The folder of a revision below a `models--owner--name` folder; None if it is not there."""
    try:
        commit = revision if is_commit(revision) else (cache / "refs" / revision).read_text().strip()
        folder = cache / "snapshots" / commit
        return folder if is_commit(commit) and folder.is_dir() else None
    except (OSError, UnicodeDecodeError):
        return None


def is_commit(revision: str) -> bool:
    return _COMMIT.fullmatch(revision) is not None


def has_weights(folder: Path) -> bool:
    """Whether a folder has a config and all files of its weights."""
    try:
        return all((folder / name).is_file() for name in (CONFIG_NAME, *weight_names(folder)))
    except (OSError, ModelError):
        return False


def weight_names(folder: Path) -> list[str]:
    """Names of the safetensors files that transformers would load from a folder, present or not.

    Raises:
        ModelError: the index is malformed.
        OSError: the index cannot be read.
    """
    index = folder / INDEX_NAME
    if (folder / WEIGHTS_NAME).is_file() or not index.is_file():
        return [WEIGHTS_NAME]
    try:
        names: list[str] = sorted(set(json.loads(index.read_bytes())["weight_map"].values()))
        if names and all(name.endswith(".safetensors") and "/" not in name for name in names):
            return names
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        pass
    raise ModelError(f"{index} is no list of safetensors files beside it: save the model again, or take another one")


def refuse_only_pickles(model: str, names: Iterable[str]) -> None:
    """Raises ModelError if the files of a model have its weights only as pickles."""
    names = sorted(names)
    pickled = [name for name in names if _PICKLED.fullmatch(name)]
    if pickled and not any(name.endswith(".safetensors") for name in names):
        raise ModelError(
            f"{model} has only pickled weights ({pickled[0]}), which can run code: if you trust them, load them with "
            "transformers, write safetensors with save_pretrained, and give that folder"
        )


def parse_hub_id(text: str) -> HubId | None:
    if url := _URL.fullmatch(text):
        text = f"{url['repo']}@{unquote(url['revision'] or MAIN)}"
    found = _ID.fullmatch(text)
    if found is None or ".." in text or "--" in found["repo"] or found["repo"].endswith(".git"):
        return None
    return HubId(found["repo"], found["revision"] or MAIN)
