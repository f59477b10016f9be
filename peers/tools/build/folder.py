"""Manages a build's folder: creates it in a safe location, locks it, and installs the results of accepted stages.

BUILD/model is replaced by renaming folders. The new manifest is written last, and the old model is removed only after
that. So after a crash or a power cut, `recover_manifest` can always keep the model that the manifest names.
"""

import os
import shutil
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec

from peers.data.digests import matches_digest, weights_digest
from peers.provenance.mark import MODEL_FOLDER
from peers.tools.build.card import model_card
from peers.tools.build.jobs import ADAPTER_FOLDER, WEIGHTS_FOLDER
from peers.tools.build.manifest import BuildManifest, Result, Stage, read_manifest, write_manifest
from peers.tools.build.settings import Method
from peers.tools.build.withdrawals import with_current_withdrawals
from swarm.errors import StateError, TapestryError, UsageError
from swarm.platform.files import remove_tree, rename_path
from swarm.platform.locks import lock_folder
from swarm.sandbox.start import Scratch
from swarm.sovereignty.ledger import LEDGER_NAME
from swarm.storage.disk import disk_errors, replace_file

_OWNER_ONLY = 0o700
_NEW_MODEL_FOLDER = "model.new"
_OLD_MODEL_FOLDER = "model.before"
CARD = "README.md"


class BuildError(TapestryError):
    """A stage failed, or the quality check refused it."""


@contextmanager
def new_folder(build: Path, data: Path) -> Generator[None]:
    """Create an empty build folder that only its owner can open, and remove it again if the block fails.

    Args:
        data: the folder that the build trains on.

    Raises:
        UsageError: `build` already exists, or its parent folder does not.
        StateError: `build` would be inside the data folder, or inside a peer's state folder, which the process with
            the network can open; or the disk refuses.
    """
    path = build.absolute()
    if not path.parent.is_dir():
        raise UsageError(f"folder {path.parent} does not exist")
    if build.exists():
        raise UsageError(f"{build} exists already and is not overwritten")
    for folder in path.resolve().parents:
        if (folder / LEDGER_NAME).is_file():
            raise StateError(f"{folder} is a peer's state folder, which its network process can open: build elsewhere")
        if folder == data.resolve():
            raise StateError(f"{folder} is the data folder, of which every file needs a label: build elsewhere")

    with disk_errors(build):
        build.mkdir(mode=_OWNER_ONLY)
    try:
        yield
    except BaseException:
        remove_tree(build)
        raise


@contextmanager
def lock_build(build: Path) -> Generator[None]:
    """Lock the build, so that no other command changes it. Raises UsageError or StateError."""
    if not build.is_dir():
        raise UsageError(f"build folder {build} does not exist")
    with ExitStack() as stack:
        with disk_errors(build):
            try:
                stack.enter_context(lock_folder(build))
            except BlockingIOError:
                raise StateError(f"another command is at work on {build}") from None
        yield


def work_folder(folder: Path) -> Path:
    """Return the scratch folder below `folder` in which a worker may write, creating it first. Raises StateError."""
    with disk_errors(folder):
        return Scratch(folder).path


def remove_folder(folder: Path) -> None:
    """Remove a folder with its content, if it exists. Raises StateError."""
    with disk_errors(folder, "remove"):
        if folder.exists():
            remove_tree(folder)


def place_stage(worker_output: Path, method: Method, folder: Path) -> str:
    """Fill a stage's folder with hard links to its worker's output, and return the folder's `weights_digest`."""
    source = worker_output / (ADAPTER_FOLDER if method == "lora" else WEIGHTS_FOLDER)
    remove_folder(folder)
    _link_tree(source, folder)
    return weights_digest(folder)


def place_model(build: Path, weights: Path, manifest: BuildManifest) -> BuildManifest:
    """Install `weights` with a card as the build's model, and write and return a manifest that names it as the result.

    Raises:
        StateError: the disk refuses; the old model and manifest stay.
    """
    model = build / MODEL_FOLDER
    new_model = build / _NEW_MODEL_FOLDER
    old_model = build / _OLD_MODEL_FOLDER

    remove_folder(new_model)
    _link_tree(weights, new_model)
    result = Result(folder=MODEL_FOLDER, digest=weights_digest(new_model), stage=manifest.accepted_stages[-1].number)
    manifest = with_current_withdrawals(msgspec.structs.replace(manifest, result=result))
    replace_file(new_model / CARD, [model_card(manifest, build.resolve().name).encode()])

    with disk_errors(model):
        if model.exists():
            rename_path(model, old_model)
        rename_path(new_model, model)
    write_manifest(build, manifest)
    remove_folder(old_model)
    return manifest


def recover_manifest(build: Path) -> BuildManifest:
    """Return the build's manifest, after repairing whatever a crash in `place_model` left behind.

    Raises:
        UsageError: the folder does not exist.
        StateError: the folder is no build, its manifest cannot be used, or the disk refuses.
    """
    manifest = read_manifest(build)
    model = build / MODEL_FOLDER
    old_model = build / _OLD_MODEL_FOLDER
    expected_digest = "" if manifest.result is None else manifest.result.digest

    remove_folder(build / _NEW_MODEL_FOLDER)
    if matches_digest(old_model, expected_digest) and not matches_digest(model, expected_digest):
        # The crash came before the new manifest was written, so the old model still counts.
        remove_folder(model)
        with disk_errors(model):
            rename_path(old_model, model)
    remove_folder(old_model)
    if not expected_digest:
        remove_folder(model)
    return manifest


def with_stage(manifest: BuildManifest, stage: Stage) -> BuildManifest:
    """Return the manifest with `stage` appended, in place of a refused last stage if there is one."""
    return msgspec.structs.replace(manifest, stages=(*manifest.accepted_stages, stage))


def _link_tree(source: Path, target: Path) -> None:
    with disk_errors(target):
        shutil.copytree(source, target, copy_function=os.link)
