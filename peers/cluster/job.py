"""Lets a PyTorch job of any mesh train in a Tapestry run, by obeying a gateway's orders (docs/guides/clusters.md).

    with Gateway(folder, Engine(model, optimizer, token_losses=...)) as gateway:  # on every rank
        while gateway.next_step():
            ...  # forward, backward, optimizer.step()
            gateway.count_step(tokens, loss)

`torch.distributed.checkpoint` plans which box of a tensor each rank reads or writes, and the files have its format.
Its `save` and `load` are not used, because they want whole tensors, and would read every header again for each layer.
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

from .engine import Engine, Layer, Rows, box_of, boxes_in, load, save, slices

VERSION = 1
LATE_FILES_S = 120.0
"""NFS may hide a new file for a minute."""
MAX_JSON_BYTES = 2**26
_BEAT_S, _SHORTEST_POLL_S, _LONGEST_POLL_S, _FIRST_NOTICE_S = 0.25, 0.002, 0.25, 10.0
_FAILURES = (OSError, LookupError, TypeError, ValueError)
"""Of files and of orders. Any other error ends the job, because its ranks may be in different collectives."""
_MAX_PADDING_ROWS = 64
"""Padding for tensor parallelism adds fewer rows than there are ranks."""
_log = logging.getLogger(__name__)
T = TypeVar("T")


class GatewayError(Exception):
    """The job cannot go on with this gateway."""


class _OrderError(Exception):
    """All ranks raise it together."""


class _Held(NamedTuple):
    """A tensor of the job. Tied tensors have the same `first_name`."""

    layer: str
    name: str
    first_name: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    is_trained: bool


def await_gateway(folder: Path) -> dict[str, Any]:
    """Waits for the folder's gateway.json, and returns it. Raises GatewayError."""
    path = folder / "gateway.json"
    about = _patiently(lambda: _read_json(path), f"{path}, which `tapestry join --cluster` writes", math.inf)
    if (version := about.get("version")) != VERSION:
        raise GatewayError(
            f"the gateway follows version {version} of the folder's contract, and this job {VERSION}: "
            "copy peers/cluster/ from the gateway's release"
        )
    if about.get("ended"):
        raise GatewayError(f"the gateway of {folder} has made its last round: if the run goes on, start it first")
    return about


class Gateway:
    """Connects a job to its gateway's folder. All ranks make the same calls; one process needs no process group."""

    def __init__(self, folder: Path | str, engine: Engine) -> None:
        self._folder, self._engine = Path(folder), engine
        self._rank, self._ranks = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        # Ranks wait for each other on the CPU, where waiting is idle and NCCL's watchdog does not count.
        self._group: Any = dist.new_group(backend="gloo", timeout=timedelta(days=1)) if self._ranks > 1 else None
        self.path = self._folder / "jobs" / self._broadcast(uuid.uuid4().hex[:12])
        self._counts: dict[str, Any] = {"steps": 0, "tokens": 0, "loss": None}
        self._settings: dict[int, tuple[float, float, float | None]] = {}
        """The arguments of `Engine.tune`, by step."""
        self.position: list[int] = []
        """The `position` of the last step that any earlier job has handed over, once `next_step` has returned."""
        self._run = ""
        self._number = self._beat = 0
        self._is_stopped = self._is_failing = False
        self._unsent: dict[int, dict[str, Any]] = {}
        self._ended, self._writing = threading.Event(), threading.Lock()
        self._heart = threading.Thread(target=self._keep_beating, daemon=True)
        self._held, self._to_give = self._survey()

    def __enter__(self) -> "Gateway":
        """Waits for the gateway's first start. Raises GatewayError."""
        self._run = await_gateway(self._folder).get("run", "")
        try:
            with self._together():
                for path in (self.path.parent, self.path) if self._rank == 0 else ():
                    with suppress(FileExistsError):
                        path.mkdir()
                        path.chmod(path.stat().st_mode | 0o070)  # the gateway may be another user of the group
        except _OrderError as error:
            raise GatewayError(f"the job must be able to write to {self.path.parent}: {error}") from None
        self._publish()
        self._heart.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._heart.join()
        self._publish()

    def next_step(self) -> bool:
        """Serves the gateway until the next step may begin. Returns False if the run is over. Raises GatewayError."""
        waiting: Iterator[float] | None = None
        while not self._is_stopped:
            if (order := self._broadcast(self._next_order() if self._rank == 0 else None)) is not None:
                self._answer(order)
                waiting = None
            elif settings := self._settings.get(self._counts["steps"]):
                self._engine.tune(*settings)
                return True
            elif waiting is None:
                self._publish()  # the gateway may be waiting for this count of steps
                waiting = _pauses(f"the gateway's order {self._number} in {self.path}")
            elif self._rank == 0:
                next(waiting)
        return False

    def count_step(self, tokens: int, loss: float | None, position: Sequence[int] = ()) -> None:
        """Reports a step's tokens, mean loss and data position for the whole job. Only rank 0's values are used."""
        steps, tokens = self._counts["steps"] + 1, self._counts["tokens"] + int(tokens)
        self._counts = {"steps": steps, "tokens": tokens, "loss": _finite(loss)}
        self._counts |= {"position": list(position)} if position else {}

    def _next_order(self) -> dict[str, Any] | None:
        path = self.path / f"{self._number}.json"
        try:
            return _patiently(lambda: _read_json(path), str(path), LATE_FILES_S) if _is_listed(path) else None
        except (FileNotFoundError, PermissionError, ValueError) as error:
            return {"verb": "stop", "error": f"{path} cannot be read ({error}). Start the job again"}
        except OSError as error:
            self._warn_once(error)
            return None

    def _answer(self, order: dict[str, Any]) -> None:
        try:
            with self._together(), torch.no_grad():
                answer = self._obey(order) or {}
        except _OrderError as error:
            self._settings, answer = {}, {"error": str(error)}
        if self._rank == 0:
            if "error" in answer:
                _log.warning("the job cannot obey `%s`: %s", order.get("verb"), answer["error"])
            self._unsent[self._number] = self._counts | answer
            self._publish()
        self._number += 1
        if self._is_stopped and order.get("error"):
            raise GatewayError(f"the job cannot go on: {order['error']}")

    def _obey(self, order: dict[str, Any]) -> dict[str, Any] | None:
        self._engine.settle()
        match order:
            case {"verb": "check", "shapes": dict(shapes)}:
                _check(self._held, shapes, set(order.get("fixed", ())))
                self.position = order.get("position", [])
            case {"verb": "set" | "add" as verb, "rows": dict(rows), "files": dict(files)}:
                self._load(rows, files, Tensor.copy_ if verb == "set" else Tensor.add_)
            case {"verb": "give", "rows": dict(rows)}:
                return {"files": self._give(rows)}
            case {"verb": "train", "first_step": int(first), "rates": list(rates)}:
                share, lag = order["weight_decay_share"], order["most_lag"]
                if not all(0 <= each < math.inf for each in (*rates, share, lag or 0)):
                    raise ValueError("a rate, share or lag is negative or not finite")
                self._settings = {step: (rate, share, lag) for step, rate in enumerate(rates, first)}
            case {"verb": "reset"}:
                self._engine.reset()
            case {"verb": "stash"}:
                self._engine.stash()
            case {"verb": "restore"}:
                self._engine.restore()
            case {"verb": "score"}:
                return {"losses": [_finite(loss) for loss in self._engine.score(order.get("tokens"))]}
            case {"verb": "stop"}:
                self._is_stopped = True
            case _:
                raise ValueError(f"version {VERSION} of the contract has no `{order.get('verb')}` with these fields")
        return None

    def _load(self, rows: Rows, files: dict[str, int], apply: Callable[[Tensor, Tensor], object]) -> None:
        layers, sources = self._layers_with(rows), dict[str, Tensor]()
        with self._together():
            for file_name, size_bytes in files.items():
                sources |= _await_tensors(self.path / str(self._number) / Path(file_name).name, size_bytes)
            for each in (each for each in self._held if each.name in rows):
                shape = [len(range(*rows[each.name])), *each.shape[1:]]
                if each.name not in sources or list(sources[each.name].shape) != shape:
                    raise ValueError(f"the order's files have no {each.name} of shape {shape}")
        for layer in layers:
            tensors = layer.read()
            with self._together():
                for name, own, offsets in boxes_in(tensors, rows):
                    apply(own, sources[name][slices(offsets, own.shape)].to(own.device))
            if layer.write is not None:
                layer.write(tensors)

    def _give(self, rows: Rows) -> dict[str, int]:
        folder, files = self.path / str(self._number), dict[str, int]()
        with self._together():
            _patiently(lambda: _is_listed(folder) or folder.stat(), str(folder), LATE_FILES_S)
        own_rows = {name: rows[name] for name in self._to_give & rows.keys()}
        for number, layer in enumerate(self._layers_with(rows)):
            tensors = layer.read()
            with self._together():
                if boxes := list(boxes_in(tensors, own_rows)):
                    path = folder / f"layer-{number}-rank-{self._rank}.safetensors"
                    files[path.name] = _write(path, save(boxes))
        return {name: size for each in self._gather(files) for name, size in each.items()}

    def _layers_with(self, rows: Rows) -> list[Layer]:
        """The same layers on all ranks: a conversion's collectives also need the ranks without any of these rows."""
        heights = {each.name: (each.shape or (1,))[0] for each in self._held}
        for name, (start, stop) in rows.items():
            if not 0 <= start <= stop <= heights.get(name, -1):
                raise _OrderError(f"it has no rows {start} to {stop} of {name}")
        own, elsewhere = self._engine.layers(), Layer(dict, set())
        return [own.get(key, elsewhere) for key in sorted({each.layer for each in self._held if each.name in rows})]

    def _survey(self) -> tuple[list[_Held], set[str]]:
        """The tensors of all ranks, and the names whose box this rank saves. Replicas share that work."""
        self._engine.settle()
        own: list[tuple[_Held, ChunkStorageMetadata]] = []
        for key, layer in self._engine.layers().items():
            first_names: dict[int, str] = {}
            for name, each in layer.read().items():
                first = first_names.setdefault(id(each), name)
                own.append(
                    (_Held(key, name, first, tuple(each.shape), each.dtype, name in layer.trained), box_of(each))
                )
        held, replicas = dict[_Held, None](), defaultdict[tuple[str, object, object], list[int]](list)
        for rank, boxes in enumerate(self._gather(own)):
            for each, box in boxes:
                held[each] = None
                replicas[each.name, box.offsets, box.sizes].append(rank)
        to_give = [set[str]() for _ in range(self._ranks)]
        for turn, ((name, _, _), ranks) in enumerate(replicas.items()):
            to_give[ranks[turn % len(ranks)]].add(name)
        return self._broadcast(list(held)), self._broadcast(to_give)[self._rank]

    @contextmanager
    def _together(self) -> Generator[None]:
        """Waits for all ranks at the end of a block. If it has failed on any of them, all raise _OrderError."""
        failure = None
        try:
            yield
        except _FAILURES as error:
            failure = f"rank {self._rank}: {type(error).__name__}: {error}"
        failures = torch.tensor([int(failure is not None)], device="cpu")
        if self._ranks > 1:
            dist.all_reduce(failures, group=self._group)
        if failures:
            raise _OrderError(self._broadcast(next(filter(None, self._gather(failure)), None)))

    def _gather(self, own: T) -> list[T]:
        """The values of all ranks on rank 0, and none elsewhere."""
        found = [own] * self._ranks if self._rank == 0 else []
        if self._ranks > 1:
            dist.gather_object(own, found or None, 0, self._group)
        return found

    def _broadcast(self, own: T) -> T:
        """Rank 0's value."""
        found = [own]
        if self._ranks > 1:
            dist.broadcast_object_list(found, 0, self._group)
        return found[0]

    def _keep_beating(self) -> None:
        while not self._ended.wait(_BEAT_S):
            self._publish()

    def _publish(self) -> None:
        """Writes the status and new answers. If the disk is full, the next heartbeat tries again."""
        if self._rank != 0:
            return
        with self._writing:
            self._beat += 1
            status = {"version": VERSION, "beat": self._beat, "ended": self._ended.is_set(), **self._counts}
            status |= {"run": self._run}  # so that the gateway of another run refuses this job
            status |= {"precision": self._engine.precision, "has_held_out": self._engine.held_out is not None}
            try:
                _write(self.path / "status.json", json.dumps(status).encode())
                for number in list(self._unsent):
                    _write(self.path / f"{number}.done.json", json.dumps(self._unsent[number]).encode())
                    del self._unsent[number]
                self._is_failing = False
            except OSError as error:
                self._warn_once(error)

    def _warn_once(self, error: OSError) -> None:
        if not self._is_failing:
            _log.warning("the job cannot use %s, and keeps trying: %s", self.path, error)
        self._is_failing = True


def _check(held: Sequence[_Held], shapes: dict[str, list[int]], fixed: set[str]) -> None:
    advice = "compare its model with model/config.json in the folder"
    if missing := shapes.keys() - {each.name for each in held}:
        raise _OrderError(f"it lacks {len(missing)} of the run's tensors, such as {min(missing)}: {advice}")
    in_run = {each.first_name: each.name for each in held if each.name in shapes}
    for _, name, first_name, shape, dtype, is_trained in held:
        if is_trained and (name in fixed or first_name not in in_run):
            raise _OrderError(f"it trains {name}, and the run does not: {advice}")
        if name not in shapes:
            continue
        if in_run[first_name] != name:
            raise _OrderError(f"it ties {name} to {in_run[first_name]}, and the run does not: {advice}")
        if list(shape) != shapes[name]:
            remedy = _padding_remedy(name, list(shape), shapes[name]) or advice
            raise _OrderError(f"its {name} has the shape {list(shape)}, and the run's has {shapes[name]}: {remedy}")
        if name not in fixed and dtype != torch.float32:
            raise _OrderError(f"it holds {name} in {dtype}, which loses small steps: keep master weights in float32")


def _padding_remedy(name: str, shape: list[int], run_shape: list[int]) -> str | None:
    """Explains an embedding or a head whose only fault is a few extra rows; None for any other mismatch."""
    if not (name.endswith(("embed_tokens.weight", "lm_head.weight")) and len(shape) == len(run_shape) == 2):
        return None
    vocabulary = run_shape[0]
    if shape[1] != run_shape[1] or not 0 < shape[0] - vocabulary < _MAX_PADDING_ROWS:
        return None
    return (
        f"if its config has the run's vocabulary of {vocabulary}, tensor parallelism has padded it. Choose a tensor "
        f"parallel degree that divides {vocabulary}, or set spmd_backend=partial_dtensor in torchtitan"
    )


def _finite(loss: float | None) -> float | None:
    """JSON has no NaN."""
    return float(loss) if loss is not None and math.isfinite(loss) else None


def _is_listed(path: Path) -> bool:
    """NFS remembers for a minute that a name was missing, but asks its server again when the folder is opened."""
    return path in path.parent.iterdir()


def _read_json(path: Path) -> dict[str, Any]:
    with path.open("rb") as file:
        if not isinstance(fields := json.loads(file.read(MAX_JSON_BYTES)), dict):
            raise ValueError("it holds no JSON object")
    return fields


def _await_tensors(path: Path, size_bytes: int) -> dict[str, Tensor]:
    def whole() -> dict[str, Tensor]:
        if not (_is_listed(path.parent) and _is_listed(path) and path.stat().st_size == size_bytes):
            raise TimeoutError(f"the file system does not show {path} with its {size_bytes} bytes")
        return load(path)

    return _patiently(whole, str(path), LATE_FILES_S)


def _write(path: Path, content: bytes | bytearray) -> int:
    new = path.with_name(f".{path.name}.new")
    try:
        new.write_bytes(content)
        new.chmod(new.stat().st_mode | 0o040)
        new.replace(path)
    except OSError:
        new.unlink(missing_ok=True)  # on a full disk, the answer needs this room
        raise
    return len(content)


def _patiently(attempt: Callable[[], T], what: str, limit_s: float) -> T:
    """Repeats an attempt to read a file. After the limit, its error is raised."""
    pauses = _pauses(what)
    while True:
        try:
            return attempt()
        except (OSError, ValueError) as error:
            if isinstance(error, PermissionError) or next(pauses) > limit_s:
                raise


def _pauses(what: str) -> Iterator[float]:
    """Pauses a little longer each time, and yields the seconds so far."""
    waited_s, notice_s = 0.0, _FIRST_NOTICE_S
    while True:
        threading.Event().wait(pause_s := min(_LONGEST_POLL_S, _SHORTEST_POLL_S + waited_s / 10))
        if (waited_s := waited_s + pause_s) > notice_s:
            _log.warning("the job has waited %.0f s for %s", waited_s, what)
            notice_s *= 3
        yield waited_s
