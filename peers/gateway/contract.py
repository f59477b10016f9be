"""Reads and writes the files of the folder's contract. A job's files are checked like a stranger's.

This is version 1, which any framework can implement. JSON is written under another name and then renamed, readers
ignore unknown fields, and neither side reads the other's clock. The gateway removes the folders of ended jobs.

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
it answers with an `error`, drops its rates and waits.

    check    shapes, fixed, position  fail unless it has these tensors and trains, in float32, only those not `fixed`
    set      rows, files              load these rows
    add      rows, files              add these rows to its own
    give     rows                     save these rows; answer with `files` and, optionally, a `position`
    train    first_step, rates,       replace all rates: use `rates[steps - first_step]`, or wait if there is none;
             weight_decay_share,      multiply its own weight decay by the share;
             most_lag                 unless null, lower its momentum so that it lags by at most so many steps
    reset                             forget the optimizer's state
    stash, restore                    put a copy of its tensors aside; take it back
    score    tokens                   answer with `losses` in nats: of each token after the first, or, for null, of
                                      each piece of its held-out text
    stop     error                    answer and exit: with that message, or, for null, because the run is over

`rows` maps a tensor's name in the Hugging Face checkpoint to [start, stop] along its first dimension, and the files
hold just those rows under that name. A tied tensor has one name, and a scalar is one row. `files` maps file names to
sizes in bytes, which the reader waits for because a network file system may show them late. Each of a job's files may
hold one box of a tensor, with its `saved_offsets` within the rows in the metadata `DCP_SHARDING_INFO`, as written by
`torch.distributed.checkpoint`. Boxes must cover every element exactly once. `check` returns the last `position`, or an
empty list, and the job must skip all text before it.

safetensors' own writer needs all tensors in memory at once, and its reader an open file for each rank.
"""

import errno
import math
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from io import BufferedReader
from pathlib import Path
from typing import Annotated, Literal, NamedTuple, TypeVar

import msgspec
import numpy as np
import torch

from peers.gateway.tensors import Rows
from peers.models.mapped import header_of
from swarm.vector.grid import Vector, is_encodable

VERSION = 1
MAX_JSON_BYTES = 2**24
MAX_FILES = 2**16
TENSORS_NAME = "model.safetensors"
_SIZE_BYTES = 8

Count = Annotated[int, msgspec.Meta(ge=0, lt=2**53)]
FileName = Annotated[str, msgspec.Meta(pattern=r"\A[\w.-]{1,200}\.safetensors\Z")]
Position = Annotated[tuple[Count, ...], msgspec.Meta(max_length=MAX_FILES)]
"""A place in a job's text. Only jobs know what its numbers mean."""
T = TypeVar("T")


class HandOverError(Exception):
    """The job's weights are no longer known. It may go on from the Shared Base."""


class DivergedError(HandOverError):
    """Its optimizer's state is spoilt as well."""


class RefusedError(Exception):
    """The job cannot take part as it is."""


class Counts(msgspec.Struct, frozen=True, kw_only=True):
    """A job's work since its start."""

    steps: Count = 0
    tokens: Count = 0
    loss: float | None = None


class Status(Counts, frozen=True, kw_only=True):
    version: int
    beat: int
    run: str = ""
    precision: Literal["float32", "bfloat16"] = "bfloat16"
    has_held_out: bool = False
    ended: bool = False


class Answer(Counts, frozen=True, kw_only=True):
    files: Annotated[dict[FileName, Count], msgspec.Meta(max_length=MAX_FILES)] = {}
    losses: list[float | None] = []
    position: Position = ()
    error: str | None = None


class _Entry(msgspec.Struct):
    dtype: str
    shape: tuple[Count, ...]
    data_offsets: tuple[Count, Count]


class _Sharding(msgspec.Struct):
    saved_offsets: tuple[Count, ...]


class _Box(NamedTuple):
    path: Path
    first_byte: int
    offsets: tuple[int, ...]
    shape: tuple[int, ...]


def read_json(path: Path, kind: type[T]) -> T | None:
    """None while the file is missing or incomplete. Raises RefusedError."""
    try:
        with _opened(path) as file:
            if (size_bytes := os.fstat(file.fileno()).st_size) > MAX_JSON_BYTES:
                raise RefusedError(f"its {path.name} has more than {MAX_JSON_BYTES:,} bytes")
            return msgspec.json.decode(file.read(size_bytes), type=kind)
    except msgspec.ValidationError as error:
        raise RefusedError(f"its {path.name} breaks version {VERSION} of the folder's contract: {error}") from None
    except (OSError, msgspec.DecodeError, UnicodeError, RecursionError):
        return None


def write_json(path: Path, fields: Mapping[str, object]) -> None:
    """Raises OSError."""
    (new := path.with_suffix(".new")).write_bytes(msgspec.json.encode(fields))
    new.replace(path)


def write_rows(
    folder: Path, rows: Sequence[Rows], values: Callable[[Rows], torch.Tensor], dtypes: Mapping[str, torch.dtype]
) -> dict[str, int]:
    """Writes one tensor at a time, in float32 unless `dtypes` names it. Returns an order's `files`. Raises OSError."""
    named = {each.name: each for each in rows}
    hollow = {name: torch.empty(each.shape, dtype=dtypes.get(name), device="meta") for name, each in named.items()}
    header, starts = header_of(hollow, {"format": "pt"})
    with (folder / TENSORS_NAME).open("wb") as file:
        file.write(header)
        for name in starts:
            file.write(values(named[name]).reshape(-1).view(torch.uint8).numpy().data)
        return {TENSORS_NAME: file.tell()}


def read_rows(paths: Iterable[Path], rows: Sequence[Rows]) -> Iterator[tuple[Rows, Vector]]:
    """Puts the ranks' boxes together, one tensor at a time. Raises HandOverError, RefusedError or OSError."""
    boxes = {each.name: list[_Box]() for each in rows}
    for path in paths:
        for name, box in _boxes_in(path):
            if name not in boxes:
                raise RefusedError(f"it has saved {name}, which was not ordered")
            boxes[name].append(box)
    for each in rows:
        values, is_covered = np.empty(each.shape, np.float32), np.zeros(each.shape, np.bool_)
        for path, first_byte, offsets, shape in boxes[each.name]:
            where = tuple(slice(start, start + length) for start, length in zip(offsets, shape, strict=False))
            if len(offsets) != values.ndim or values[where].shape != shape or is_covered[where].any():
                raise RefusedError(f"its box of {each.name} in {path.name} overlaps another, or lies outside the rows")
            part = np.empty(shape, np.float32)
            with _opened(path) as file:
                file.seek(first_byte)
                if file.readinto(part.data) != part.nbytes:
                    raise HandOverError(f"its file {path.name} is cut short")
            if not is_encodable(part):
                raise DivergedError(f"its {each.name} has a NaN, an infinity or a huge value in {path.name}")
            values[where], is_covered[where] = part, True
        if not is_covered.all():
            raise RefusedError(f"its ranks have not saved all of {each.name}")
        yield each, values.reshape(-1)


def _boxes_in(path: Path) -> Iterator[tuple[str, _Box]]:
    with _opened(path) as file:
        header = file.read(min(int.from_bytes(file.read(_SIZE_BYTES), "little"), MAX_JSON_BYTES))
    try:
        fields = msgspec.json.decode(header, type=dict[str, object])
        metadata = msgspec.convert(fields.pop("__metadata__", {}), dict[str, str])
        sharding = msgspec.json.decode(metadata.get("DCP_SHARDING_INFO", "{}"), type=dict[str, _Sharding])
        entries = msgspec.convert(fields, dict[str, _Entry])
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        raise HandOverError(f"its file {path.name} is damaged") from None
    for name, entry in entries.items():
        if entry.dtype != "F32":
            raise RefusedError(f"it holds {name} in {entry.dtype}, which loses small steps: keep weights in float32")
        (start, stop), shape = entry.data_offsets, entry.shape or (1,)
        if stop - start != 4 * math.prod(shape):
            raise HandOverError(f"its file {path.name} is damaged")
        if stop > start:
            offsets = sharding[name].saved_offsets if name in sharding and entry.shape else (0,) * len(shape)
            yield name, _Box(path, _SIZE_BYTES + len(header) + start, offsets, shape)


def _opened(path: Path) -> BufferedReader:
    """Follows no link, and does not wait at a named pipe."""
    if path.is_symlink() or not path.is_file():
        raise FileNotFoundError(errno.ENOENT, f"{path.name} is no regular file")
    return path.open("rb")
