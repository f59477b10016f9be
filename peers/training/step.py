"""The built-in trainer's inner step, without a node. The trainer, the benchmarks and the checks of memory all run it.

    step = InnerStep(model_for(config_json), training, probe())
    step.compile()
    loss = step(tokens_BL)

On fake tensors, pass a device of the kind "cpu" with a card's memory, a `precision`, and `Ranks(0, count)` over torch's
`fake` process group. `step.accumulator.setting = (1, True)` is the setting that needs least.

When not even that fits, the weights take a smaller form if they may: a lower mode, or NF4 for frozen ones. Parameters
stay the same objects, and so do the optimizer's `state` and `param_groups`.

Shapes: B sequences of L tokens each, plus the token to predict.
"""

import math
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any, NoReturn, TypeVar

import torch
from torch import Tensor

from peers.machine.accelerator import Device, MemoryMode, Precision
from peers.machine.device import NoMemoryError, keep_within_free
from peers.machine.trainer_memory import cpu_micro_batch
from peers.machine.trainer_options import TrainerOptions
from peers.models.head import Bf16Head
from peers.models.loss import Loss, loss_for
from peers.models.model import build_to_train
from peers.models.packing import after_bos, within_documents
from peers.models.weights import weightless
from peers.training.accumulation import (
    MAX_TOKENS,
    Accumulator,
    enable_activation_checkpointing,
    return_freed_between_layers,
)
from peers.training.attempts import attempt, clean_up, require, reserve_memory
from peers.training.compiling import TINY_PARAMETERS, StepCompiler, compile_as_one_graph, compile_by_layer
from peers.training.frozen_weights import FrozenWeights
from peers.training.inner_optimizer import Updater, inner_optimizer, trained_parameters
from peers.training.lean.optimizer import step_down
from peers.training.lean.stepping import PLAIN_TERMS
from peers.training.lean.weights import make_lean
from peers.training.memory_modes import MemoryModeSelector
from peers.training.sharding import shard
from peers.training.streamed.accumulator import StreamedAccumulator
from peers.training.streamed.parts import NotStreamableError, check_chain, split_model
from peers.training.streamed.passage import make_gradients
from swarm.charter.manifest import Training
from swarm.diloco.ranks import ALONE, Ranks

_PROBES_BYTES = 2**17
"""For the trial steps by which `inner_optimizer` chooses its kernels: all ranks must choose alike."""
T = TypeVar("T")


def model_for(config_json: str, *, is_sharded: bool = False, memory_mode: MemoryMode = "float32") -> Any:
    """A model to give to `InnerStep`; without weights unless all of it is to be float32. Raises ModelError."""
    with weightless() if is_sharded or memory_mode != "float32" else nullcontext():
        return build_to_train(config_json)


@dataclass(frozen=True, kw_only=True)
class StepOptions:
    """All that decides a step, besides the charter and the device."""

    ranks: Ranks = ALONE
    is_sharded: bool = False
    """Whether each rank gets a part of the model (FSDP) instead of all of it."""
    memory_mode: MemoryMode = "float32"
    mode_selector: MemoryModeSelector | None = None
    """Names the memory mode instead, and lets the step go to a lower one when memory runs out."""
    host_bytes: int = 0
    """In streamed mode: host memory for the layers' inputs that the device has no room for."""
    trainer_options: TrainerOptions = field(default_factory=TrainerOptions)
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
            NotStreamableError: in streamed mode, the model's layers cannot run one after the other.
        """
        frozen = options.frozen
        self.model, self.training, self.device, self.options = model, training, device, options
        self.rows = training.batch_size // options.ranks.count
        """This rank's sequences of each batch."""
        self._precision: Precision = options.precision or (device.precision if frozen is None else frozen.precision)
        self._on_change = on_change
        self._set_up_for: MemoryMode | None = None
        self._closed: Any = None
        """A hook that keeps scorers from a model which is between two memory modes."""
        keep_within_free(device)
        self._or_in_less(lambda: None)

    @property
    def memory_mode(self) -> MemoryMode:
        return (
            self.options.memory_mode if self.options.mode_selector is None else self.options.mode_selector.memory_mode
        )

    @property
    def may_compile(self) -> bool:
        return not self.options.is_sharded and self.memory_mode != "streamed"

    def __call__(self, tokens_BL: Tensor) -> Tensor:
        """Makes one step on this rank's sequences, and returns the loss [] of all ranks. The device may still compute.

        Raises:
            NoMemoryError: no way to make the step fits at present. It may be called again.
        """

        def step() -> Tensor:
            self._make_states()
            while not self.updater.step(loss := self.accumulator.backward(tokens_BL)):
                pass  # fp16 overflowed, and the scale is smaller now
            return loss

        return self._or_in_less(step)

    def compile(self) -> str:
        """Compiles the passes if that makes them faster, and returns the outcome in words. Raises NoMemoryError."""

        def compile_if_possible() -> str:
            if not self.may_compile:
                why = "each rank has a part of the model" if self.options.is_sharded else "the layers are streamed"
                return f"steps are not compiled, since {why}"
            self._make_states()
            return self.compiler.attempt()

        return self._or_in_less(compile_if_possible)

    def make_states(self) -> None:
        """Allocates the optimizer's states if it has none. Raises NoMemoryError."""
        self._or_in_less(self._make_states)

    def report(self, reason: str) -> None:
        """Reports the micro-batch, with a reason."""
        self.accumulator.report(reason)

    def _make_states(self) -> None:
        self.updater.make_states()
        if self.memory_mode == "streamed":
            make_gradients(trained_parameters(self.model))

    # --- smaller forms of the weights ---------------------------------------------------------------------------------

    def _or_in_less(self, work: Callable[[], T]) -> T:
        """Does some work. If memory runs out and the weights may take a smaller form, the work is repeated in that."""
        while True:
            try:
                self._place()  # an earlier change of form may be half done
                return work()
            except NoMemoryError as error:
                if not self._step_down(error.what):
                    raise

    def _step_down(self, what: str) -> bool:
        """Chooses the form for the next `_place`; False if there is no smaller one."""
        frozen, mode_selector = self.options.frozen, self.options.mode_selector
        if frozen is not None and self._set_up_for is not None and frozen.step_down():
            self.accumulator.compiled = None
            self.accumulator.restart_search("memory ran out with the smallest step")
            return True
        if mode_selector is None or (lower := mode_selector.lower()) is None:
            return False
        if (
            lower == "streamed" and self._set_up_for == self.memory_mode
        ):  # else a refusal would end a trainer that can wait
            try:
                if attempt(self._try_streaming, self.options.ranks) is not None:
                    return False
            except NotStreamableError as refusal:
                mode_selector.rule_out(lower, refusal.why)
                self.report("memory has run out")
                return False
        mode_selector.step_down(lower, what)
        return True

    def _try_streaming(self) -> None:
        def loss_of(tokens_BL: Tensor) -> Tensor:
            with self.accumulator.autocast():
                return loss(self.model, tokens_BL)

        loss = self._loss(router=self.training.router_loss)
        check_chain(split_model(self.model), loss_of, self.device.kind, self.training.sequence_length)

    def _place(self) -> None:
        """Puts the weights into their present form, unless they have it. Raises NoMemoryError; it may be repeated."""
        if self.options.frozen is not None:
            self.options.frozen.place()
        if self._set_up_for is None:
            self._move_model()
            self._set_up()
        elif self._set_up_for != self.memory_mode:
            if self._closed is not None:
                self._closed.remove()
            try:
                self._move_model_and_states()
                self._set_up()
            except NoMemoryError:
                self._closed = self.model.register_forward_pre_hook(_refuse, prepend=True)
                raise
            self.accumulator.restart_search("weights and optimizer state are kept")

    @property
    def _home(self) -> str:
        """The kind of device that holds the weights."""
        return "cpu" if self.memory_mode == "streamed" else self.device.kind

    def _move_model(self) -> None:
        model, options = self.model, self.options

        def move() -> None:
            if options.is_sharded:
                shard(model, self.device.kind, self._precision, options.ranks)
            elif self.memory_mode == "float32":
                model.to(self.device.kind)
            else:
                make_lean(model, self._home)

        if options.frozen is None:
            require("the model", move, self.device, options.ranks)
        reserve_memory("the model", _PROBES_BYTES, self.device, options.ranks)
        self.inner = self._optimizer()

    def _move_model_and_states(self) -> None:
        def move() -> None:
            self.inner = step_down(self.model, self.inner, self._optimizer, self._home)

        self.accumulator.compiled = None
        clean_up(self.model)
        require("the model", move, self.device, self.options.ranks)

    def _optimizer(self) -> torch.optim.Optimizer:
        options = self.options
        return inner_optimizer(
            self.model, self.training, options.trainer_options.inner_state, self.device, options.ranks
        )

    # --- passes -------------------------------------------------------------------------------------------------------

    def _set_up(self) -> None:
        """Makes all that depends on the memory mode, for weights that are in their place."""
        model, training, device = self.model, self.training, self.device
        model.train()
        if self.options.mode_selector is not None and getattr(model, "is_activation_checkpointing", False):
            model.activation_checkpointing_disable()  # a higher mode needed it
        loss = self._loss(router=training.router_loss)
        self.loss_of_text = self._loss(router=False) if training.router_loss else loss
        """Without a router's term."""
        self.accumulator = self._streamed(loss) if self.memory_mode == "streamed" else self._resident(loss)
        self.updater = Updater(model, self.inner, training, device, self.accumulator.scaler, self.options.ranks)
        shape = self.rows, training.sequence_length + 1
        self.compiler = StepCompiler(self.accumulator, self._compiled_loss, model, device, shape)
        self._set_up_for = self.memory_mode

    def _resident(self, loss: Loss) -> Accumulator:
        options, is_on_cpu, is_lean = self.options, self.device.kind == "cpu", self.memory_mode == "lean"
        is_short = options.frozen is not None and options.frozen.computes_twice and is_on_cpu
        is_widened = is_lean and self._precision == "fp32"  # autograd would keep a float32 copy of the model
        # Under FSDP each micro-batch gathers the model, so few large ones are faster.
        if options.is_sharded or is_short or is_widened:
            enable_activation_checkpointing(self.model)
        if is_on_cpu and (is_short or is_widened):
            return_freed_between_layers(self.model)
        on_cpu = 1 if is_short or is_lean else cpu_micro_batch(self.training, is_adapter=options.frozen is not None)
        # A narrow model gets twice the tokens, or its kernels would be shorter than their launches.
        tokens = MAX_TOKENS * (2 if self.model.get_input_embeddings().weight.shape[1] < 1024 else 1)
        passes = 1 if options.is_sharded else math.ceil(self.rows * self.training.sequence_length / tokens)
        most = min(self.rows, on_cpu) if is_on_cpu else math.ceil(self.rows / passes)
        return Accumulator(self.model, loss, self.device, most, self._on_change, self._precision, options.ranks)

    def _streamed(self, loss: Loss) -> Accumulator:
        shape, host_bytes = (self.rows, self.training.sequence_length), self.options.host_bytes
        return StreamedAccumulator(self.model, loss, self.device, shape, self._on_change, self._precision, host_bytes)

    def _compiled_loss(self) -> Loss:
        micro_batch, computes_twice = self.accumulator.setting
        is_roomy = not computes_twice and self._precision != "fp32" and self.options.frozen is None
        # Whole logits save a product. Fused and in 16 bits, they take a third of the memory of plain ones.
        loss = self._loss(router=self.training.router_loss, rows=micro_batch / 3 if is_roomy and micro_batch > 1 else 0)
        is_plain = self.device.kind == "cpu" and self.memory_mode == "float32" and self.options.frozen is None
        if is_plain and self.rows <= micro_batch and self.model.num_parameters() < TINY_PARAMETERS:
            return compile_as_one_graph(loss)
        has_cublas = self.device.kind == "cuda" and not torch.version.hip and self._precision == "bf16"
        adds_plainly = self.memory_mode == "float32" or self.rows <= PLAIN_TERMS * micro_batch
        modules = *self.model.get_decoder().modules(), self.model.get_output_embeddings()
        linear = [each for each in modules if type(each) in (torch.nn.Linear, Bf16Head)]
        linear = [each for each in linear if each.weight not in self.compiler.unused]
        return compile_by_layer(loss, self.model, linear if is_roomy and has_cublas and adds_plainly else ())

    def _loss(self, *, router: bool, rows: float = 0) -> Loss:
        options, tokens = self.options, round((rows or self.rows) * self.training.sequence_length)
        # A model is cut because memory is short, so none of it is spent on whole logits.
        # Beside frozen or lean weights it is short too, unless several `rows` fit.
        is_short = options.is_sharded or options.frozen is not None or (self.memory_mode != "float32" and not rows)
        loss = loss_for(self.model, tokens, 0 if is_short else self.device.memory_bytes, router=router)
        if options.boundary is not None:
            loss = within_documents(self.model, loss, options.boundary, options.bos)
        return loss if options.bos is None else after_bos(loss, options.bos)


def _refuse(*_: object) -> NoReturn:
    raise torch.OutOfMemoryError("the weights wait for memory on their way to a lower mode")
