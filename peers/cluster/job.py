"""Lets a PyTorch job of any mesh train in a Tapestry run, by obeying a gateway's orders (docs/guides/clusters.md).

    with Gateway(folder, Engine(model, optimizer, token_losses=...)) as gateway:  # on every rank
        while gateway.next_step():
            ...  # forward, backward, optimizer.step()
            gateway.count_step(tokens, loss)

The *gateway* is the Tapestry peer that represents this job, and the two share only a folder. The gateway writes
numbered *orders* there, such as to load some rows of weights, or to make steps at given learning *rates*. The job
writes an *answer* to each, and a status file as its *heartbeat*. It makes a step only while it has a rate for it.

Rank 0 reads the orders and writes the answers and the heartbeat, while every rank reads and writes its own *box*, or
rectangular shard, of each tensor. `torch.distributed.checkpoint` plans those boxes, and the files have its format. Its
`save` and `load` are not used, because they want whole tensors, and would read every header again for each layer.
"""

import json
import logging
import math
import threading
import uuid
from collections import defaultdict
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.checkpoint.metadata import ChunkStorageMetadata

from .engine import Engine, Layer, RowRanges, box_of, box_slices, boxes_in, encode_boxes, map_safetensors

VERSION = 1
LATE_FILES_S = 120.0
"""The time to wait for a file that must exist. NFS may hide a new file for a minute."""
MAX_JSON_BYTES = 2**26
_BEAT_S = 0.25
_MIN_POLL_S = 0.002
_MAX_POLL_S = 0.25
_FIRST_NOTICE_S = 10.0
_FAILURES = (OSError, LookupError, TypeError, ValueError)
"""The errors of files and orders. Any other one ends the job, because its ranks may be in different collectives."""
_MAX_PADDING_ROWS = 64
"""Padding for tensor parallelism adds fewer rows than there are ranks."""
_GROUP_ALL = 0o070
_GROUP_READ = 0o040
_log = logging.getLogger(__name__)
T = TypeVar("T")


class GatewayError(Exception):
    """The job cannot continue with this gateway."""


class _OrderError(Exception):
    """An order cannot be obeyed. All ranks raise this together."""


class _TensorInfo(NamedTuple):
    """The description of one of the job's tensors. Tied tensors have the same `first_name`."""

    layer: str
    name: str
    first_name: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    is_trained: bool


def await_gateway(folder: Path) -> dict[str, Any]:
    """Wait for the folder's gateway.json, and return its content. Raises GatewayError."""
    path = folder / "gateway.json"
    fields = _retry(lambda: _read_json(path), f"{path}, which `tapestry join --cluster` writes", math.inf)
    version = fields.get("version")
    if version != VERSION:
        raise GatewayError(
            f"the gateway follows version {version} of the folder's contract, and this job {VERSION}: "
            "copy peers/cluster/ from the gateway's release"
        )
    if fields.get("ended"):
        raise GatewayError(f"the gateway of {folder} has made its last round: if the run continues, start it first")
    return fields


class Gateway:
    """Connects a job to its gateway's folder. All ranks make the same calls; one process needs no process group."""

    def __init__(self, folder: Path | str, engine: Engine) -> None:
        self._folder = Path(folder)
        self._engine = engine
        self._rank = dist.get_rank() if dist.is_initialized() else 0
        self._ranks = dist.get_world_size() if dist.is_initialized() else 1
        self._group: Any = None
        if self._ranks > 1:
            # Ranks wait for each other on the CPU, where waiting is idle and NCCL's watchdog does not count.
            self._group = dist.new_group(backend="gloo", timeout=timedelta(days=1))
        self.path = self._folder / "jobs" / self._broadcast(uuid.uuid4().hex[:12])

        self._run_id = ""
        self._counts: dict[str, Any] = {"steps": 0, "tokens": 0, "loss": None}
        self._step_settings: dict[int, tuple[float, float, float | None]] = {}
        """The arguments of `Engine.tune` for each step that the job may make."""
        self.position: list[int] = []
        """The position in the text up to which earlier jobs' steps were shared. It is set once `next_step` returns."""
        self._order_number = 0
        self._is_stopped = False

        # Rank 0 publishes the status and the answers, from the main thread and from the heartbeat's.
        self._beat = 0
        self._unsent_answers: dict[int, dict[str, Any]] = {}
        self._is_folder_failing = False
        self._ended = threading.Event()
        self._publish_lock = threading.Lock()
        self._heartbeat = threading.Thread(target=self._keep_beating, daemon=True)

        self._tensors, self._names_to_save = self._survey_tensors()

    def __enter__(self) -> "Gateway":
        """Wait for the gateway's first start, and announce the job in its folder. Raises GatewayError."""
        self._run_id = await_gateway(self._folder).get("run", "")
        try:
            with self._failing_together():
                if self._rank == 0:
                    _make_group_folder(self.path.parent)
                    _make_group_folder(self.path)
        except _OrderError as error:
            raise GatewayError(f"the job must be able to write to {self.path.parent}: {error}") from None
        self._publish()
        self._heartbeat.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._heartbeat.join()
        self._publish()

    def next_step(self) -> bool:
        """Serve the gateway until the next step may begin. Return False if the run is over. Raises GatewayError."""
        backoff: Iterator[float] | None = None
        while not self._is_stopped:
            order = self._broadcast(self._read_next_order() if self._rank == 0 else None)
            if order is not None:
                self._answer(order)
                backoff = None
                continue

            settings = self._step_settings.get(self._counts["steps"])
            if settings:
                self._engine.tune(*settings)
                return True

            # There is neither an order nor a rate. Rank 0 pauses, and the others wait for its next broadcast.
            if backoff is None:
                self._publish()  # the gateway may be waiting for this count of steps
                backoff = _back_off(f"the gateway's order {self._order_number} in {self.path}")
            elif self._rank == 0:
                next(backoff)
        return False

    def count_step(self, tokens: int, loss: float | None, position: Sequence[int] = ()) -> None:
        """Report a step's tokens, mean loss and data position for the whole job. Only rank 0's values are used."""
        self._counts = {
            "steps": self._counts["steps"] + 1,
            "tokens": self._counts["tokens"] + int(tokens),
            "loss": _finite_or_none(loss),
        }
        if position:
            self._counts["position"] = list(position)

    def _read_next_order(self) -> dict[str, Any] | None:
        """Return the next order if it is there. One that stays unreadable becomes an order to stop."""
        path = self.path / f"{self._order_number}.json"
        try:
            if not _is_listed(path):
                return None
            return _retry(lambda: _read_json(path), str(path), LATE_FILES_S)
        except (FileNotFoundError, PermissionError, ValueError) as error:
            return {"verb": "stop", "error": f"{path} cannot be read ({error}). Start the job again"}
        except OSError as error:
            self._warn_once(error)
            return None

    def _answer(self, order: dict[str, Any]) -> None:
        """Obey an order on all ranks, and publish the answer."""
        try:
            with self._failing_together(), torch.no_grad():
                answer = self._obey(order) or {}
        except _OrderError as error:
            self._step_settings = {}  # the job makes no further step until the gateway sends new rates
            answer = {"error": str(error)}

        if self._rank == 0:
            if "error" in answer:
                _log.warning("the job cannot obey `%s`: %s", order.get("verb"), answer["error"])
            self._unsent_answers[self._order_number] = self._counts | answer
            self._publish()
        self._order_number += 1
        if self._is_stopped and order.get("error"):
            raise GatewayError(f"the job cannot continue: {order['error']}")

    def _obey(self, order: dict[str, Any]) -> dict[str, Any] | None:
        """Carry an order out, and return the fields of its answer if it has any."""
        self._engine.settle()
        match order:
            case {"verb": "check", "shapes": dict(shapes)}:
                _check_tensors(self._tensors, shapes, set(order.get("fixed", ())))
                self.position = order.get("position", [])
            case {"verb": "set" | "add" as verb, "rows": dict(rows), "files": dict(files)}:
                self._load_rows(rows, files, Tensor.copy_ if verb == "set" else Tensor.add_)
            case {"verb": "give", "rows": dict(rows)}:
                return {"files": self._save_rows(rows)}
            case {"verb": "train", "first_step": int(first), "rates": list(rates)}:
                share = order["weight_decay_share"]
                lag = order["most_lag"]
                if not all(0 <= value < math.inf for value in (*rates, share, lag or 0)):
                    raise ValueError("a rate, share or lag is negative or not finite")
                self._step_settings = {step: (rate, share, lag) for step, rate in enumerate(rates, first)}
            case {"verb": "reset"}:
                self._engine.reset()
            case {"verb": "stash"}:
                self._engine.stash()
            case {"verb": "restore"}:
                self._engine.restore()
            case {"verb": "score"}:
                return {"losses": [_finite_or_none(loss) for loss in self._engine.score(order.get("tokens"))]}
            case {"verb": "stop"}:
                self._is_stopped = True
            case _:
                raise ValueError(f"version {VERSION} of the contract has no `{order.get('verb')}` with these fields")
        return None

    def _load_rows(self, rows: RowRanges, files: dict[str, int], apply: Callable[[Tensor, Tensor], object]) -> None:
        """Call `apply(own, values)` for each of this rank's boxes of some rows, with their values in the files."""
        layers = self._layers_with(rows)
        sources: dict[str, Tensor] = {}
        with self._failing_together():
            for file_name, size_bytes in files.items():
                sources |= _await_tensors(self.path / str(self._order_number) / Path(file_name).name, size_bytes)
            for info in self._tensors:
                if info.name not in rows:
                    continue
                shape = [len(range(*rows[info.name])), *info.shape[1:]]
                if info.name not in sources or list(sources[info.name].shape) != shape:
                    raise ValueError(f"the order's files have no {info.name} of shape {shape}")

        for layer in layers:
            tensors = layer.read()
            with self._failing_together():
                for name, box, offsets in boxes_in(tensors, rows):
                    apply(box, sources[name][box_slices(offsets, box.shape)].to(box.device))
            if layer.write is not None:
                layer.write(tensors)

    def _save_rows(self, rows: RowRanges) -> dict[str, int]:
        """Save this rank's boxes of some rows. On rank 0, return the sizes of all ranks' files by name."""
        folder = self.path / str(self._order_number)
        with self._failing_together():
            # `stat` raises the error that makes `_retry` wait for a folder that is not listed yet.
            _retry(lambda: _is_listed(folder) or folder.stat(), str(folder), LATE_FILES_S)

        own_rows = {name: rows[name] for name in self._names_to_save & rows.keys()}
        own_files: dict[str, int] = {}
        for number, layer in enumerate(self._layers_with(rows)):
            tensors = layer.read()
            with self._failing_together():
                boxes = list(boxes_in(tensors, own_rows))
                if boxes:
                    path = folder / f"layer-{number}-rank-{self._rank}.safetensors"
                    own_files[path.name] = _write(path, encode_boxes(boxes))

        all_files: dict[str, int] = {}
        for files in self._gather(own_files):
            all_files |= files
        return all_files

    def _layers_with(self, rows: RowRanges) -> list[Layer]:
        """Return the layers that hold some rows, with an empty one for each that is in another pipeline stage.

        All ranks get the same list, because a conversion's collectives also need the ranks without any of these rows.
        """
        row_counts = {info.name: info.shape[0] if info.shape else 1 for info in self._tensors}
        for name, (start, stop) in rows.items():
            if not 0 <= start <= stop <= row_counts.get(name, -1):
                raise _OrderError(f"it has no rows {start} to {stop} of {name}")

        own_layers = self._engine.layers()
        empty_layer = Layer(dict, set())
        keys = sorted({info.layer for info in self._tensors if info.name in rows})
        return [own_layers.get(key, empty_layer) for key in keys]

    def _survey_tensors(self) -> tuple[list[_TensorInfo], set[str]]:
        """Return the tensors of all ranks, and the names of those whose box this rank saves."""
        self._engine.settle()
        own_boxes: list[tuple[_TensorInfo, ChunkStorageMetadata]] = []
        for key, layer in self._engine.layers().items():
            first_names: dict[int, str] = {}
            for name, tensor in layer.read().items():
                first_name = first_names.setdefault(id(tensor), name)
                info = _TensorInfo(key, name, first_name, tuple(tensor.shape), tensor.dtype, name in layer.trained)
                own_boxes.append((info, box_of(tensor)))

        # Rank 0 finds the ranks that have replicas of the same box, and lets them take turns at saving.
        infos: dict[_TensorInfo, None] = {}  # a set that keeps its order
        replicas: dict[tuple[str, object, object], list[int]] = defaultdict(list)
        for rank, boxes in enumerate(self._gather(own_boxes)):
            for info, box in boxes:
                infos[info] = None
                replicas[info.name, box.offsets, box.sizes].append(rank)
        names_by_rank = [set[str]() for _ in range(self._ranks)]
        for turn, ((name, _, _), ranks) in enumerate(replicas.items()):
            names_by_rank[ranks[turn % len(ranks)]].add(name)
        return self._broadcast(list(infos)), self._broadcast(names_by_rank)[self._rank]

    @contextmanager
    def _failing_together(self) -> Generator[None]:
        """Wait for all ranks at the end of a block. If it has failed on any of them, all raise _OrderError."""
        failure = None
        try:
            yield
        except _FAILURES as error:
            failure = f"rank {self._rank}: {type(error).__name__}: {error}"

        failed_ranks = torch.tensor([0 if failure is None else 1], device="cpu")
        if self._ranks > 1:
            dist.all_reduce(failed_ranks, group=self._group)
        if failed_ranks:
            failures = [text for text in self._gather(failure) if text]
            raise _OrderError(self._broadcast(failures[0] if failures else None))

    def _gather(self, value: T) -> list[T]:
        """Return the values of all ranks on rank 0, and an empty list elsewhere."""
        values = [value] * self._ranks if self._rank == 0 else []
        if self._ranks > 1:
            dist.gather_object(value, values or None, 0, self._group)
        return values

    def _broadcast(self, value: T) -> T:
        """Return rank 0's value on all ranks."""
        values = [value]
        if self._ranks > 1:
            dist.broadcast_object_list(values, 0, self._group)
        return values[0]

    def _keep_beating(self) -> None:
        while not self._ended.wait(_BEAT_S):
            self._publish()

    def _publish(self) -> None:
        """Write the status and any new answers. If the disk is full, the next heartbeat tries again."""
        if self._rank != 0:
            return
        with self._publish_lock:
            self._beat += 1
            status = {
                "version": VERSION,
                "beat": self._beat,
                "ended": self._ended.is_set(),
                **self._counts,
                "run": self._run_id,  # so that the gateway of another run refuses this job
                "precision": self._engine.precision,
                "has_held_out": self._engine.held_out is not None,
            }
            try:
                _write(self.path / "status.json", json.dumps(status).encode())
                for number in list(self._unsent_answers):
                    _write(self.path / f"{number}.done.json", json.dumps(self._unsent_answers[number]).encode())
                    del self._unsent_answers[number]
                self._is_folder_failing = False
            except OSError as error:
                self._warn_once(error)

    def _warn_once(self, error: OSError) -> None:
        if not self._is_folder_failing:
            _log.warning("the job cannot use %s, and keeps trying: %s", self.path, error)
        self._is_folder_failing = True


def _check_tensors(tensors: Sequence[_TensorInfo], shapes: dict[str, list[int]], fixed: set[str]) -> None:
    """Check that the job has the run's tensors, and trains exactly as the `check` order allows. Raises _OrderError."""
    advice = "compare its model with model/config.json in the folder"
    missing = shapes.keys() - {info.name for info in tensors}
    if missing:
        raise _OrderError(f"it lacks {len(missing)} of the run's tensors, such as {min(missing)}: {advice}")

    # The run knows a tied tensor under only one of its names.
    name_in_run = {info.first_name: info.name for info in tensors if info.name in shapes}
    for _, name, first_name, shape, dtype, is_trained in tensors:
        if is_trained and (name in fixed or first_name not in name_in_run):
            raise _OrderError(f"it trains {name}, and the run does not: {advice}")
        if name not in shapes:
            continue
        if name_in_run[first_name] != name:
            raise _OrderError(f"it ties {name} to {name_in_run[first_name]}, and the run does not: {advice}")
        if list(shape) != shapes[name]:
            remedy = _padding_remedy(name, list(shape), shapes[name]) or advice
            raise _OrderError(f"its {name} has the shape {list(shape)}, and the run's has {shapes[name]}: {remedy}")
        if name not in fixed and dtype != torch.float32:
            raise _OrderError(f"it holds {name} in {dtype}, which loses small steps: keep master weights in float32")


def _padding_remedy(name: str, shape: list[int], run_shape: list[int]) -> str | None:
    """Return the remedy for an embedding or head whose only fault is a few extra rows, or None for other mismatches."""
    if not (name.endswith(("embed_tokens.weight", "lm_head.weight")) and len(shape) == len(run_shape) == 2):
        return None
    vocabulary = run_shape[0]
    extra_rows = shape[0] - vocabulary
    if shape[1] != run_shape[1] or not 0 < extra_rows < _MAX_PADDING_ROWS:
        return None
    return (
        f"if its config has the run's vocabulary of {vocabulary}, tensor parallelism has padded it. Choose a tensor "
        f"parallel degree that divides {vocabulary}, or set spmd_backend=partial_dtensor in torchtitan"
    )


def _finite_or_none(loss: float | None) -> float | None:
    """Return a loss as JSON can hold it, which has no NaN."""
    return float(loss) if loss is not None and math.isfinite(loss) else None


def _make_group_folder(path: Path) -> None:
    """Create a missing folder that the group can use, because the gateway may run as another user of the group."""
    with suppress(FileExistsError):
        path.mkdir()
        path.chmod(path.stat().st_mode | _GROUP_ALL)


def _is_listed(path: Path) -> bool:
    """Return whether a path exists, by listing its folder.

    NFS remembers for a minute that a name was missing, but asks its server again when the folder is opened.
    """
    return path in path.parent.iterdir()


def _read_json(path: Path) -> dict[str, Any]:
    with path.open("rb") as file:
        fields = json.loads(file.read(MAX_JSON_BYTES))
    if not isinstance(fields, dict):
        raise ValueError("it holds no JSON object")
    return fields


def _await_tensors(path: Path, size_bytes: int) -> dict[str, Tensor]:
    """Wait until the file system shows a file with its full size, and return its tensors."""

    def load_if_whole() -> dict[str, Tensor]:
        if not (_is_listed(path.parent) and _is_listed(path) and path.stat().st_size == size_bytes):
            raise TimeoutError(f"the file system does not show {path} with its {size_bytes} bytes")
        return map_safetensors(path)

    return _retry(load_if_whole, str(path), LATE_FILES_S)


def _write(path: Path, content: bytes | bytearray) -> int:
    """Write a file under another name and rename it, so that the gateway never sees a part. Return its size."""
    temporary = path.with_name(f".{path.name}.new")
    try:
        temporary.write_bytes(content)
        temporary.chmod(temporary.stat().st_mode | _GROUP_READ)
        temporary.replace(path)
    except OSError:
        temporary.unlink(missing_ok=True)  # on a full disk, the answer needs this space
        raise
    return len(content)


def _retry(attempt: Callable[[], T], what: str, limit_s: float) -> T:
    """Repeat an attempt to read a file until it succeeds. After `limit_s`, or without permission, raise its error."""
    backoff = _back_off(what)
    while True:
        try:
            return attempt()
        except PermissionError:
            raise
        except (OSError, ValueError):
            waited_s = next(backoff)
            if waited_s > limit_s:
                raise


def _back_off(what: str) -> Iterator[float]:
    """Pause a little longer at each `next`, and yield the seconds waited so far. A long wait is logged."""
    waited_s = 0.0
    next_notice_s = _FIRST_NOTICE_S
    while True:
        pause_s = min(_MAX_POLL_S, _MIN_POLL_S + waited_s / 10)
        threading.Event().wait(pause_s)
        waited_s += pause_s
        if waited_s > next_notice_s:
            _log.warning("the job has waited %.0f s for %s", waited_s, what)
            next_notice_s *= 3
        yield waited_s
