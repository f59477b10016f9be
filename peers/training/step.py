"""The built-in trainer's inner step, without a node. The trainer, the benchmarks and the checks of memory all run it.

    step = InnerStep(model_for(config_json), training, probe())
    step.compile()
    loss = step(tokens_BL)

On fake tensors, pass a device of the kind "cpu" with a card's memory, a `precision`, and `Ranks(0, count)` over torch's
`fake` process group. `step.accumulator.setting = (1, True)` is the setting that needs least.

Shapes: B sequences of L tokens each, plus the token to predict.
"""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, TypeVar

from torch import Tensor

from peers.machine.accelerator import Device, Precision, Rung
from peers.machine.device import NoMemoryError
from peers.machine.device_memory import keep_within_free
from peers.machine.needs import cpu_micro_batch
from peers.models.loss import Loss, loss_for
from peers.models.model import build
from peers.models.packing import after_bos, within_documents
from peers.models.weights import weightless
from peers.training.accumulation import Accumulator, computes_activations_twice
from peers.training.attempts import require, require_room
from peers.training.compiling import Compiling
from peers.training.frozen_weights import FrozenWeights
from peers.training.inner_optimizer import States, inner_optimizer
from peers.training.lean import make_lean
from peers.training.sharding import shard
from peers.training.updating import Updater
from swarm.charter.manifest import Training
from swarm.diloco.ranks import ALONE, Ranks

_PROBES_BYTES = 2**17
"""For the trial steps by which `inner_optimizer` chooses its kernels: all ranks must choose alike."""
T = TypeVar("T")


def model_for(config_json: str, *, is_cut: bool = False, rung: Rung = "float32") -> Any:
    """A model to give to `InnerStep`; without weights unless all of it is to be float32. Raises ModelError."""
    with weightless() if is_cut or rung != "float32" else nullcontext():
        return build(config_json)


@dataclass(frozen=True, kw_only=True)
class StepOptions:
    """All that decides a step, besides the charter and the device."""

    ranks: Ranks = ALONE
    is_cut: bool = False
    """Whether each rank gets a part of the model (FSDP) instead of all of it."""
    rung: Rung = "float32"
    inner_state: States = "full"
    precision: Precision | None = None
    """By default the device's own choice."""
    boundary: int | None = None
    """The token that ends a document, if attention stays inside documents."""
    bos: int | None = None
    """The token that begins every sequence, if any."""
    frozen: FrozenWeights | None = None
    """Of an adapter run."""


class InnerStep:
    """A model on its device, with its loss and its inner optimizer. All ranks make the same calls."""

    def __init__(
        self,
        model: Any,
        training: Training,
        device: Device,
        options: StepOptions = StepOptions(),
        on_change: Callable[[int, str], None] = lambda micro_batch, reason: None,
    ) -> None:
        """Moves the model to the device.

        Args:
            on_change: called with the micro-batch and the cause whenever the passes change.

        Raises:
            NoMemoryError: the model does not fit. The same model may be given again.
            DeviceError: 8-bit states do not work on this device.
        """
        ranks, frozen = options.ranks, options.frozen
        precision = options.precision or (device.precision if frozen is None else frozen.precision)
        self.model, self.training, self.device, self.options = model, training, device, options
        self.rows = training.batch_size // ranks.count
        """This rank's sequences of each batch."""

        def place() -> None:
            if options.is_cut:
                shard(model, device.kind, precision, ranks)
            elif options.rung == "lean":
                make_lean(model, device.kind)
            else:
                model.to(device.kind)

        keep_within_free(device)
        if frozen is None:
            require("the model", place, device, ranks)
        else:
            frozen.place()
        require_room("the model", _PROBES_BYTES, device, ranks)
        model.train()
        is_short = frozen is not None and frozen.computes_twice and device.kind == "cpu"
        is_widened = options.rung == "lean" and precision == "fp32"  # autograd would keep a float32 copy of the model
        # Under FSDP each micro-batch gathers the model, so few large ones are faster.
        if options.is_cut or is_short or is_widened:
            computes_activations_twice(model)
        self.inner = inner_optimizer(model, training, options.inner_state, device, ranks)
        loss = self._loss(router=training.router_loss)
        self.loss_of_text = self._loss(router=False) if training.router_loss else loss
        """Without a router's term."""
        on_cpu = 1 if is_short or options.rung == "lean" else cpu_micro_batch(training, is_adapter=frozen is not None)
        most = min(self.rows, on_cpu) if device.kind == "cpu" else self.rows
        self.accumulator = Accumulator(model, loss, device, most, on_change, precision, ranks)
        self.updater = Updater(model, self.inner, training, device, self.accumulator.scaler, ranks)
        self.compiling = Compiling(self.accumulator, loss, model, device, (self.rows, training.sequence_length + 1))

    def __call__(self, tokens_BL: Tensor) -> Tensor:
        """Makes one step on this rank's sequences, and returns the loss [] of all ranks. The device may still compute.

        Raises:
            NoMemoryError: no way to make the step fits at present. It may be called again.
        """
        self.make_states()
        while not self.updater.step(loss := self._or_in_nf4(lambda: self.accumulator.backward(tokens_BL))):
            pass  # fp16 overflowed, and the scale is smaller now
        return loss

    def compile(self) -> str:
        """Compiles the passes if that makes them faster, and returns the outcome in words. Raises NoMemoryError."""
        if self.options.is_cut:
            return "steps are not compiled, since each rank has a part of the model"
        self.make_states()
        return self._or_in_nf4(self.compiling.attempt)

    def make_states(self) -> None:
        """Allocates the optimizer's states if it has none. Raises NoMemoryError."""
        self._or_in_nf4(self.updater.make_states)

    def _or_in_nf4(self, work: Callable[[], T]) -> T:
        """Does some work. If memory runs out, frozen weights that may do so go to NF4, and the work is repeated."""
        if (frozen := self.options.frozen) is None:
            return work()
        frozen.place()  # an earlier change to NF4 may be half done
        try:
            return work()
        except NoMemoryError:
            if not frozen.step_down():
                raise
        self.accumulator.compiled = None
        self.accumulator.search_anew("memory ran out with the smallest step")
        frozen.place()
        return work()

    def _loss(self, *, router: bool) -> Loss:
        options, tokens = self.options, self.rows * self.training.sequence_length
        # A model is cut because memory is short, so none of it is spent on whole logits.
        # Beside frozen or lean weights it is short too.
        is_short = options.is_cut or options.frozen is not None or options.rung != "float32"
        loss = loss_for(self.model, tokens, 0 if is_short else self.device.memory_bytes, router=router)
        if options.boundary is not None:
            loss = within_documents(self.model, loss, options.boundary, options.bos)
        return loss if options.bos is None else after_bos(loss, options.bos)
