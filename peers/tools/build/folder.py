"""Keeps a build's folder: makes it in a safe place, lets one command at a time work in it, and places accepted stages.

BUILD/model is exchanged by renaming. The old model is removed only after the new record is on disk, which is written
last. After a crash or a power cut `recover_manifest` keeps the model that the record names.
"""

import fcntl
import os
import shutil
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from peers.data.digests import matches_digest, weights_digest
from peers.provenance.mark import MODEL_FOLDER
from peers.tools.build.card import model_card
from peers.tools.build.jobs import ADAPTER_FOLDER, WEIGHTS_FOLDER
from peers.tools.build.manifest import BuildManifest, Method, Result, Stage, read_manifest, write_manifest
from swarm.errors import StateError, TapestryError, UsageError
from swarm.sandbox.start import Scratch
from swarm.sovereignty.ledger import LEDGER_NAME
from swarm.storage.disk import disk_errors, replace_file

_OWNER_ONLY = 0o700
_NEW, _BEFORE = "model.new", "model.before"
CARD = "README.md"


@contextmanager
def new_folder(build: Path, data: Path) -> Generator[None]:
    """Makes an empty build folder, for its owner only. An error in the block removes it: half a build is useless.

    Args:
        data: the folder that the build trains on.

    Raises:
        UsageError: `build` already exists, or its parent folder does not.
        StateError: `build` would lie among the data, or in a peer's state folder, which the process with the network
            can open; or the disk refuses.
    """
    place = build.absolute()
    if not place.parent.is_dir():
        raise UsageError(f"folder {place.parent} does not exist")
    if build.exists():
        raise UsageError(f"{build} exists already and is not overwritten")
    for folder in place.resolve().parents:
        if (folder / LEDGER_NAME).is_file():
            raise StateError(f"{folder} is a peer's state folder, which its network process can open: build elsewhere")
        if folder == data.resolve():
            raise StateError(f"{folder} is the data folder, of which every file needs a label: build elsewhere")
    with disk_errors(build):
        build.mkdir(mode=_OWNER_ONLY)
    try:
        yield
    except BaseException:
        shutil.rmtree(build)
        raise


@contextmanager
def lock_build(build: Path) -> Generator[None]:
    """Locks the build, so that no other command changes it. Raises UsageError or StateError."""
    if not build.is_dir():
        raise UsageError(f"build folder {build} does not exist")
    with disk_errors(build):
        descriptor = os.open(build, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    except BlockingIOError:
        raise StateError(f"another command is at work on {build}") from None
    finally:
        os.close(descriptor)


class BuildError(TapestryError):
    """A stage failed, or its gate refused it."""


def work_folder(folder: Path) -> Path:
    """The scratch folder below `folder`, where a worker may write; made if absent. Raises StateError."""
    with disk_errors(folder):
        return Scratch(folder).path


def remove_folder(folder: Path) -> None:
    """Removes a folder with its content, if it exists. Raises StateError."""
    with disk_errors(folder, "remove"):
        if folder.exists():
            shutil.rmtree(folder)


def place_stage(made: Path, method: Method, folder: Path) -> str:
    """Makes the stage's own folder from its worker's output, with hard links. Returns its `weights_digest`."""
    source = made / (ADAPTER_FOLDER if method == "lora" else WEIGHTS_FOLDER)
    remove_folder(folder)
    _link(source, folder)
    return weights_digest(folder)


def place_model(build: Path, weights: Path, record: BuildManifest) -> BuildManifest:
    """Makes `weights` the build's model, with its card, and writes the record with it as the result.

    Raises:
        StateError: the disk refuses; the old model and record stay.
    """
    new, before, model = build / _NEW, build / _BEFORE, build / MODEL_FOLDER
    remove_folder(new)
    _link(weights, new)
    result = Result(folder=MODEL_FOLDER, digest=weights_digest(new), stage=record.accepted[-1].n)
    record = msgspec.structs.replace(record, result=result)
    replace_file(new / CARD, [model_card(record, build.resolve().name).encode()])
    with disk_errors(model):
        if model.exists():
            model.rename(before)
        new.rename(model)
    write_manifest(build, record)
    remove_folder(before)
    return record


def recover_manifest(build: Path) -> BuildManifest:
    """The build's record, after repairing what a crash in `place_model` left.

    Raises:
        UsageError: the folder does not exist.
        StateError: the folder is no build, its record cannot be used, or the disk refuses.
    """
    record = read_manifest(build)
    before, model = build / _BEFORE, build / MODEL_FOLDER
    named = "" if record.result is None else record.result.digest
    remove_folder(build / _NEW)
    if matches_digest(before, named) and not matches_digest(model, named):
        remove_folder(model)
        with disk_errors(model):
            before.rename(model)
    remove_folder(before)
    if not named:
        remove_folder(model)
    return record


def with_stage(record: BuildManifest, stage: Stage) -> BuildManifest:
    """The record with a stage at its end. A refused stage there is replaced."""
    return msgspec.structs.replace(record, stages=(*record.accepted, stage))


def _link(source: Path, target: Path) -> None:
    with disk_errors(target):
        shutil.copytree(source, target, copy_function=os.link)
