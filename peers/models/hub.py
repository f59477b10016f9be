"""Finds the folder of a MODEL, which is a folder or a Hugging Face id, and names the model's origin.

Only reads this machine. `hub_download.py` talks to the hub, and is imported when an id needs it.
"""

import json
import os
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote

from swarm.errors import ModelError, UsageError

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
_SNAPSHOT = re.compile(rf".*/models--({_WORD})--({_WORD})/snapshots/({_COMMIT.pattern})", re.ASCII)
_PICKLED = re.compile(r"(pytorch_model|model|consolidated).*\.(bin|pt|pth|ckpt)")


@dataclass(frozen=True)
class Located:
    """A model on this machine."""

    folder: Path
    origin: str
    """`owner/name@commit` for a model of the hub, else empty. Never a path, so it may be published."""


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


def resolve(model: str | Path, *, weights: bool = True) -> Located:
    """The model's folder, downloaded if need be. A folder goes before an id of the same name.

    Args:
        model: a folder, `owner/name`, `owner/name@revision`, or the URL of a model's page.
        weights: False if tokenizer and settings are enough.

    Raises:
        UsageError: there is no such folder, id or revision.
        ModelError: the model is gated or has no safetensors, the hub is out of reach, or the download failed.
    """
    text = str(model).strip()
    # Unlike the methods of `Path`, these two take a name that is too long or forbidden as missing.
    if os.path.isdir(model):  # noqa: PTH112
        folder = _model_in(Path(model), CONFIG_NAME if weights else "tokenizer.json")
        if weights:
            refuse_only_pickles(str(folder), (path.name for path in folder.glob("*")))
    elif os.path.exists(model):  # noqa: PTH110
        raise UsageError(f"{model} is a file: give the model's whole folder, or its Hugging Face id")
    elif named := _parse(text):
        from peers.models.hub_download import download

        folder = download(named, weights=weights)
        return Located(folder, f"{named.repo}@{folder.name}")
    else:
        raise UsageError(f"{text or repr(text)} does not exist: give a folder, or a Hugging Face id as owner/name")
    found = _SNAPSHOT.fullmatch(folder.resolve().as_posix())
    return Located(folder, "{}/{}@{}".format(*found.groups()) if found else "")


def cached(origin: str) -> Path | None:
    """The snapshot of `owner/name@commit`, if this machine has it with all weights. Never uses the network.

    The origin may be a stranger's text: no text leads out of the cache.
    """
    named = _parse(origin)
    folder = snapshot_in(named.cache, named.revision) if named else None
    return folder if folder and has_weights(folder) else None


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


def _parse(text: str) -> HubId | None:
    if url := _URL.fullmatch(text):
        text = f"{url['repo']}@{unquote(url['revision'] or MAIN)}"
    found = _ID.fullmatch(text)
    if found is None or ".." in text or "--" in found["repo"] or found["repo"].endswith(".git"):
        return None
    return HubId(found["repo"], found["revision"] or MAIN)


def _model_in(folder: Path, needed: str) -> Path:
    """The folder itself, or else the snapshot or the newest `Trainer` checkpoint in it."""
    if has_weights(folder):
        return folder
    if (folder / "snapshots").is_dir():
        snapshots = list((folder / "snapshots").iterdir())
        found = snapshot_in(folder, MAIN) or (snapshots[0] if len(snapshots) == 1 else None)
        if found is None:
            raise UsageError(f"{folder} has no snapshot of the branch {MAIN}: give a folder in {folder / 'snapshots'}")
        return found
    by_step = {
        int(step): path.parent
        for path in folder.glob(f"checkpoint-*/{needed}")
        if (step := path.parent.name.removeprefix("checkpoint-")).isdecimal()
    }
    return by_step[max(by_step)] if by_step else folder
