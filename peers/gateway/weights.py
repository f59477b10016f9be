"""Computes a cluster job's updates, and moves its weights onto each new Shared Base, through orders in a shared folder.

This is the arithmetic of `swarm.diloco.inner_steps`, for weights that only the job has:

    z   the job's weights now
    y   the anchor: the weights that the job last gave to the gateway, or the base, if that came later

    an update       order `give`, which fetches z: the update is y - z, and y becomes z
    a new base B    order `add` with B - y: steps since the last update stay on top of B, and y becomes B

Both apply to one *fragment*, the part of the model that a round averages. A job steps only while it has *rates*, one
learning rate for each step ahead. Its *fixed* tensors are buffers that the run does not train.

Where y is not the base, it is stored in a file, because a fragment may be the whole model. The job's own files would
do, but reading them again would add half to the traffic of the shared file system.

Every method may raise HandOverError, RefusedError, JobGoneError or OSError. After any of them z is unknown, so the
object is discarded, and the steps with it. That is why no step can count twice.

Shapes: N elements of the model, F of a fragment, n of some rows.
"""

import math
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
from peers.gateway.tensors import CheckpointTensors, Piece, TensorRows
from swarm.diloco.layout import from_vector_form, is_statistic, to_vector_form
from swarm.net.wire import MAX_ROUND
from swarm.node.training.short_updates import UnsentSteps
from swarm.platform.files import read_at, remove_tree, write_all
from swarm.vector.grid import Fragments, Readable, Vector, Writable

_FLOAT_BYTES = 4


class _FileVector:
    """A float32 vector in a nameless file, which disappears with this object. Its methods raise HandOverError."""

    def __init__(self, scratch: Path) -> None:
        with _scratch_errors():
            self._file = tempfile.TemporaryFile(dir=scratch, buffering=0)  # noqa: SIM115
        weakref.finalize(self, self._file.close)

    def __getitem__(self, part: slice) -> Vector:
        with _scratch_errors():
            data = read_at(self._file.fileno(), _FLOAT_BYTES * (part.stop - part.start), _FLOAT_BYTES * part.start)
            return np.frombuffer(data, np.float32)

    def __setitem__(self, part: slice, values_n: Vector) -> None:
        with _scratch_errors():
            write_all(self._file.fileno(), values_n.data.cast("B"), _FLOAT_BYTES * part.start)


class JobWeights:
    """The gateway's handle on one job's weights, from the time when that job loads a Shared Base."""

    def __init__(
        self,
        folder: SharedFolder,
        job: Job,
        tensors: CheckpointTensors,
        fragments: Fragments,
        scratch: Path,
        on_load: Callable[[float], None],
    ) -> None:
        """Pause the job, and check that it has the run's tensors.

        Args:
            on_load: Called during `load` with the share of the base that is loaded.
        """
        self.job = job
        self._folder = folder
        self._tensors = tensors
        self._fragments = fragments
        self._scratch = scratch
        self._on_load = on_load
        self._y: dict[int, _FileVector] = {}
        """The value of y for each fragment in which it is not the base."""
        self._unsent_steps = UnsentSteps(fragments.count)
        self._rates_end = 0
        """The first step for which the job has no rate, or 0 while it is paused."""
        self.had_rates = False
        """Whether the job was ever allowed to step."""
        self._was_paused_at_update = False
        """Whether the job had no rates when it gave its last update, so that z still equalled y afterwards."""
        self._requested_fragment: int | None = None
        """The fragment that `request_update` has ordered, as the job's `kept_order`."""
        self._requested_steps = 0
        """The least number of steps that the requested update holds."""
        self._forget_request()

        self.pause()
        shapes = {rows.name: rows.whole_shape for rows in tensors.shared + tensors.fixed_rows}
        answer = folder.ask(job, "check", shapes=shapes, fixed=list(tensors.fixed), position=folder.position())
        if answer.error:
            raise RefusedError(answer.error)
        self._counts_at_update: Counts = answer

    @property
    def new_work(self) -> Counts:
        """The job's work since its last update, as of its last heartbeat."""
        return self._work_since_update(self.job.status)

    @property
    def rates_left(self) -> int:
        """The number of steps for which the job still has a rate."""
        return self._rates_end - self._counts_at_update.steps - self.new_work.steps

    def fragment_steps(self, fragment: int) -> int:
        """Return the steps that an update of a fragment would hold, as of the job's last heartbeat."""
        return self._unsent_steps.count(fragment, self.new_work.steps)

    def train(self, rates: Sequence[float], weight_decay_share: float = 1.0, max_lag: float | None = None) -> None:
        """Let the job make one step at each of these rates, beginning after the last step that it has reported."""
        first = self._counts_at_update.steps + self.new_work.steps
        self.job.order("train", first_step=first, rates=rates, weight_decay_share=weight_decay_share, most_lag=max_lag)
        self._rates_end = first + len(rates)
        self.had_rates = True

    def pause(self) -> None:
        """Take all rates away from the job, so that it makes no further step."""
        self.job.order("train", first_step=0, rates=[], weight_decay_share=1.0, most_lag=None)
        self._rates_end = 0

    def reset_optimizer(self) -> None:
        """Make the job forget its optimizer's state."""
        self._ask("reset")

    def load(self, base_N: Readable) -> None:
        """Load a base into a paused job. The folder never holds more than a fragment of it."""
        for batch in self._tensors.in_batches(self._fragments.grid(0).elements):
            self.set_rows(base_N, batch)
            self._on_load(batch[-1].in_vector.stop / base_N.size)
        self._set_fixed()

    def set_rows(self, base_N: Readable, batch: Sequence[TensorRows]) -> None:
        """Overwrite some of the job's rows with their values in a base."""
        self._send("set", batch, lambda rows: from_vector_form(rows.name, torch.tensor(base_N[rows.in_vector])))

    def request_update(self, fragment: int) -> None:
        """Order the job to give a fragment after its current step, so that `take_update` will not have to wait."""
        self.job.next_tensors_folder.mkdir(exist_ok=True)
        self.job.order("give", rows=_row_ranges(list(self._tensors.of_fragment(self._fragments, fragment))))
        self.job.kept_order = self.job.last_order
        self._requested_fragment = fragment
        self._requested_steps = self.fragment_steps(fragment)

    def forget_short_request(self, min_steps: int) -> None:
        """Drop a requested update that may hold fewer steps than these, so that `take_update` orders a newer one."""
        if self._requested_steps < min_steps:
            self._forget_request()

    def _forget_request(self) -> None:
        """Drop a requested update. Giving changes nothing in the job, and the next answer removes its files."""
        self._requested_fragment = None
        self.job.kept_order = None

    def _order_update(self, fragment: int) -> int:
        """Return the number of the order that gives a fragment, which is a new one unless it was requested."""
        if self._requested_fragment != fragment:
            self.request_update(fragment)
        number = self.job.kept_order
        assert number is not None
        self._forget_request()
        return number

    def take_update(self, base_N: Readable, fragment: int, out_F: Writable) -> tuple[Counts, int]:
        """Write a fragment's y - z into the first elements of `out_F`.

        Returns:
            The work since the last update of any fragment, and the steps since the last update of this one.
        """
        pieces = self._tensors.of_fragment(self._fragments, fragment)
        y_F = self._y.get(fragment)
        z_F = _FileVector(self._scratch) if y_F is None else y_F  # z becomes the next y, so it may overwrite this one
        number = self._order_update(fragment)
        with _removed_afterwards(self.job.path / str(number)) as path:
            answer = _check_answer("give", self._folder.await_answer(self.job, "give", number))
            sizes = {path / name: size for name, size in answer.files.items()}
            self._folder.await_files(sizes)
            for rows, values_n in read_rows(sizes, list(pieces)):
                z_n = to_vector_form(rows.name, torch.from_numpy(values_n)).numpy()
                for piece in pieces[rows]:
                    out_F[piece.in_fragment] = _read_y(piece, y_F, base_N) - z_n[piece.in_rows]
                    z_F[piece.in_fragment] = z_n[piece.in_rows]

        if answer.steps < self._counts_at_update.steps or answer.tokens < self._counts_at_update.tokens:
            raise RefusedError("its count of steps or tokens has fallen: each start needs a folder of its own in jobs/")
        if answer.position:
            self._folder.save_position(answer.position)

        work = self._work_since_update(answer)
        self._counts_at_update = answer
        self._y[fragment] = z_F
        self._was_paused_at_update = self._rates_end == 0
        fragment_steps = self._unsent_steps.count(fragment, work.steps)
        self._unsent_steps.note_update(fragment, work.steps)
        return work, fragment_steps

    def reset_statistics(self, base_N: Readable, fragment: int) -> None:
        """Set the running statistics in a fragment to those of a base."""
        pieces = self._tensors.of_fragment(self._fragments, fragment)
        self.set_rows(base_N, [rows for rows in pieces if is_statistic(rows.name)])

    def move_to_base(self, previous_N: Readable, base_N: Readable, changed: Iterable[int]) -> None:
        """Move the job from one base to the next, in which the fragments `changed` differ.

        After secure aggregation has failed, the two bases are the same, and this undoes the steps of the failed update.
        """
        self._forget_request()  # the move may change that fragment, or its update may not be wanted for a while
        for fragment in sorted({*changed, *self._y}):
            self._move_fragment(previous_N, base_N, fragment)
        self._set_fixed()  # an engine may move a buffer that the run's model does not

    @property
    def given_fragments(self) -> list[int]:
        """The fragments of which the job has given an update, and in which it has not been moved onto a base since."""
        return sorted(self._y)

    def move_given_fragment(self, base_N: Readable, fragment: int) -> None:
        """Move the job onto a base in one fragment that it has given, which needs no earlier base."""
        assert fragment in self._y
        self._move_fragment(base_N, base_N, fragment)
        self._set_fixed()

    def _move_fragment(self, previous_N: Readable, base_N: Readable, fragment: int) -> None:
        pieces = self._tensors.of_fragment(self._fragments, fragment)
        y_F = self._y.pop(fragment, None)

        def base_minus_y(rows: TensorRows) -> Tensor:
            change_n = np.zeros(math.prod(rows.shape), np.float32)
            for piece in pieces[rows]:
                np.subtract(base_N[piece.in_vector], _read_y(piece, y_F, previous_N), out=change_n[piece.in_rows])
            return torch.from_numpy(change_n)

        # Running statistics, such as batch norm's, are measurements. Adding their change to a base that has made the
        # same change would overshoot.
        self._send("add", [rows for rows in pieces if not is_statistic(rows.name)], base_minus_y)
        # A job that has paused since its update gets the base's statistics. Otherwise a part of its own would be in the
        # next update too, and so in two secure sums.
        if y_F is not None and self._was_paused_at_update:
            self.reset_statistics(base_N, fragment)

    def losses(self, tokens: Sequence[int] | None = None) -> list[float]:
        """Return the job's loss on each of these tokens, or by default on each piece of its held-out text."""
        return [math.nan if loss is None else loss for loss in self._ask("score", tokens=tokens).losses]

    @contextmanager
    def temporarily_load(self, base_N: Readable) -> Generator[None]:
        """Pause the job, and let it hold a base instead of its own weights for the duration of the context."""
        self.pause()
        self._ask("stash")
        self.load(base_N)
        yield
        self._ask("restore")

    def _set_fixed(self) -> None:
        self._send("set", self._tensors.fixed_rows, lambda rows: self._tensors.fixed[rows.name])

    def _send(self, verb: str, rows: Sequence[TensorRows], values: Callable[[TensorRows], Tensor]) -> None:
        """Write the values of some rows, order the job to `set` or `add` them, and wait for its answer."""
        if not rows:
            return
        dtypes = {name: tensor.dtype for name, tensor in self._tensors.fixed.items()}
        self.job.next_tensors_folder.mkdir(exist_ok=True)
        with _removed_afterwards(self.job.next_tensors_folder) as path:
            self._ask(verb, rows=_row_ranges(rows), files=write_rows(path, rows, values, dtypes))

    def _ask(self, verb: str, **fields: object) -> Answer:
        return _check_answer(verb, self._folder.ask(self.job, verb, **fields))

    def _work_since_update(self, counts: Counts) -> Counts:
        steps = max(0, counts.steps - self._counts_at_update.steps)
        tokens = max(0, counts.tokens - self._counts_at_update.tokens)
        if tokens > MAX_ROUND:  # the limit on round numbers also serves for counts of tokens
            raise RefusedError(f"it counts {tokens:,} tokens for one update, and the most is {MAX_ROUND:,}")
        return Counts(steps=steps, tokens=tokens, loss=counts.loss)


def _check_answer(verb: str, answer: Answer) -> Answer:
    if answer.error:
        raise HandOverError(f"it could not obey `{verb}`: {answer.error}")
    return answer


@contextmanager
def _removed_afterwards(path: Path) -> Generator[Path]:
    """Remove the folder of an order's tensors once that order is done or has failed."""
    # After the node's end the files stay, since the job would wait for them, and then for the next gateway.
    try:
        yield path
    except (OSError, HandOverError, RefusedError):
        remove_tree(path, ignore_errors=True)
        raise
    remove_tree(path, ignore_errors=True)


@contextmanager
def _scratch_errors() -> Generator[None]:
    """Report a failure of the gateway's own disk as such, and not as one of the shared folder."""
    try:
        yield
    except OSError as error:
        raise HandOverError(f"the gateway cannot keep its weights in the state folder: {error.strerror}") from None


def _read_y(piece: Piece, y_F: _FileVector | None, base_N: Readable) -> Vector:
    return base_N[piece.in_vector] if y_F is None else y_F[piece.in_fragment]


def _row_ranges(batch: Sequence[TensorRows]) -> dict[str, tuple[int, int]]:
    return {rows.name: (rows.start, rows.stop) for rows in batch}
