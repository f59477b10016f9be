"""Parses Hugging Face ids, and finds their models in this machine's cache. Only `hub_download.py` talks to the hub."""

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

_NAME = r"\w(?:[\w.-]{0,94}\w)?"
_REPO = rf"(?P<repo>{_NAME}/{_NAME})"
_COMMIT = re.compile(r"[0-9a-f]{40}")
_ID = re.compile(rf"{_REPO}(?:@(?P<revision>\w[\w./+-]{{0,199}}))?", re.ASCII)
# One slash after the scheme will do: a URL that went through `Path` has lost the other.
_URL = re.compile(
    rf"(?:https?://?)?(?:www\.)?(?:huggingface|hf)\.co/{_REPO}"
    r"(?:/(?:tree|blob|resolve|commit)/(?P<revision>refs/pr/\d+|[^/?#]+))?(?:[/?#].*)?",
    re.ASCII,
)
SNAPSHOT = re.compile(rf".*/models--({_NAME})--({_NAME})/snapshots/({_COMMIT.pattern})", re.ASCII)
"""Matches the path of a snapshot in the cache. Its groups are the owner, the name and the commit."""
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
    """Return the snapshot of `owner/name@commit` if this machine has it with all weights. The network is never used.

    The origin may be untrusted text, since no id that parses leads out of the cache.
    """
    hub_id = parse_hub_id(origin)
    if hub_id is None:
        return None
    folder = snapshot_in(hub_id.cache, hub_id.revision)
    return folder if folder and has_weights(folder) else None


def pinned_id(origin: str) -> HubId | None:
    """Return the model and commit of a charter's origin, or None if the model came from a folder."""
    hub_id = parse_hub_id(origin)
    return hub_id if hub_id and is_commit(hub_id.revision) else None


def snapshot_in(cache: Path, revision: str) -> Path | None:
    """Return the folder of a revision inside a `models--owner--name` folder, or None if it is not there."""
    try:
        commit = revision if is_commit(revision) else (cache / "refs" / revision).read_text(encoding="utf-8").strip()
        folder = cache / "snapshots" / commit
        return folder if is_commit(commit) and folder.is_dir() else None
    except OSError, UnicodeDecodeError:
        return None


def is_commit(revision: str) -> bool:
    """Return whether a revision is a full commit hash, and not a branch or a tag."""
    return _COMMIT.fullmatch(revision) is not None


def has_weights(folder: Path) -> bool:
    """Return whether a folder has a config and all files of its weights."""
    try:
        return all((folder / name).is_file() for name in (CONFIG_NAME, *weight_names(folder)))
    except OSError, ModelError:
        return False


def weight_names(folder: Path) -> list[str]:
    """Return the names of the safetensors files that transformers would load from a folder, present or not.

    Raises:
        ModelError: The index is malformed.
        OSError: The index cannot be read.
    """
    index = folder / INDEX_NAME
    if (folder / WEIGHTS_NAME).is_file() or not index.is_file():
        return [WEIGHTS_NAME]
    try:
        names: list[str] = sorted(set(json.loads(index.read_bytes())["weight_map"].values()))
        if names and all(name.endswith(".safetensors") and "/" not in name for name in names):
            return names
    except ValueError, KeyError, TypeError, AttributeError, RecursionError:
        pass
    raise ModelError(f"{index} is no list of safetensors files beside it: save the model again, or take another one")


def refuse_only_pickles(model: str, names: Iterable[str]) -> None:
    """Refuse, with a ModelError, a model whose files of these names hold its weights only as pickles."""
    names = sorted(names)
    pickled = [name for name in names if _PICKLED.fullmatch(name)]
    if pickled and not any(name.endswith(".safetensors") for name in names):
        raise ModelError(
            f"{model} has only pickled weights ({pickled[0]}), which can run code: if you trust them, load them with "
            "transformers, write safetensors with save_pretrained, and give that folder"
        )


def parse_hub_id(text: str) -> HubId | None:
    """Parse `owner/name`, `owner/name@revision` or the URL of a model's page. Return None for any other text."""
    url = _URL.fullmatch(text)
    if url:
        text = f"{url['repo']}@{unquote(url['revision'] or MAIN)}"

    match = _ID.fullmatch(text)
    if match is None:
        return None
    repo = match["repo"]
    # ".." could lead out of the cache, and "--" separates owner and name in the cache's folder names.
    if ".." in text or "--" in repo or repo.endswith(".git"):
        return None
    return HubId(repo, match["revision"] or MAIN)
