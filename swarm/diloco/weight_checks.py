"""Stops a training loop that has replaced its model's weights, before the change can become this peer's update.

A loop that loads an old checkpoint after `run.wrap` would send the difference to all peers as if it had trained it.
`SwarmOptimizer` therefore makes two checks:

- Before the first step of any loop, the model must still hold the Shared Base exactly. In a user's own loop, the
  model's forward passes may have adjusted it (`forward_watch.py`).
- A user's own loop is also *watched*: a `WeightGuard` looks for loaded weights around each of its steps.

A trainer has one process, or *rank*, for each device. If one rank's check fails, all ranks raise the error together.
"""

from collections.abc import Iterable

from torch import Tensor

from swarm.diloco.forward_watch import ForwardWatch
from swarm.diloco.local_model import LocalModel
from swarm.diloco.ranks import Ranks
from swarm.diloco.weight_guard import WeightGuard
from swarm.errors import ModelError

REPLACED = "the model's weights were replaced after run.wrap"
_REMEDY = (
    "Nothing was handed in: the change would have gone to everybody as this peer's update. Load no weights after "
    "run.wrap, only the optimizer's state, and start the script again. If another optimizer has changed them, wrap all "
    "together: run.wrap(model, [first, second]). If your loop clips or normalises them, do that in a function that you "
    "give to your optimizer's register_step_post_hook before run.wrap. A run begins from weights of your own with "
    "`tapestry found --adopt`"
)


class WeightChecks:
    """The checks on one rank's model. Unless the loop is watched, only `check_first_step` does anything."""

    def __init__(self, model: LocalModel, ranks: Ranks) -> None:
        self._model = model
        self._ranks = ranks
        self._is_first_step_pending = True
        self._guard: WeightGuard | None = None
        self._forward_watch: ForwardWatch | None = None
        """Set while a watched loop has yet to make its first step."""

    @property
    def is_watching(self) -> bool:
        """Whether the loop is watched."""
        return self._guard is not None

    def watch(self, stepped: Iterable[Tensor]) -> None:
        """Start watching the loop, whose optimizers step the parameters `stepped`."""
        self._guard = WeightGuard(self._model.module, self._model.weights, stepped)
        self._forward_watch = ForwardWatch(self._model)

    def stop_watching(self) -> None:
        """Remove all hooks from the model."""
        if self._guard is not None:
            self._guard.close()
        self._guard = None
        self._stop_forward_watch()

    def _stop_forward_watch(self) -> None:
        if self._forward_watch is not None:
            self._forward_watch.close()
        self._forward_watch = None

    def check_first_step(self) -> None:
        """Raise `ModelError` if the loop has made no step yet, and the model no longer holds the Shared Base."""
        if not self._is_first_step_pending:
            return
        changed_name = self._first_edited_tensor()
        if self._ranks.any(condition=changed_name is not None):
            culprit = changed_name or "on another rank"
            raise ModelError(
                f"the model's weights ({culprit} first) were changed after run.wrap, which had loaded the Shared Base "
                f"into them. {_REMEDY}"
            )

        self._is_first_step_pending = False
        if self._guard is not None and self._forward_watch is not None:
            self._guard.exempt(self._forward_watch.adjusted)
        self._stop_forward_watch()

    def _first_edited_tensor(self) -> str | None:
        """Return the first tensor that differs from the base for another reason than the model's forward passes."""
        changed = self._model.inner_steps.changed_tensors()
        watch = self._forward_watch
        if watch is None:
            return next(changed, None)
        watch.look_for_edits()
        if not watch.edited:
            return None
        # A loop may also have undone its edit, as after evaluating a moving average.
        return next((name for name in changed if name in watch.edited), None)

    def before_step(self) -> None:
        """Raise `ModelError` if the weights are known to have been replaced."""
        self.check_first_step()
        if self._guard is None:
            return
        self._guard.before_step()
        # Several ranks must fail together, so they leave this to the collective check before the next update.
        if self._ranks.count == 1 and self._guard.is_known_tripped:
            raise ModelError(f"{REPLACED}. {_REMEDY}")

    def after_step(self) -> None:
        """Let the guard measure the step that was just made."""
        if self._guard is not None:
            self._guard.after_step()

    def on_step_counted(self) -> None:
        """Note that the loop has counted a step, which it may have made without a call of `before_step`."""
        # In a watched loop the first real step checks the weights, and a GradScaler may have skipped this one.
        if self._guard is None:
            self._is_first_step_pending = False
        elif self._forward_watch is not None and self._forward_watch.edited:
            self._stop_forward_watch()  # This loop updates its weights by hand, so no real step may ever come.

    def before_new_base(self) -> None:
        """Look for loaded weights now, because the base will overwrite their traces."""
        if self._forward_watch is not None:
            self._forward_watch.look_for_edits()
        if self._guard is not None:
            self._guard.before_step()

    def after_new_base(self) -> None:
        """Accept the weights of a new base as legitimate."""
        if self._guard is not None:
            self._guard.accept()
        if self._forward_watch is not None:
            self._forward_watch.accept()

    def are_weights_replaced(self) -> bool:
        """Return whether the loop has replaced weights on any rank. Every rank calls this."""
        if self._guard is None:
            return False
        self._guard.before_step()
        return self._ranks.any(condition=self._guard.is_tripped)

    def before_update(self) -> None:
        """Raise `ModelError` if the loop has replaced weights on any rank. Every rank calls this."""
        if self.are_weights_replaced():
            raise ModelError(f"{REPLACED}. {_REMEDY}")
