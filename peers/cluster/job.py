"""Lets a PyTorch job of any mesh train in a Tapestry run, by obeying a gateway's orders (docs/guides/clusters.md).

    with Gateway(folder, Engine(model, optimizer, token_losses=...)) as gateway:  # on every rank
        while gateway.next_step():
            ...  # forward, backward, optimizer.step()
            gateway.count_step(tokens, loss)

The *gateway* is the Tapestry peer that represents this job, and the two share only a folder. The gateway writes
numbered *orders* there, such as to load some rows of weights, or to make steps at given learning *rates*. The job
writes an *answer* to each, and a status file as its *heartbeat*. It makes a step only while it has a rate for it.

A job that ends before the run does should *leave*, or it loses the steps that no round has taken yet. It does so when
`Gateway.leave` is called, or when the file named by TAPESTRY_LEAVE_FILE appears. `next_step` then returns False, and at
the end of the `with` block the job hands its weights over.

Rank 0 reads the orders and writes the answers and the heartbeat, while every rank reads and writes its own *box*, or
rectangular shard, of each tensor. `torch.distributed.checkpoint` plans those boxes, and the files have its format. Its
`save` and `load` are not used, because they want whole tensors, and would read every header again for each layer.
"""

import json
import logging
import math
import os
import threading
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from . import shared_files
from .boxes import RowRanges, box_slices, boxes_in, encode_boxes
from .engine import Engine, Layer
from .inventory import check_tensors, survey_tensors
from .ranks import OrderError, RankGroup
from .reader import Reader
from .writer import Writer

VERSION = 1
LEAVE_FILE_VARIABLE = "TAPESTRY_LEAVE_FILE"
LEAVING_PATIENCE_S = 120.0
"""A job that is leaving waits this long for each order, and otherwise ends without handing its last steps over."""
_BEAT_S = 0.25
_log = logging.getLogger(__name__)


class GatewayError(Exception):
    """The job cannot continue with this gateway."""


def await_gateway(folder: Path) -> dict[str, Any]:
    """Wait for the folder's gateway.json, and return its content. Raises GatewayError."""
    path = folder / "gateway.json"
    fields = shared_files.retry(
        lambda: shared_files.read_json(path), f"{path}, which `tapestry join --cluster` writes", math.inf
    )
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
        self._ranks = RankGroup()
        self.path = self._folder / "jobs" / self._ranks.broadcast(uuid.uuid4().hex[:12])

        self._run_id = ""
        self._counts: dict[str, Any] = {"steps": 0, "tokens": 0, "loss": None}
        self._step_settings: dict[int, tuple[float, float, float | None]] = {}
        """The arguments of `Engine.tune` for each step that the job may make."""
        self.position: list[int] = []
        """The position in the text up to which earlier jobs' steps were shared. It is set once `next_step` returns."""
        self._order_number = 0
        """The number of the next order to obey."""
        self._is_stopped = False
        leave_file = os.environ.get(LEAVE_FILE_VARIABLE)
        self._leave_file = Path(leave_file) if leave_file else None
        self._is_leaving = False
        self._gateway_takes_last_steps = False
        self._reader: Reader | None = None
        """The reader of the next order, if that has begun in the background."""
        self._writer = Writer()

        self._heartbeat = _Heartbeat(self.path, self._status_fields, is_writer=self._ranks.rank == 0)
        self._tensors, self._own_boxes, self._names_to_save = survey_tensors(engine, self._ranks)

    def __enter__(self) -> Gateway:
        """Wait for the gateway's first start, and announce the job in its folder. Raises GatewayError."""
        self._run_id = await_gateway(self._folder).get("run", "")
        try:
            with self._ranks.failing_together():
                if self._ranks.rank == 0:
                    shared_files.make_group_folder(self.path.parent)
                    shared_files.make_group_folder(self.path)
        except OrderError as error:
            raise GatewayError(f"the job must be able to write to {self.path.parent}: {error}") from None
        self._heartbeat.start()
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        try:
            if error_type is None and self._is_leaving and self._gateway_takes_last_steps and self._counts["steps"]:
                self._hand_last_steps_over()
        finally:
            self._writer.wait()
            self._heartbeat.stop()

    def next_step(self) -> bool:
        """Serve the gateway until the next step may begin. Return False if the run is over or the job is leaving.

        Raises:
            GatewayError: The gateway has refused the job.
        """
        backoff: Iterator[float] | None = None
        while not (self._is_stopped or self._is_leaving):
            order, must_leave = self._ranks.broadcast(
                (self._read_next_order(), self._has_leave_file()) if self._ranks.rank == 0 else (None, False)
            )
            settings = self._step_settings.get(self._counts["steps"])
            may_step = settings is not None and not must_leave
            if order is not None and not (may_step and self._is_reading_ahead(order)):
                self._answer(order)
                backoff = None
            elif must_leave:
                self.leave()
            elif settings is not None:
                self._engine.tune(*settings)
                return True
            # There is neither an order nor a rate. Rank 0 pauses, and the others wait for its next broadcast.
            elif backoff is None:
                self._heartbeat.publish()  # the gateway may be waiting for this count of steps
                backoff = shared_files.back_off(f"the gateway's order {self._order_number} in {self.path}")
            elif self._ranks.rank == 0:
                next(backoff)
        return False

    def leave(self) -> None:
        """Make no more steps, and hand the weights over at the end of the `with` block. Leave them as they are."""
        self._is_leaving = True
        self._heartbeat.publish()

    def count_step(self, tokens: int, loss: float | None, position: Sequence[int] = ()) -> None:
        """Report a step's tokens, mean loss and data position for the whole job. Only rank 0's values are used."""
        self._counts = {
            "steps": self._counts["steps"] + 1,
            "tokens": self._counts["tokens"] + int(tokens),
            "loss": _finite_or_none(loss),
        }
        if position:
            self._counts["position"] = list(position)

    def _has_leave_file(self) -> bool:
        return self._leave_file is not None and os.path.exists(self._leave_file)  # noqa: PTH110 - it never raises

    def _is_reading_ahead(self, order: dict[str, Any]) -> bool:
        """Return whether any rank still reads an order's files in the background, after starting that if it may."""
        match order:
            case {"verb": "add", "in_background": True, "rows": dict(rows), "files": dict(files)}:
                if self._reader is not None:
                    return self._ranks.any(self._reader.is_busy)
                self._reader = Reader(self.path / str(self._order_number), files)
                self._reader.read_ahead(self._own_boxes, rows)
                return True
            case _:
                return False

    def _hand_last_steps_over(self) -> None:
        """Obey the gateway until it has all weights and stops the job, or seems to be gone. Raises GatewayError."""
        while not self._is_stopped:
            order = self._ranks.broadcast(self._await_next_order() if self._ranks.rank == 0 else None)
            if order is None:
                return
            self._answer(order)

    def _await_next_order(self) -> dict[str, Any] | None:
        backoff = shared_files.back_off(f"the gateway's order {self._order_number} in {self.path}")
        while (order := self._read_next_order()) is None:
            if next(backoff) > LEAVING_PATIENCE_S:
                _log.warning("the gateway has not taken the job's last steps, so they are lost")
                break
        return order

    def _status_fields(self) -> dict[str, Any]:
        return {
            **self._counts,
            "run": self._run_id,  # so that the gateway of another run refuses this job
            "precision": self._engine.precision,
            "leaving": self._is_leaving,
            "has_held_out": self._engine.held_out is not None,
            "uses_only_adam": self._engine.uses_only_adam,
        }

    def _read_next_order(self) -> dict[str, Any] | None:
        """Return the next order if it is there. One that stays unreadable becomes an order to stop."""
        path = self.path / f"{self._order_number}.json"
        try:
            if not shared_files.is_listed(path):
                return None
            return shared_files.retry(lambda: shared_files.read_json(path), str(path), shared_files.LATE_FILES_S)
        except (FileNotFoundError, PermissionError, ValueError) as error:
            return {"verb": "stop", "error": f"{path} cannot be read ({error}). Start the job again"}
        except OSError as error:
            self._heartbeat.warn_once(error)
            return None

    def _answer(self, order: dict[str, Any]) -> None:
        """Obey an order on all ranks, and publish the answer."""
        try:
            with self._ranks.failing_together(), torch.no_grad():
                answer = self._obey(order) or {}
        except OrderError as error:
            self._step_settings = {}  # the job makes no further step until the gateway sends new rates
            answer = {"error": str(error)}

        if self._ranks.rank == 0:
            if "error" in answer:
                _log.warning("the job cannot obey `%s`: %s", order.get("verb"), answer["error"])
            self._heartbeat.send_answer(self._order_number, self._counts | answer)
        self._order_number += 1
        self._reader = None
        if self._is_stopped and order.get("error"):
            raise GatewayError(f"the job cannot continue: {order['error']}")

    def _obey(self, order: dict[str, Any]) -> dict[str, Any] | None:
        """Carry an order out, and return the fields of its answer if it has any."""
        self._engine.settle()
        match order:
            case {"verb": "check", "shapes": dict(shapes)}:
                check_tensors(self._tensors, shapes, set(order.get("fixed", ())))
                self.position = order.get("position", [])
                self._gateway_takes_last_steps = bool(order.get("takes_last_steps"))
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
        reader = self._reader or Reader(self.path / str(self._order_number), files)
        with self._ranks.failing_together():
            sources = reader.tensors()
            for info in self._tensors:
                if info.name not in rows:
                    continue
                shape = [len(range(*rows[info.name])), *info.shape[1:]]
                if info.name not in sources or list(sources[info.name].shape) != shape:
                    raise ValueError(f"the order's files have no {info.name} of shape {shape}")

        for layer in layers:
            tensors = layer.read()
            with self._ranks.failing_together():
                for name, box, offsets in boxes_in(tensors, rows):
                    apply(box, reader.values(name, box_slices(offsets, box.shape)).to(box.device))
            if layer.write is not None:
                layer.write(tensors)

    def _save_rows(self, rows: RowRanges) -> dict[str, int]:
        """Save this rank's boxes of some rows. On rank 0, return the sizes of all ranks' files by name."""
        folder = self.path / str(self._order_number)
        with self._ranks.failing_together():
            # `stat` raises the error that makes `shared_files.retry` wait for a folder that is not listed yet.
            shared_files.retry(
                lambda: shared_files.is_listed(folder) or folder.stat(), str(folder), shared_files.LATE_FILES_S
            )

        own_rows = {name: rows[name] for name in self._names_to_save & rows.keys()}
        own_files: dict[str, int] = {}
        self._writer.begin()
        for number, layer in enumerate(self._layers_with(rows)):
            tensors = layer.read()
            with self._ranks.failing_together():
                boxes = list(boxes_in(tensors, own_rows))
                if boxes:
                    path = folder / f"layer-{number}-rank-{self._ranks.rank}.safetensors"
                    own_files[path.name] = self._writer.write(path, encode_boxes(boxes))
        self._writer.finish()

        all_files: dict[str, int] = {}
        for files in self._ranks.gather(own_files):
            all_files |= files
        return all_files

    def _layers_with(self, rows: RowRanges) -> list[Layer]:
        """Return the layers that hold some rows, with an empty one for each that is in another pipeline stage.

        All ranks get the same list, because a conversion's collectives also need the ranks without any of these rows.
        """
        row_counts = {info.name: info.shape[0] if info.shape else 1 for info in self._tensors}
        for name, (start, stop) in rows.items():
            if not 0 <= start <= stop <= row_counts.get(name, -1):
                raise OrderError(f"it has no rows {start} to {stop} of {name}")

        own_layers = self._engine.layers()
        empty_layer = Layer(dict, set())
        keys = sorted({info.layer for info in self._tensors if info.name in rows})
        return [own_layers.get(key, empty_layer) for key in keys]


class _Heartbeat:
    """Writes the job's status and its answers. A thread repeats that, so the status also changes during a long step."""

    def __init__(self, path: Path, status_fields: Callable[[], dict[str, Any]], *, is_writer: bool) -> None:
        """Prepare to write into the job's folder. Only one rank is the writer, and the others write nothing."""
        self._path = path
        self._status_fields = status_fields
        self._is_writer = is_writer
        self._beat = 0
        self._unsent_answers: dict[int, dict[str, Any]] = {}
        self._is_folder_failing = False
        self._ended = threading.Event()
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._keep_beating, daemon=True)

    def start(self) -> None:
        """Write the first status, and start the thread."""
        self.publish()
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread, and write a last status, which says that the job has ended."""
        self._ended.set()
        self._thread.join()
        self.publish()

    def send_answer(self, order_number: int, answer: dict[str, Any]) -> None:
        """Write the answer to an order, now or as soon as the disk takes it."""
        self._unsent_answers[order_number] = answer
        self.publish()

    def publish(self) -> None:
        """Write the status and any new answers. If the disk is full, the next heartbeat tries again."""
        if not self._is_writer:
            return
        with self._lock:
            self._beat += 1
            status = {"version": VERSION, "beat": self._beat, "ended": self._ended.is_set(), **self._status_fields()}
            try:
                shared_files.write_atomically(self._path / "status.json", json.dumps(status).encode())
                for number in list(self._unsent_answers):
                    answer = json.dumps(self._unsent_answers[number]).encode()
                    shared_files.write_atomically(self._path / f"{number}.done.json", answer)
                    del self._unsent_answers[number]
                self._is_folder_failing = False
            except OSError as error:
                self.warn_once(error)

    def warn_once(self, error: OSError) -> None:
        """Log that the folder fails, unless it has been failing since the last warning."""
        if not self._is_folder_failing:
            _log.warning("the job cannot use %s, and keeps trying: %s", self._path, error)
        self._is_folder_failing = True

    def _keep_beating(self) -> None:
        while not self._ended.wait(_BEAT_S):
            self.publish()


def _finite_or_none(loss: float | None) -> float | None:
    """Return a loss as JSON can hold it, which has no NaN."""
    return float(loss) if loss is not None and math.isfinite(loss) else None
