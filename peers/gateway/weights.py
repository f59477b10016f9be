"""Does the arithmetic of `swarm.diloco.inner_steps` on weights that only a job has.

    z   the job's weights now
    y   the weights that it last gave, or the base, if that came later

    an update       `give`: the update is y - z, and y becomes z
    a new base B    `add` B - y: steps since the last update stay on top of B, and y becomes B

Where y is not the base it lies in a file, because a fragment may be the whole model. The job's own files would do, but
reading them again would add half to the traffic of the shared file system.

Every method raises HandOverError, RefusedError, JobGoneError or OSError. After any of them z is unknown, so the object
is discarded, and the steps with it. That is why no step can count twice.

Shapes: N elements of the model, F of a fragment, n of some rows.
"""

import math
import os
import shutil
import tempfile
import weakref
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from peers.gateway.contract import Answer, Counts, HandOverError, RefusedError, read_rows, write_rows
from peers.gateway.folder import Job, SharedFolder
from peers.gateway.tensors import CheckpointTensors, Piece, Rows
from swarm.diloco.layout import from_vector_form, is_statistic, to_vector_form
from swarm.net.wire import MAX_ROUND
from swarm.vector.chunk_store import write_all
from swarm.vector.grid import Fragments, Readable, Vector, Writable


class _FileVector:
    """A vector in a nameless file, which goes with this object. Raises HandOverError."""

    def __init__(self, scratch: Path) -> None:
        with _own_disk():
            self._file = tempfile.TemporaryFile(dir=scratch, buffering=0)  # noqa: SIM115
        weakref.finalize(self, self._file.close)

    def __getitem__(self, part: slice) -> Vector:
        with _own_disk():
            return np.frombuffer(
                os.pread(self._file.fileno(), 4 * (part.stop - part.start), 4 * part.start), np.float32
            )

    def __setitem__(self, part: slice, values_n: Vector) -> None:
        with _own_disk():
            write_all(self._file.fileno(), values_n.data.cast("B"), 4 * part.start)


class JobWeights:
    """One job's weights, from the base that it has loaded on. `on_load` gets the share of a base that is loaded."""

    def __init__(
        self,
        folder: SharedFolder,
        job: Job,
        tensors: CheckpointTensors,
        fragments: Fragments,
        scratch: Path,
        on_load: Callable[[float], None],
    ) -> None:
        self._folder, self.job, self._tensors, self._fragments, self._on_load = folder, job, tensors, fragments, on_load
        self._scratch = scratch
        self._y: dict[int, _FileVector] = {}
        """By fragment, where y is not the base."""
        self._rates_end = 0
        """The first step for which the job has no rate."""
        self.had_rates = self._gave_paused = False
        self.pause()
        shapes = {each.name: each.whole_shape for each in tensors.shared + tensors.fixed_rows}
        answer = folder.ask(job, "check", shapes=shapes, fixed=list(tensors.fixed), position=folder.position())
        if answer.error:
            raise RefusedError(answer.error)
        self._given: Counts = answer
        """The job's counts at its last update."""

    @property
    def new_work(self) -> Counts:
        """The work since the last update, by the last heartbeat."""
        return self._since(self.job.status)

    @property
    def rates_left(self) -> int:
        return self._rates_end - self._given.steps - self.new_work.steps

    def train(self, rates: Sequence[float], weight_decay_share: float = 1.0, most_lag: float | None = None) -> None:
        """Lets the job make a step at each rate, counted from `made`."""
        first = self._given.steps + self.new_work.steps
        self.job.order("train", first_step=first, rates=rates, weight_decay_share=weight_decay_share, most_lag=most_lag)
        self._rates_end, self.had_rates = first + len(rates), True

    def pause(self) -> None:
        self.job.order("train", first_step=0, rates=[], weight_decay_share=1.0, most_lag=None)
        self._rates_end = 0

    def reset_optimizer(self) -> None:
        self._ask("reset")

    def load(self, base_N: Readable) -> None:
        """Loads a base into a paused job. The folder never holds more than a fragment of it."""
        for batch in self._tensors.in_batches(self._fragments.grid(0).elements):
            self.set_rows(base_N, batch)
            self._on_load(batch[-1].there.stop / base_N.size)
        self._set_fixed()

    def set_rows(self, base_N: Readable, some: Sequence[Rows]) -> None:
        self._send("set", some, lambda rows: from_vector_form(rows.name, torch.tensor(base_N[rows.there])))

    def take_update(self, base_N: Readable, fragment: int, out_F: Writable) -> Counts:
        """Writes y - z into the first elements of `out_F`, and returns the work since the last update."""
        pieces, y_F = self._tensors.of_fragment(self._fragments, fragment), self._y.get(fragment)
        z_F = y_F or _FileVector(self._scratch)
        with self._tensors_folder() as path:
            answer = self._ask("give", rows=_ranges(list(pieces)))
            self._folder.await_files(sizes := {path / name: size for name, size in answer.files.items()})
            for rows, values_n in read_rows(sizes, list(pieces)):
                z_n = to_vector_form(rows.name, torch.from_numpy(values_n)).numpy()
                for piece in pieces[rows]:
                    out_F[piece.here] = _y_of(piece, y_F, base_N) - z_n[piece.inside]
                    z_F[piece.here] = z_n[piece.inside]
        if answer.steps < self._given.steps or answer.tokens < self._given.tokens:
            raise RefusedError("its count of steps or tokens has fallen: each start needs a folder of its own in jobs/")
        if answer.position:
            self._folder.keep_position(answer.position)
        made, self._given, self._y[fragment] = self._since(answer), answer, z_F
        self._gave_paused = not self._rates_end
        return made

    def follow(self, before_N: Readable, base_N: Readable, changed: Iterable[int]) -> None:
        """Moves from one base to the next. After a failed secure sum they are the same, and the spent steps go."""
        for fragment in sorted({*changed, *self._y}):
            self._follow(before_N, base_N, fragment)
        self._set_fixed()  # an engine may move a buffer that the run's model does not

    def _follow(self, before_N: Readable, base_N: Readable, fragment: int) -> None:
        pieces, y_F = self._tensors.of_fragment(self._fragments, fragment), self._y.pop(fragment, None)

        def change(rows: Rows) -> Tensor:
            change_n = np.zeros(math.prod(rows.shape), np.float32)
            for piece in pieces[rows]:
                np.subtract(base_N[piece.there], _y_of(piece, y_F, before_N), out=change_n[piece.inside])
            return torch.from_numpy(change_n)

        # Statistics are measurements. Their change on top of a base that has made the same change would overshoot.
        self._send("add", [rows for rows in pieces if not is_statistic(rows.name)], change)
        if y_F is not None and self._gave_paused:  # a part of them would be in the next update, and so in two sums
            self.set_rows(base_N, [rows for rows in pieces if is_statistic(rows.name)])

    def losses(self, tokens: Sequence[int] | None = None) -> list[float]:
        """Of each of these tokens, or of each piece of the job's held-out text."""
        return [math.nan if loss is None else loss for loss in self._ask("score", tokens=tokens).losses]

    @contextmanager
    def holding(self, base_N: Readable) -> Generator[None]:
        """Pauses the job, and lets it hold a base instead of its own weights."""
        self.pause()
        self._ask("stash")
        self.load(base_N)
        yield
        self._ask("restore")

    def _set_fixed(self) -> None:
        self._send("set", self._tensors.fixed_rows, lambda rows: self._tensors.fixed[rows.name])

    def _send(self, verb: str, rows: Sequence[Rows], values: Callable[[Rows], Tensor]) -> None:
        if rows:
            dtypes = {name: each.dtype for name, each in self._tensors.fixed.items()}
            with self._tensors_folder() as path:
                self._ask(verb, rows=_ranges(rows), files=write_rows(path, rows, values, dtypes))

    @contextmanager
    def _tensors_folder(self) -> Generator[Path]:
        (path := self.job.next_tensors).mkdir(exist_ok=True)
        # After the node's end the files stay, since the job would wait for them, and then for the next gateway.
        try:
            yield path
        except (OSError, HandOverError, RefusedError):
            shutil.rmtree(path, ignore_errors=True)
            raise
        shutil.rmtree(path, ignore_errors=True)

    def _ask(self, verb: str, **fields: object) -> Answer:
        answer = self._folder.ask(self.job, verb, **fields)
        if answer.error:
            raise HandOverError(f"it could not obey `{verb}`: {answer.error}")
        return answer

    def _since(self, now: Counts) -> Counts:
        steps, tokens = max(0, now.steps - self._given.steps), max(0, now.tokens - self._given.tokens)
        if tokens > MAX_ROUND:
            raise RefusedError(f"it counts {tokens:,} tokens for one update, and the most is {MAX_ROUND:,}")
        return Counts(steps=steps, tokens=tokens, loss=now.loss)


@contextmanager
def _own_disk() -> Generator[None]:
    try:
        yield
    except OSError as error:
        raise HandOverError(f"the gateway cannot keep its weights in the state folder: {error.strerror}") from None


def _y_of(piece: Piece, y_F: _FileVector | None, base_N: Readable) -> Vector:
    return base_N[piece.there] if y_F is None else y_F[piece.here]


def _ranges(rows: Sequence[Rows]) -> dict[str, tuple[int, int]]:
    return {each.name: (each.start, each.stop) for each in rows}
