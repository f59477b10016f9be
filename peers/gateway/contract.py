"""Specifies the files through which a gateway and a job talk, and reads and writes them. A job's files are untrusted.

The *job* is a cluster's training job, and the *gateway* is the peer that represents it in a run. The gateway writes
*orders*, and the job answers them. This is version 1, which any framework can implement. JSON is written under another
name and then renamed, readers ignore unknown fields, and neither side reads the other's clock. The gateway removes the
folders of ended jobs. The table lists each file, its writer and its content:

    gateway.json        gateway  version, run, sequence_length, batch_size, recipe; `ended` once no job may start
    model/              gateway  config.json and the tokenizer, if the run has them
    position-RUN.json   gateway  the position of the last update in the run with that id
    jobs/NAME/          job      one for each start, with a new NAME
      status.json       job      a `Status`, rewritten four times a second with a higher `beat`, even during a step
      N.json            gateway  order number N, counted from 0: a `verb` and its fields
      N/*.safetensors   either   the order's tensors, in a folder that the gateway makes
      N.done.json       job      an `Answer`, once all ranks have finished, with the counts at the time of the order

A status names the `run` that the job found at its start, and the narrowest `precision` of its forward pass. Tokens are
the whole job's, each counted once. Before each step, the job obeys all waiting orders by their numbers. If it cannot,
it answers with an `error`, drops its learning rates and waits. The table lists each verb, its fields and its meaning:

    check    shapes, fixed, position  fail unless it has these tensors and trains, in float32, only those not `fixed`
    set      rows, files              load these rows
    add      rows, files              add these rows to its own
    give     rows                     save these rows; answer with `files` and, optionally, a `position`
    train    first_step, rates,       replace all rates: use `rates[steps - first_step]`, or wait if there is none;
             weight_decay_share,      multiply its own weight decay by the share;
             most_lag                 unless null, lower its momentum so that it lags by at most this many steps
    reset                             forget the optimizer's state
    stash, restore                    put a copy of its tensors aside; take it back
    score    tokens                   answer with `losses` in nats: of each token after the first, or, for null, of
                                      each piece of its held-out text
    stop     error                    answer and exit: with that message, or, for null, because its work is done

`rows` maps a tensor's name in the Hugging Face checkpoint to [start, stop] along its first dimension, and the files
hold just those rows under that name. A tied tensor has one name, and a scalar is one row. `files` maps file names to
sizes in bytes, which the reader waits for because a network file system may show them late. Each of a job's files may
hold one box of a tensor, with its `saved_offsets` within the rows in the metadata `DCP_SHARDING_INFO`, as written by
`torch.distributed.checkpoint`. Boxes must cover every element exactly once. `check` returns the last `position`, or an
empty list, and the job must skip all text before it.

Two fields are optional for a job, and spare its GPUs' time:

- If `add` has `in_background`, the job may make steps while it reads the files. Later orders wait for it.
- If the last `check` had `takes_last_steps`, a job that will make no more steps may set `leaving` in its status. It
  then obeys orders until `stop`, and the gateway has it `give` all its weights for the updates of the next job.

This module has its own safetensors code, because the library's writer needs all tensors in memory at once, and its
reader an open file for each rank.
"""

import errno
import math
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from io import BufferedReader
from pathlib import Path
from typing import Annotated, Literal, NamedTuple

import msgspec
import numpy as np
import torch

from peers.gateway.tensors import TensorRows
from peers.models.mapped import header_of
from swarm.platform.files import rename_path
from swarm.vector.grid import Vector, is_encodable

VERSION = 1
MAX_JSON_BYTES = 2**24
MAX_FILES = 2**16
TENSORS_NAME = "model.safetensors"
_HEADER_SIZE_BYTES = 8
_FLOAT_BYTES = 4

Count = Annotated[int, msgspec.Meta(ge=0, lt=2**53)]
FileName = Annotated[str, msgspec.Meta(pattern=r"\A[\w.-]{1,200}\.safetensors\Z")]
Position = Annotated[tuple[Count, ...], msgspec.Meta(max_length=MAX_FILES)]
"""A position in a job's text. Only jobs know what its numbers mean."""


class HandOverError(Exception):
    """An exchange with the job failed, so its weights are no longer known. It may resume from the Shared Base."""


class DivergedError(HandOverError):
    """The job's weights have diverged, so its optimizer's state is spoilt as well."""


class RefusedError(Exception):
    """The job cannot take part as it is. The message says why, and calls the job "it"."""


class Counts(msgspec.Struct, frozen=True, kw_only=True):
    """A job's work since its start."""

    steps: Count = 0
    tokens: Count = 0
    loss: float | None = None


class Status(Counts, frozen=True, kw_only=True):
    """The content of a job's status.json, which is its heartbeat."""

    version: int
    beat: int
    run: str = ""
    precision: Literal["float32", "bfloat16"] = "bfloat16"
    has_held_out: bool = False
    uses_only_adam: bool = False
    """Whether all its optimizers are variants of Adam. The gateway then warns of a rate that suits only Muon."""
    leaving: bool = False
    ended: bool = False


class Answer(Counts, frozen=True, kw_only=True):
    """The content of N.done.json, which is a job's answer to an order."""

    files: Annotated[dict[FileName, Count], msgspec.Meta(max_length=MAX_FILES)] = {}
    losses: list[float | None] = []
    position: Position = ()
    error: str | None = None


class _Entry(msgspec.Struct):
    """A tensor's entry in a safetensors header."""

    dtype: str
    shape: tuple[Count, ...]
    data_offsets: tuple[Count, Count]


class _Sharding(msgspec.Struct):
    """A tensor's entry in the metadata `DCP_SHARDING_INFO`."""

    saved_offsets: tuple[Count, ...]


class _Box(NamedTuple):
    """A rectangular part of a tensor that one rank has saved: where it is in a file, and where in the ordered rows."""

    path: Path
    first_byte: int
    offsets: tuple[int, ...]
    shape: tuple[int, ...]


def read_json[T](path: Path, kind: type[T]) -> T | None:
    """Read a JSON file as `kind`, or return None while it is missing or incomplete. Raises RefusedError."""
    try:
        with _open_regular(path) as file:
            size_bytes = os.fstat(file.fileno()).st_size
            if size_bytes > MAX_JSON_BYTES:
                raise RefusedError(f"its {path.name} has more than {MAX_JSON_BYTES:,} bytes")
            return msgspec.json.decode(file.read(size_bytes), type=kind)
    except msgspec.ValidationError as error:
        raise RefusedError(f"its {path.name} breaks version {VERSION} of the folder's contract: {error}") from None
    except OSError, msgspec.DecodeError, UnicodeError, RecursionError:
        return None


def write_json(path: Path, fields: Mapping[str, object]) -> None:
    """Write a JSON file under another name, and then rename it. Raises OSError."""
    temporary = path.with_suffix(".new")
    temporary.write_bytes(msgspec.json.encode(fields))
    rename_path(temporary, path)


def write_rows(
    folder: Path,
    rows: Sequence[TensorRows],
    values: Callable[[TensorRows], torch.Tensor],
    dtypes: Mapping[str, torch.dtype],
) -> dict[str, int]:
    """Write an order's tensors one at a time, and return the order's `files`. Raises OSError.

    Args:
        values: Returns the values of some rows.
        dtypes: The types of those tensors that are not float32.
    """
    by_name = {part.name: part for part in rows}
    meta = {name: torch.empty(part.shape, dtype=dtypes.get(name), device="meta") for name, part in by_name.items()}
    header, offsets = header_of(meta, {"format": "pt"})
    with (folder / TENSORS_NAME).open("wb") as file:
        file.write(header)
        for name in offsets:
            file.write(values(by_name[name]).reshape(-1).view(torch.uint8).numpy().data)
        return {TENSORS_NAME: file.tell()}


def read_rows(paths: Iterable[Path], rows: Sequence[TensorRows]) -> Iterator[tuple[TensorRows, Vector]]:
    """Yield the ordered rows with their flat values, assembled from the ranks' boxes one tensor at a time.

    Raises:
        HandOverError: A file is damaged, or its values have diverged.
        RefusedError: The boxes are not exactly what was ordered.
        OSError: A file cannot be read.
    """
    boxes: dict[str, list[_Box]] = {part.name: [] for part in rows}
    for path in paths:
        for name, box in _boxes_in(path):
            if name not in boxes:
                raise RefusedError(f"it has saved {name}, which was not ordered")
            boxes[name].append(box)

    for part in rows:
        yield part, _assemble(part, boxes[part.name])


def _assemble(rows: TensorRows, boxes: Sequence[_Box]) -> Vector:
    """Return the flat values of some rows, after checking that the boxes cover each element exactly once."""
    values = np.empty(rows.shape, np.float32)
    is_covered = np.zeros(rows.shape, np.bool_)
    for box in boxes:
        region = tuple(slice(start, start + length) for start, length in zip(box.offsets, box.shape, strict=False))
        is_inside = len(box.offsets) == values.ndim and values[region].shape == box.shape
        if not is_inside or is_covered[region].any():
            raise RefusedError(f"its box of {rows.name} in {box.path.name} overlaps another, or lies outside the rows")
        values[region] = _read_box(rows.name, box)
        is_covered[region] = True

    if not is_covered.all():
        raise RefusedError(f"its ranks have not saved all of {rows.name}")
    return values.reshape(-1)


def _read_box(name: str, box: _Box) -> Vector:
    values = np.empty(box.shape, np.float32)
    with _open_regular(box.path) as file:
        file.seek(box.first_byte)
        if file.readinto(values.data) != values.nbytes:
            raise HandOverError(f"its file {box.path.name} is cut short")
    if not is_encodable(values):
        raise DivergedError(f"its {name} has a NaN, an infinity or a huge value in {box.path.name}")
    return values


def _boxes_in(path: Path) -> Iterator[tuple[str, _Box]]:
    """Yield the non-empty boxes that a file's header lists, each with its tensor's name."""
    with _open_regular(path) as file:
        header_bytes = int.from_bytes(file.read(_HEADER_SIZE_BYTES), "little")
        header = file.read(min(header_bytes, MAX_JSON_BYTES))
    try:
        fields = msgspec.json.decode(header, type=dict[str, object])
        metadata = msgspec.convert(fields.pop("__metadata__", {}), dict[str, str])
        sharding = msgspec.json.decode(metadata.get("DCP_SHARDING_INFO", "{}"), type=dict[str, _Sharding])
        entries = msgspec.convert(fields, dict[str, _Entry])
    except msgspec.DecodeError, UnicodeError, RecursionError:
        raise HandOverError(f"its file {path.name} is damaged") from None

    for name, entry in entries.items():
        if entry.dtype != "F32":
            raise RefusedError(f"it holds {name} in {entry.dtype}, which loses small steps: keep weights in float32")
        start, stop = entry.data_offsets
        shape = entry.shape or (1,)  # a scalar is one row
        if stop - start != _FLOAT_BYTES * math.prod(shape):
            raise HandOverError(f"its file {path.name} is damaged")
        if stop > start:
            offsets = sharding[name].saved_offsets if name in sharding and entry.shape else (0,) * len(shape)
            yield name, _Box(path, _HEADER_SIZE_BYTES + len(header) + start, offsets, shape)


def _open_regular(path: Path) -> BufferedReader:
    """Open a regular file. A job's link is not followed, and its named pipe does not make the gateway wait."""
    if path.is_symlink() or not path.is_file():
        raise FileNotFoundError(errno.ENOENT, f"{path.name} is no regular file")
    return path.open("rb")
