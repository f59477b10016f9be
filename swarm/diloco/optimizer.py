"""The optimizer that a training loop steps: it makes inner steps, and takes part in a round whenever one is due.

`diloco`    the inner optimizer steps; the update is base - weights (the pseudo-gradient)
`gradient`  gradients are accumulated; the update is their mean, and the outer rule is the optimizer

A round has a planned length, by the charter's clock or its token target. It is due when no further step fits,
however many steps this machine has made. Without either it is due after H steps.

Both modes then wait for the new Shared Base and go on from it. Where the charter says that nobody waits, the loop goes
on at once, and takes the new base under its steps later. Buffers are shared if the charter has them (`buffers.py`).

A user's own loop is also watched for weights that it has not trained (`weight_guard.py`), and hands over its last steps
if it ends before the run does (`last_steps.py`).
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, SupportsFloat, TypeVar

import numpy as np
import torch
from msgspec.structs import replace
from torch import nn
from torch.utils.hooks import RemovableHandle

from swarm.charter.manifest import RateDecay, Reduce, Training
from swarm.clock import process_s
from swarm.diloco.buffers import Buffers
from swarm.diloco.hyperparameters import follow_outer_step
from swarm.diloco.inner_steps import InnerSteps, copy_from_first
from swarm.diloco.last_steps import LastSteps, RoundWait
from swarm.diloco.optimizer_list import hookable_parts
from swarm.diloco.pace import RunTokenEstimate, StepPace
from swarm.diloco.parameters import add_gradients, drop_gathered_weights, shared_parameters
from swarm.diloco.ranks import ALONE, Ranks
from swarm.diloco.scoring import scored, temporarily_load
from swarm.diloco.weight_guard import WeightGuard
from swarm.errors import ModelError, NetworkError
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import (
    Account,
    Base,
    Finish,
    FromNode,
    GoOn,
    Idle,
    Release,
    Released,
    Score,
    Stop,
    TrainerHello,
    UpdateMade,
)
from swarm.node.training.shared_vectors import SharedVectors
from swarm.sovereignty.privacy import Receipt
from swarm.vector.flatten import check_length, places, put, schema, schema_digest
from swarm.vector.grid import Fragments, Grid, Readable, Vector
from swarm.vector.outer import OuterStep
from swarm.vector.stored import StoredVector

T = TypeVar("T")

_log = logging.getLogger("tapestry")
_POLL_S = 0.2
_UNCOUNTED_STEPS_WARNING = 100
"""So many steps of the inner optimizers without `count_step` are no longer one iteration of a loop."""
_REPLACED = "the model's weights were replaced after run.wrap"
_REMEDY = (
    "Nothing was handed in: the change would have gone to everybody as this peer's update. Load no weights after "
    "run.wrap, only the optimizer's state, and start the script again. If another optimizer has changed them, wrap all "
    "together: run.wrap(model, [first, second]). If your loop clips or normalises them, do that in a function that you "
    "give to your optimizer's register_step_post_hook before run.wrap. A run begins from weights of your own with "
    "`tapestry found --adopt`"
)


class SwarmOptimizer(torch.optim.Optimizer):
    """Wraps one or several inner optimizers; works with `torch.optim.lr_scheduler`, `GradScaler` and HF `Trainer`."""

    def __init__(
        self,
        model: nn.Module,
        inner: torch.optim.Optimizer,
        end: TrainerEnd,
        shared: SharedVectors,
        training: Training,
        chunk_elements: int = Reduce().chunk_elements,
        ranks: Ranks = ALONE,
        named: Mapping[str, torch.Tensor] | None = None,
        buffers: Buffers | None = None,
    ) -> None:
        """Shakes hands with the node and loads the Shared Base into `model`: blocks until the base is there.

        Each of several ranks makes an optimizer, and `end` is then a `RankedEnd`. `named` has the parameters that are
        the run's vector (`swarm.diloco.parameters`); by default, all of the model's. It includes `buffers.copies`.

        Raises:
            NetworkError: the node process has ended.
            ModelError: several ranks cannot train like this.
        """
        self.inner = inner
        self.__setstate__({"defaults": dict(inner.defaults)})  # torch's constructor would make groups of its own
        self._model = model
        self._buffers = buffers or Buffers()
        self._ranks = ranks
        self._named = named = shared_parameters(model) if named is None else named
        self._weights = places(named)
        self._copied = [place for place in self._weights if not place.is_shard]
        """Parameters that every rank has whole: the first rank makes the update of them."""
        ours = self._weights if ranks.is_first else [place for place in self._weights if place.is_shard]
        if ranks.count > 1 and training.mode == "gradient":
            raise ModelError("runs of mode `gradient` are for one device: start one rank (`join --devices 1`)")
        self._end, self._shared, self._training = end, shared, training
        self._gradient_N = np.zeros(shared.grid.elements, np.float32) if training.mode == "gradient" else None
        whole = Grid(shared.grid.elements, chunk_elements)
        self._fragments = Fragments(whole, training.fragments, training.fragment_layout)
        self._base_N = StoredVector.zeros(shared.grid, shared.bases)
        """The newest base that the node has given."""
        self._inner_steps = InnerSteps(ours, self._base_N, self._fragments)
        self._round = self._scored_round = 0
        self._is_awaited = False
        """Whether the node waits for this round's update."""
        self._is_called = False
        """Whether the node wants the update after the current step."""
        self._pace = StepPace(training, ranks)
        self.least_tokens: int | None = None
        """Set this to the tokens of your smallest step if your loop shortens its last step to `tokens_left`."""
        self.receipt: Callable[[int], Receipt] | None = None
        """Under differential privacy, a function that returns the privacy accounting for an update's step count."""
        self.score_with: Callable[[nn.Module], float] | None = None
        """A function that returns the model's held-out loss, for votes on new bases. With None, the peer abstains."""
        self.score_pieces_with: Callable[[nn.Module], Sequence[float]] | None = None
        """Replaces `score_with`, and returns a loss for each piece of the data so that votes can allow for noise.

        If it returns no losses, the peer abstains.
        """
        self.before_update: Callable[[], None] | None = None
        """Called before an update leaves. Save the data loader's position here, so that no restart repeats it."""
        self.handed_over: Callable[[], None] | None = None
        """Called after an update is handed over and before any wait for the next base, between two inner steps."""
        self.at_final_base: Callable[[], None] = lambda: None
        """Called with the run's final model as the base, while the last record waits for its score."""
        self.is_finished = False
        """True once the node has stopped: the model then holds the final Shared Base."""
        self.final_round = 0
        self._count = RunTokenEstimate()
        self.lr_decay = RateDecay()
        """How the built-in trainer's learning rate falls, by the rules in force."""
        self.inner_lr = training.inner_lr
        """The peak rate, by the rules in force. An adaptive outer schedule raises it in a large swarm."""
        self.outer_step: OuterStep | None = None
        """The settings of the last adaptive outer step, which adjust the inner weight decay and momentum."""
        self.is_interrupted = False
        """Whether a person has asked the loop to end."""
        self._is_unstepped = True
        """Whether the weights must still be those that this constructor loads."""
        self._guard: WeightGuard | None = None
        self._hooks: list[RemovableHandle] = []
        self._is_in_step = False
        self._uncounted_steps = 0
        self._has_stepped_alone = False
        """Whether the loop has made a step since it was finished."""
        self._account = Account()
        self._last_update: UpdateMade | None = None
        """The last update that had steps."""
        self._sent_s: float | None = None
        self._last_round_trip_s = 0.0
        """Seconds from the last update to the base that followed it."""
        self._last_steps: LastSteps | None = None
        """Set once the loop has ended by itself."""
        end.send(TrainerHello(schema_digest(schema(named.items()))))
        self._wait()

    # Groups and state are the inner optimizer's own, so that schedulers reach it. Loading a state replaces both.

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return self.inner.param_groups

    @param_groups.setter
    def param_groups(self, groups: list[dict[str, Any]]) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        self.inner.param_groups = groups

    @property
    def state(self) -> Any:
        return self.inner.state

    @state.setter
    def state(self, state: Any) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        self.inner.state = state

    @property
    def round(self) -> int:
        """The round being trained for."""
        return self._round

    @property
    def training(self) -> Training:
        """The charter's training settings."""
        return self._training

    @property
    def base_N(self) -> Vector:
        """A whole copy of the newest Shared Base."""
        return self._base_N[:].copy() if self._base_N.grid.chunks == 1 else self._base_N[:]

    @property
    def stored_base_N(self) -> Readable:
        """The newest Shared Base, without a copy. It can be read until the optimizer takes the next one."""
        return self._base_N

    @property
    def steps(self) -> int:
        """Inner steps since the last update."""
        return self._pace.steps

    @property
    def tokens_on_record(self) -> int:
        """Tokens of all peers before this round, if the schedule follows them."""
        return self._count.on_record

    @property
    def tokens_of_run(self) -> int:
        """The tokens on record, and an estimate of those that all peers have trained on since."""
        return self._count.estimate(self._pace.counted)

    @property
    def tokens_left(self) -> int | None:
        """Tokens that fit into the rest of this round at the latest pace; None if nothing limits the next step."""
        return self._pace.tokens_left() if self._is_awaited else None

    @property
    def sums_gradients(self) -> bool:
        """Whether gradients are added up until a round, and the inner optimizer makes no step."""
        return self._gradient_N is not None

    def of_base(self, look: Callable[[nn.Module], T]) -> T | None:
        """Calls `look` with the newest Shared Base in the model, without the steps on top of it.

        In a run with fragments, this happens for only one round of each pass over them. Other rounds return None.
        """
        count, scored_round = self._fragments.count, self._scored_round
        if self._round > scored_round and (self._round - 1) // count == (scored_round - 1) // count:
            return None
        self._scored_round = self._round
        if self.steps == 0 and count == 1 and self._is_awaited:
            try:
                return look(self._model)
            finally:
                drop_gathered_weights(self._model)
        with temporarily_load(self._model, self._weights, self._base_N, self._buffers):
            return look(self._model)

    def report(self, *, tokens: int, loss: float | SupportsFloat) -> None:
        """Counts the tokens of the coming step and shows its loss; without this call a step counts as one token.

        Every rank reports its own tokens, and the first one's loss is shown.

        Args:
            loss: a number or a scalar tensor. A tensor synchronises with its device only when the loss is shown.
        """
        self._pace.report(tokens, loss)

    def step(self, closure: Callable[[], float] | None = None) -> Any:
        """Makes one inner step, and takes part in a round if one is due.

        Once `is_finished`, it makes inner steps only, and warns that they are not shared.

        Raises:
            ModelError: the loop has loaded weights since `run.wrap`.
            NetworkError: the node process has ended.
            KeyboardInterrupt: Ctrl+C has stopped this peer, but the loop has ignored `is_finished`.
        """
        self._before_inner_step()
        self._is_in_step = True
        try:
            if self._gradient_N is None or self.is_finished:
                loss = self.inner.step() if closure is None else self.inner.step(closure)  # not all take a closure
            else:
                with torch.enable_grad():
                    loss = None if closure is None else closure()
        finally:
            self._is_in_step = False
        if self._guard is not None:
            self._guard.after_step()
        self.count_step()
        return loss

    def count_step(self) -> None:
        """Call this instead of `step`, once in each iteration, if your loop steps the wrapped optimizers itself.

        Raises:
            ModelError: the loop has loaded weights since `run.wrap`.
            NetworkError: the node process has ended.
        """
        if self.is_finished:
            return
        self._uncounted_steps = 0
        # In a watched loop the first real step checks the weights, and a GradScaler may have skipped this one.
        if self._guard is None:
            self._is_unstepped = False
        if self._gradient_N is not None:
            add_gradients(self._weights, self._gradient_N)
        self._pace.count_step()
        with suppress(NetworkError):  # a node may have said `Stop` and ended during a long step; else `poll` raises
            if (progress := self._pace.progress(self._round)) is not None:
                self._end.send(progress)
        while not self.is_finished and (message := self._end.poll()) is not None:
            self._hear(message)
        self._hand_over_if_due()

    def idle(self, seconds: float) -> bool:
        """Waits up to `seconds` for the node while your loop cannot train. Returns False once the node has stopped.

        Earlier steps are still handed over when an update is due. If there are none, rounds go on without this peer.

        Raises:
            NetworkError: the node process has ended.
        """
        if (message := self._end.wait(seconds)) is not None:
            self._hear(message)
        if self.steps:
            self._hand_over_if_due()
        self._pace.skip_wait()
        return not self.is_finished

    def _hand_over_if_due(self) -> None:
        if not self.is_finished and self._is_awaited and (self._is_called or self._pace.is_due(self.least_tokens)):
            self._hand_over()

    def sit_out(self) -> None:
        """Ends this peer's steps in this round: hands the update over when other peers do, and follows the next base.

        Raises:
            ModelError: something else has changed the weights since the optimizer was made.
            NetworkError: the node process has ended.
        """
        self._require_the_base()
        message = self._end.wait(self._pace.left_s() if self._is_awaited else None)
        if message is not None:
            self._hear(message)
        if not self.is_finished and self._is_awaited and (message is None or self._is_called):
            self._hand_over()

    def zero_grad(self, set_to_none: bool = True) -> None:
        self.inner.zero_grad(set_to_none)

    def state_dict(self) -> dict[str, Any]:
        return self.inner.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.inner.load_state_dict(state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        self.inner.add_param_group(param_group)

    def finish(self, *, is_secure: bool) -> None:
        """Hands over the last steps of a loop that has ended, waits for their round, and loads the Shared Base.

        Warns if the base lacks those steps. Every rank calls this.

        Args:
            is_secure: whether the run uses secure aggregation.
        """
        if self.is_finished:
            if self._has_stepped_alone:
                self.restore_base()
            return
        if self._uncounted_steps:
            self._pace.count_step()
        last_steps = LastSteps(self._fragments, self._pace.counted, self._last_update, is_secure=is_secure)
        self._last_steps = last_steps
        if self._last_update is not None and not self._is_awaited:
            last_steps.sent(self._last_update.round)
        try:
            self._hand_over_last_steps(last_steps)
        except NetworkError as error:
            last_steps.fail(str(error))
        except KeyboardInterrupt:
            last_steps.fail("Ctrl+C has ended the wait for their round")
            raise
        finally:
            if not self.is_finished:
                self._end_at(self._round - 1)
                with suppress(NetworkError):
                    self._end.send(Idle(is_idle=True))  # no round may wait for this loop
            if self._ranks.is_first:
                last_steps.warn(self.final_round)

    def restore_base(self) -> None:
        """Loads the newest Shared Base into the model, in place of all that has changed it since."""
        drop_gathered_weights(self._model)
        put(self._base_N, self._weights)
        self._buffers.write()
        self._has_stepped_alone = False

    def watch_loop(self) -> None:
        """Begins to watch a user's loop, which may load weights, or step the inner optimizers itself."""
        stepped = (parameter for group in self.param_groups for parameter in group["params"])
        self._guard = WeightGuard(self._model, self._weights, stepped)
        for part in hookable_parts(self.inner):
            self._hooks.append(part.register_step_pre_hook(self._before_direct_step))
            self._hooks.append(part.register_step_post_hook(self._after_direct_step))

    def release_loop(self) -> None:
        """Removes all hooks when the loop leaves the run. Later steps are the loop's own affair."""
        for hook in self._hooks:
            hook.remove()
        if self._guard is not None:
            self._guard.close()
        self._guard, self._has_stepped_alone = None, True

    def _before_direct_step(self, *_: object) -> None:
        if not self._is_in_step:
            self._before_inner_step()

    def _after_direct_step(self, *_: object) -> None:
        if self._is_in_step or self._guard is None or self.is_finished:
            return
        self._guard.after_step()
        self._uncounted_steps += 1
        if self._uncounted_steps == _UNCOUNTED_STEPS_WARNING:
            _log.warning(
                "this loop steps its own optimizers and takes part in no round: step the optimizer that run.wrap has "
                "returned, or call its count_step() once in each iteration"
            )

    def _before_inner_step(self) -> None:
        """Checks the weights, and applies the run's limits to what the loop's schedules have set."""
        if self.is_finished:
            self._warn_of_step_alone()
            return
        self._require_the_base()
        if self._guard is not None:
            self._guard.before_step()
            # Several ranks must fail together, which they do before the next update.
            if self._ranks.count == 1 and self._guard.is_known_tripped:
                raise ModelError(f"{_REPLACED}. {_REMEDY}")
        follow_outer_step(self.param_groups, self.outer_step)

    def _warn_of_step_alone(self) -> None:
        if self.is_interrupted:
            raise KeyboardInterrupt
        if not self._has_stepped_alone and self._ranks.is_first:
            _log.warning(
                "this peer has finished with round %d, so further steps are not shared, and leaving the run puts the "
                "Shared Base back into the model. End the loop when optimizer.is_finished. To train on alone, leave "
                "the run first",
                self.final_round,
            )
        self._has_stepped_alone = True

    def _has_foreign_weights(self) -> bool:
        """Whether the loop has replaced weights on any rank."""
        if self._guard is None:
            return False
        self._guard.before_step()
        return self._ranks.any(condition=self._guard.is_tripped)

    def _hand_over_last_steps(self, last_steps: LastSteps) -> None:
        """Follows the node until no step is left to hand over or to wait for, or until a wait has taken too long."""
        if self._has_foreign_weights():
            last_steps.give_up(f"{_REPLACED}, so nothing more was handed in")
        wait = self._round_wait()
        while not self.is_finished:
            if self._ranks.any(condition=self.is_interrupted):
                last_steps.fail("Ctrl+C has ended the wait for their round")
                return
            message = self._end.wait(0.0 if self._is_awaited else _POLL_S)
            if message is not None:
                self._obey(message)
            elif self._is_awaited:
                tokens = last_steps.next_update(self._round, self._account)
                if tokens is None:
                    return
                wait = self._round_wait()
                self._send_update(tokens)
            elif self._ranks.broadcast(wait.is_over(process_s())):
                last_steps.fail(wait.timeout_cause)
                return
            elif self._ranks.is_first:
                wait.show_progress(process_s())

    def _round_wait(self) -> RoundWait:
        # Where rounds are counted in steps or tokens, the other peers make the rest of theirs first.
        others_s = 0.0 if self._training.due == "seconds" else self._pace.left_s()
        limit_s = others_s + self._account.round_limit_s + self._last_round_trip_s
        return RoundWait(self._round, process_s(), limit_s)

    def _end_at(self, final_round: int) -> None:
        self.restore_base()
        self.is_finished = True
        self.final_round = final_round

    def _require_the_base(self) -> None:
        """Checks before the first step that the model holds the base: no old checkpoint may become an update.

        Raises:
            ModelError: something else has changed the weights.
        """
        if not self._is_unstepped:
            return
        changed = self._inner_steps.first_changed()
        if self._ranks.any(condition=changed is not None):
            first = changed or "on another rank"
            raise ModelError(
                f"the model's weights ({first} first) were changed after run.wrap, which had loaded the Shared Base "
                f"into them. {_REMEDY}"
            )
        self._is_unstepped = False

    def _hand_over(self) -> None:
        """Hands the update over; then waits for the next base, if the charter says so."""
        if self._has_foreign_weights():
            raise ModelError(f"{_REPLACED}. {_REMEDY}")
        self._send_update()
        if self._training.waits:
            self._wait()

    def _send_update(self, tokens: int | None = None) -> None:
        """Gives the node this round's update. It counts for `tokens`, or by default for those of its steps."""
        update_F, goes_on = self._shared.update_F, not self._training.waits
        self._buffers.read()
        if self.steps:
            self._buffers.warn_of_unshared()
        if self._gradient_N is None:
            self._inner_steps.take_update(self._fragments.of_round(self._round), update_F, keeps_training=goes_on)
        else:
            self._gradient_N /= np.float32(max(1, self.steps))
            update_F[:] = self._gradient_N
        receipt = None if self.receipt is None else self.receipt(self.steps)
        made = self._pace.update_made(self._round, self.least_tokens, receipt)
        if tokens is not None:
            made = replace(made, tokens=tokens)
        if made.steps:
            self._last_update = made
        self._is_awaited, self._count.handed_over = False, self._pace.counted
        self._ranks.wait()  # until every rank has written its part
        if self.before_update is not None:
            self.before_update()
        self._end.send(made)
        self._sent_s = process_s()
        if self.handed_over is not None:
            self.handed_over()
        self._start_counting()

    def _wait(self) -> None:
        """Waits until there is a reason to make steps, or the run ends."""
        while True:
            message = self._end.receive()
            if isinstance(message, GoOn):
                self._inner_steps.resume()
                self._start_counting()
                return
            self._obey(message)
            if isinstance(message, Base | Stop):
                return

    def _hear(self, message: FromNode) -> None:
        """Acts on what the node says between two steps."""
        self._obey(message)
        if isinstance(message, Release):
            self._wait()  # another base comes at once, or the end: a step may be long

    def _obey(self, message: FromNode) -> None:
        match message:
            case Base():
                self._follow(message)
            case Release():
                self._is_awaited = False
                self._end.send(Released())
            case Finish(round_number):
                self._is_called = round_number == self._round
            case Score(number, table):
                candidate = temporarily_load(self._model, self._weights, self._shared.base(table), self._buffers)
                self._end.send(scored(number, candidate, self.score_pieces_with, self.score_with))
            case Stop():
                self._base_N = self._shared.base(message.table)
                self._end_at(message.round)
                if self._last_steps is not None:
                    self._last_steps.settle(message.account)
            case _:
                pass  # the message crossed one of ours on its way

    def _follow(self, base: Base) -> None:
        """Takes a new base. Hands the update over at once if the steps that stay on top of it are enough."""
        self._account = base.account
        if self._sent_s is not None:
            self._last_round_trip_s, self._sent_s = process_s() - self._sent_s, None
        if self._guard is not None:
            self._guard.before_step()  # the base would cover the traces of a load
        if base.is_fresh:
            self.state.clear()
        self._base_N = self._shared.base(base.table)
        check_length(self._named, self._base_N)
        drop_gathered_weights(self._model)
        has_begun = self.steps > 0 or (self._round > 0 and self._fragments.count > 1)
        if base.keeps and has_begun and self._gradient_N is None:
            changed = self._fragments.changed(self._round, base.round - 1)
            self._buffers.read()
            self._inner_steps.follow(self._base_N, changed)
            copy_from_first(self._copied, self._ranks)
            # Statistics are measurements. Their change on top of a base that has made the same change would overshoot.
            # A trainer that has waited made none, and its last ones must not recur in a second secure sum.
            self._buffers.write(statistics=self._training.waits and not self.steps)
        else:
            self._inner_steps.begin(self._base_N)
            put(self._base_N, () if self._ranks.is_first else self._copied)
            self._buffers.write()
        if self._guard is not None:
            self._guard.accept()
        self._ranks.wait()  # the first rank's next message lets the node drop the older base
        if not (base.keeps and self.steps):
            self._start_counting()
        is_unscored = base.is_final and not self._round  # this is the constructor, so no loop can have scored yet
        self._round, self.lr_decay, self.outer_step = base.round, base.lr_decay, base.outer_step
        self.inner_lr = base.inner_lr or self._training.inner_lr
        self.inner_lr *= base.outer_step.inner_lr_factor if base.outer_step else 1
        follow_outer_step(self.param_groups, base.outer_step)
        self._count.follow(base.round, base.tokens)
        self._pace.begin_round(base.seconds, base.since_s)
        self._is_awaited, self._is_called = True, False
        if base.is_final:
            self._scored_round = base.round
            self.at_final_base()
        if self._last_steps is not None:
            self._last_steps.follow(base)
            return
        may_be_empty = self.receipt is None and not is_unscored  # a receipt for no steps means a spent privacy budget
        if (base.seconds == 0.0 and may_be_empty) or (self.steps and self._pace.is_due(self.least_tokens)):
            self._hand_over()

    def _start_counting(self) -> None:
        self._pace.restart()
        if self._gradient_N is not None:
            self._gradient_N[:] = 0
