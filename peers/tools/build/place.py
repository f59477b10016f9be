"""Puts an accepted stage in its place: the stage's folder, BUILD/model, and then the record that names them.

BUILD/model is exchanged by renaming. The old model is removed only after the new record is on disk, which is written
last. After a crash or a power cut `mended_record` keeps the model that the record names.
"""

import os
import shutil
from pathlib import Path

import msgspec

from peers.data.digests import is_whole, weights_digest
from peers.provenance.mark import MODEL_FOLDER
from peers.tools.build.card import model_card
from peers.tools.build.jobs import ADAPTER_FOLDER, WEIGHTS_FOLDER
from peers.tools.build.record import BuildRecord, Method, Result, Stage, read_record, write_record
from peers.tools.build.sandboxed import remove
from swarm.storage.disk import disk_errors, replace_file

_NEW, _BEFORE = "model.new", "model.before"
CARD = "README.md"


def place_stage(made: Path, method: Method, folder: Path) -> str:
    """Makes the stage's own folder from its worker's output, with hard links. Returns its `weights_digest`."""
    source = made / (ADAPTER_FOLDER if method == "lora" else WEIGHTS_FOLDER)
    remove(folder)
    _link(source, folder)
    return weights_digest(folder)


def place_model(build: Path, weights: Path, record: BuildRecord) -> BuildRecord:
    """Makes `weights` the build's model, with its card, and writes the record with it as the result.

    Raises:
        StateError: the disk refuses; the old model and record stay.
    """
    new, before, model = build / _NEW, build / _BEFORE, build / MODEL_FOLDER
    remove(new)
    _link(weights, new)
    last = record.accepted[-1]
    record = msgspec.structs.replace(
        record, result=Result(folder=MODEL_FOLDER, digest=weights_digest(new), stage=last.n)
    )
    replace_file(new / CARD, [model_card(record, build.resolve().name).encode()])
    with disk_errors(model):
        if model.exists():
            model.rename(before)
        new.rename(model)
    write_record(build, record)
    remove(before)
    return record


def mended_record(build: Path) -> BuildRecord:
    """The build's record, after repairing what a crash in `place_model` left.

    Raises:
        UsageError: the folder does not exist.
        StateError: the folder is no build, its record cannot be used, or the disk refuses.
    """
    record = read_record(build)
    before, model = build / _BEFORE, build / MODEL_FOLDER
    named = "" if record.result is None else record.result.digest
    remove(build / _NEW)
    if is_whole(before, named) and not is_whole(model, named):
        remove(model)
        with disk_errors(model):
            before.rename(model)
    remove(before)
    if not named:
        remove(model)
    return record


def with_stage(record: BuildRecord, stage: Stage) -> BuildRecord:
    """The record with a stage at its end. A refused stage there is replaced."""
    return msgspec.structs.replace(record, stages=(*record.accepted, stage))


def _link(source: Path, target: Path) -> None:
    with disk_errors(target):
        shutil.copytree(source, target, copy_function=os.link)
