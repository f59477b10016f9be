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

The gateway does not wait for the job to `set` or `add` rows. The job obeys orders in sequence, so it is enough to
*confirm* that it has done so before any later answer is used.

Every method may raise HandOverError, RefusedError, JobGoneError or OSError. After any of them z is unknown, so the
object is discarded, and the steps with it. That is why no step can count twice.

Shapes: N elements of the model, F of a fragment, n of some rows.
"""

import math
from collections import deque
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from peers.gateway.contract import Answer, Counts, HandOverError, RefusedError, read_rows, write_rows
from peers.gateway.folder import Job, SharedFolder
from peers.gateway.last_steps import LastSteps
from peers.gateway.scratch import FileVector
from peers.gateway.tensors import CheckpointTensors, Piece, TensorRows
from swarm.diloco.layout import from_vector_form, is_statistic, to_vector_form
from swarm.net.wire import MAX_ROUND
from swarm.node.training.short_updates import UnsentSteps
from swarm.platform.files import remove_tree
from swarm.vector.grid import Fragments, Readable, Vector, Writable

BACKGROUND_BYTES = 2**26
"""A job reads a change of this size or more while it trains on. A smaller one is not worth a step's delay."""
_MAX_UNCONFIRMED = 2


class JobWeights:
    """The gateway's handle on one job's weights, from the time when that job loads a Shared Base."""

    def __init__(
        self,
        folder: SharedFolder,
        job: Job,
        tensors: CheckpointTensors,
        fragments: Fragments,
        scratch: Path,
        last_steps: LastSteps,
        on_load: Callable[[float], None],
    ) -> None:
        """Pause the job, and check that it has the run's tensors.

        Args:
            last_steps: Those of earlier jobs, which go into this job's updates.
            on_load: Called during `load` with the share of the base that is loaded.
        """
        self.job = job
        self._folder = folder
        self._tensors = tensors
        self._fragments = fragments
        self._scratch = scratch
        self._last_steps = last_steps
        self._on_load = on_load
        self._unconfirmed = deque[tuple[str, int]]()
        """The verb and number of each order to `set` or `add` whose answer has not been read."""
        self._y: dict[int, FileVector] = {}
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
        answer = folder.ask(
            job, "check", shapes=shapes, fixed=list(tensors.fixed), position=folder.position(), takes_last_steps=True
        )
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
        return self._unsent_steps.count(fragment, self.new_work.steps) + self._last_steps.count(fragment)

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
        """Load a base into a paused job. It reads one fragment's worth while the gateway writes the next."""
        for batch in self._tensors.in_batches(self._fragments.grid(0).elements):
            self.set_rows(base_N, batch)
            self._on_load(batch[-1].in_vector.stop / base_N.size)
        self._set_fixed()
        self.confirm()

    def set_rows(self, base_N: Readable, batch: Sequence[TensorRows]) -> None:
        """Overwrite some of the job's rows with their values in a base."""
        self._send("set", batch, lambda rows: from_vector_form(rows.name, torch.tensor(base_N[rows.in_vector])))

    def request_update(self, fragment: int) -> None:
        """Order the job to give a fragment after its current step, so that `take_update` will not have to wait."""
        self.job.kept_order = self._order_give(list(self._tensors.of_fragment(self._fragments, fragment)))
        self._requested_fragment = fragment
        self._requested_steps = self.fragment_steps(fragment)

    def _order_give(self, rows: Sequence[TensorRows]) -> int:
        """Order the job to save some rows, and return the order's number."""
        self.job.next_tensors_folder.mkdir(exist_ok=True)
        self.job.order("give", rows=_row_ranges(rows))
        return self.job.last_order

    def _await_given(self, number: int) -> tuple[Answer, list[Path]]:
        """Wait until the files of an order to `give` are whole, and return them with its answer."""
        self.confirm(before=number)
        answer = _check_answer("give", self._folder.await_answer(self.job, "give", number))
        if answer.steps < self._counts_at_update.steps or answer.tokens < self._counts_at_update.tokens:
            raise RefusedError("its count of steps or tokens has fallen: each start needs a folder of its own in jobs/")
        sizes = {self.job.path / str(number) / name: size for name, size in answer.files.items()}
        self._folder.await_files(sizes)
        return answer, list(sizes)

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
        """Write a fragment's y - z into the first elements of `out_F`, with any last steps of earlier jobs.

        Returns:
            The work since the last update of any fragment, and the steps since the last update of this one.
        """
        pieces = self._tensors.of_fragment(self._fragments, fragment)
        y_F = self._y.get(fragment)
        z_F = FileVector(self._scratch) if y_F is None else y_F  # z becomes the next y, so it may overwrite this one
        number = self._order_update(fragment)
        with _removed_afterwards(self.job.path / str(number)):
            answer, paths = self._await_given(number)
            last_N, last_steps, last_work = self._last_steps.take(fragment)
            for rows, values_n in read_rows(paths, list(pieces)):
                z_n = to_vector_form(rows.name, torch.from_numpy(values_n)).numpy()
                for piece in pieces[rows]:
                    update_n = _read_y(piece, y_F, base_N) - z_n[piece.in_rows]
                    if last_N is not None:
                        update_n += last_N[piece.in_vector]
                    out_F[piece.in_fragment] = update_n
                    z_F[piece.in_fragment] = z_n[piece.in_rows]

        if answer.position:
            self._folder.save_position(answer.position)

        work = self._work_since_update(answer)
        self._counts_at_update = answer
        self._y[fragment] = z_F
        self._was_paused_at_update = self._rates_end == 0
        fragment_steps = self._unsent_steps.count(fragment, work.steps)
        self._unsent_steps.note_update(fragment, work.steps)
        return _add_work(work, last_work), fragment_steps + last_steps

    def keep_last_steps(self, base_N: Readable, round_number: int) -> None:
        """Fetch all weights of a job that is leaving, let it go, and keep y - z for the updates of the next job."""
        self.pause()
        self._forget_request()
        batches = list(self._tensors.in_batches(self._fragments.grid(0).elements))
        numbers = [self._order_give(batch) for batch in batches]
        self.job.kept_order = numbers[0]
        # Nothing is read until the job has written everything, because its GPUs wait for the folder.
        given = [self._await_given(number) for number in numbers]
        answer, _ = given[0]
        if answer.position:
            self._folder.save_position(answer.position)
        work = self._work_since_update(answer)
        self._folder.dismiss(self.job)

        change_N = FileVector(self._scratch)
        for number, batch, (_, paths) in zip(numbers, batches, given, strict=True):
            with _removed_afterwards(self.job.path / str(number)):
                for rows, z_n in read_rows(paths, batch):
                    change_N[rows.in_vector] = base_N[rows.in_vector] - z_n
            self._folder.hear_node()

        steps: list[int] = []
        all_work = work
        for fragment in range(self._fragments.count):
            earlier_N, earlier_steps, earlier_work = self._last_steps.take(fragment)
            self._complete_change(change_N, base_N, fragment, earlier_N)
            steps.append(self._unsent_steps.count(fragment, work.steps) + earlier_steps)
            all_work = _add_work(all_work, earlier_work)
        # Running statistics are measurements, which the next job makes for itself.
        for rows in self._tensors.shared:
            if is_statistic(rows.name):
                change_N[rows.in_vector] = np.zeros(math.prod(rows.shape), np.float32)
        self._last_steps.keep(change_N, steps, all_work, round_number)

    def _complete_change(
        self, change_N: FileVector, base_N: Readable, fragment: int, earlier_N: FileVector | None
    ) -> None:
        """Turn base - z into y - z in one fragment, and add the last steps of earlier jobs."""
        y_F = self._y.get(fragment)
        for in_vector, in_fragment in self._fragments.chunk_slices(fragment):
            if y_F is not None:
                change_N[in_vector] = np.add(change_N[in_vector], y_F[in_fragment] - base_N[in_vector])
            if earlier_N is not None:
                change_N[in_vector] = change_N[in_vector] + earlier_N[in_vector]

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
        """Write the values of some rows, and order the job to `set` or `add` them."""
        if not rows:
            return
        while len(self._unconfirmed) >= _MAX_UNCONFIRMED:
            self._confirm_oldest()

        dtypes = {name: tensor.dtype for name, tensor in self._tensors.fixed.items()}
        path = self.job.next_tensors_folder
        path.mkdir(exist_ok=True)
        with _removed_after_failure(path):
            files = write_rows(path, rows, values, dtypes)
            in_background = verb == "add" and sum(files.values()) >= BACKGROUND_BYTES
            self.job.order(verb, rows=_row_ranges(rows), files=files, in_background=in_background)
        self._unconfirmed.append((verb, self.job.last_order))

    def confirm(self, before: float = math.inf) -> None:
        """Wait until the job has set or added all rows that it was sent, in the orders below a number."""
        while self._unconfirmed and self._unconfirmed[0][1] < before:
            self._confirm_oldest()

    def confirm_answered(self) -> None:
        """Confirm what the job has already answered. That frees the folder, and shows a failure that has paused it."""
        while self._unconfirmed and self.job.has_answered(self._unconfirmed[0][1]):
            self._confirm_oldest()

    def _confirm_oldest(self) -> None:
        verb, number = self._unconfirmed.popleft()
        with _removed_afterwards(self.job.path / str(number)):
            _check_answer(verb, self._folder.await_answer(self.job, verb, number))

    def _ask(self, verb: str, **fields: object) -> Answer:
        self.confirm()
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


def _add_work(work: Counts, earlier: Counts) -> Counts:
    tokens = min(MAX_ROUND, work.tokens + earlier.tokens)
    return Counts(steps=work.steps + earlier.steps, tokens=tokens, loss=work.loss)


@contextmanager
def _removed_after_failure(path: Path) -> Generator[None]:
    """Remove the folder of an order's tensors if that order fails."""
    # After the node's end the files stay, since the job would wait for them, and then for the next gateway.
    try:
        yield
    except OSError, HandOverError, RefusedError:
        remove_tree(path, ignore_errors=True)
        raise


@contextmanager
def _removed_afterwards(path: Path) -> Generator[None]:
    """Remove the folder of an order's tensors once that order is done or has failed."""
    with _removed_after_failure(path):
        yield
    remove_tree(path, ignore_errors=True)


def _read_y(piece: Piece, y_F: FileVector | None, base_N: Readable) -> Vector:
    return base_N[piece.in_vector] if y_F is None else y_F[piece.in_fragment]


def _row_ranges(batch: Sequence[TensorRows]) -> dict[str, tuple[int, int]]:
    return {rows.name: (rows.start, rows.stop) for rows in batch}
