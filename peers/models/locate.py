"""Turns a MODEL argument, which is a folder or a Hugging Face id, into a local folder and the model's origin."""

import os
from dataclasses import dataclass
from pathlib import Path

from peers.models.hub import CONFIG_NAME, MAIN, SNAPSHOT, has_weights, parse_hub_id, refuse_only_pickles, snapshot_in
from swarm.errors import UsageError


@dataclass(frozen=True)
class LocatedModel:
    """A model on this machine."""

    folder: Path
    origin: str
    """`owner/name@commit` for a model from the hub, and otherwise empty. It is never a path, so it may be published."""


def resolve(model: str | Path, *, weights: bool = True) -> LocatedModel:
    """Find a model's folder, and download it if necessary. A folder takes precedence over an id of the same name.

    Args:
        model: A folder, `owner/name`, `owner/name@revision`, or the URL of a model's page.
        weights: False if the tokenizer and the settings are enough.

    Raises:
        UsageError: There is no such folder, id or revision.
        ModelError: The model is gated or has no safetensors, the hub is out of reach, or the download failed.
    """
    # Unlike the methods of `Path`, these two functions treat a name that is too long or forbidden as missing.
    if os.path.isdir(model):  # noqa: PTH112
        return _resolve_folder(Path(model), weights=weights)
    if os.path.exists(model):  # noqa: PTH110
        raise UsageError(f"{model} is a file: give the model's whole folder, or its Hugging Face id")

    text = str(model).strip()
    hub_id = parse_hub_id(text)
    if hub_id is None:
        raise UsageError(f"{text or repr(text)} does not exist: give a folder, or a Hugging Face id as owner/name")

    from peers.models.hub_download import download

    snapshot = download(hub_id, weights=weights)
    return LocatedModel(snapshot, f"{hub_id.repo}@{snapshot.name}")


def _resolve_folder(path: Path, *, weights: bool) -> LocatedModel:
    """Return the model in a local folder. It has an origin only if it is a snapshot in the hub's cache."""
    folder = _find_model_in(path, CONFIG_NAME if weights else "tokenizer.json")
    if weights:
        refuse_only_pickles(str(folder), (file.name for file in folder.glob("*")))

    match = SNAPSHOT.fullmatch(folder.resolve().as_posix())
    if match is None:
        return LocatedModel(folder, "")
    owner, name, commit = match.groups()
    return LocatedModel(folder, f"{owner}/{name}@{commit}")


def _find_model_in(folder: Path, needed_file: str) -> Path:
    """Return the folder itself, or else the cache snapshot or the newest `Trainer` checkpoint inside it."""
    if has_weights(folder):
        return folder

    if (folder / "snapshots").is_dir():
        snapshots = list((folder / "snapshots").iterdir())
        main_snapshot = snapshot_in(folder, MAIN)
        if main_snapshot is not None:
            return main_snapshot
        if len(snapshots) == 1:
            return snapshots[0]
        raise UsageError(f"{folder} has no snapshot of the branch {MAIN}: give a folder in {folder / 'snapshots'}")

    by_step: dict[int, Path] = {}
    for path in folder.glob(f"checkpoint-*/{needed_file}"):
        step = path.parent.name.removeprefix("checkpoint-")
        if step.isdecimal():
            by_step[int(step)] = path.parent
    return by_step[max(by_step)] if by_step else folder
