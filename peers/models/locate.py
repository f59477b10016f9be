"""Finds the folder of a MODEL, which is a folder or a Hugging Face id, and names the model's origin."""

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
    """`owner/name@commit` for a model of the hub, else empty. Never a path, so it may be published."""


def resolve(model: str | Path, *, weights: bool = True) -> LocatedModel:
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
    elif named := parse_hub_id(text):
        from peers.models.hub_download import download

        folder = download(named, weights=weights)
        return LocatedModel(folder, f"{named.repo}@{folder.name}")
    else:
        raise UsageError(f"{text or repr(text)} does not exist: give a folder, or a Hugging Face id as owner/name")
    found = SNAPSHOT.fullmatch(folder.resolve().as_posix())
    return LocatedModel(folder, "{}/{}@{}".format(*found.groups()) if found else "")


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
