"""The built-in trainer's inner step, which needs no node. The trainer, the benchmarks and the memory checks all run it.

    step = InnerStep(model_for(config_json), training, probe())
    step.compile()
    loss = step(tokens_BL)

A batch is computed in several *passes* (forward and backward), each on one micro-batch. When memory runs out, the
accumulator first shrinks these, down to one sequence with activation checkpointing, which is
`step.accumulator.setting = (1, True)`. If not even that fits, the weights take a smaller form where they may:

- A run that trains all weights moves to a lower *memory mode*: from `float32` to `lean` (bf16 weights and an 8-bit
  optimizer state), and from there to `streamed` (the model stays in host memory, and its layers visit the device).
- An *adapter run*, which trains only LoRA matrices, quantises its frozen weights to the 4-bit format NF4.

On an accelerator, the passes begin in 16 bits, and move to float32 if the model needs that (`precision_guard.py`).

Parameters stay the same objects, and so do the optimizer's `state` and `param_groups`.

To run on fake tensors, pass a device of the kind "cpu" with a card's memory, a `precision`, and `Ranks(0, count)` over
torch's `fake` process group.

Shapes: B sequences of L tokens each, plus the token to predict.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NoReturn

import torch
from torch import Tensor

from peers.machine.accelerator import Device, MemoryMode, Precision
from peers.machine.device import NoMemoryError, keep_within_free
from peers.machine.trainer_memory import cpu_micro_batch
from peers.machine.trainer_options import TrainerOptions
from peers.models.head import Bf16Head
from peers.models.loss import Loss, loss_for, token_nats_for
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
from peers.training.compiled_loss import TINY_PARAMETERS, compile_as_one_graph, compile_by_layer
from peers.training.compiling import StepCompiler
from peers.training.frozen_weights import FrozenWeights
from peers.training.inner_optimizer import inner_optimizer, trained_parameters
from peers.training.lean.optimizer import step_down
from peers.training.lean.stepping import PLAIN_TERMS
from peers.training.lean.weights import make_lean
from peers.training.memory_modes import MemoryModeSelector
from peers.training.onednn import with_faster_linears
from peers.training.precision_guard import PrecisionGuard
from peers.training.sharding import shard
from peers.training.streamed.accumulator import StreamedAccumulator
from peers.training.streamed.parts import NotStreamableError, check_chain, split_model
from peers.training.streamed.passage import make_gradients
from peers.training.updater import Updater
from swarm.charter.manifest import Training
from swarm.diloco.ranks import ALONE, Ranks

_TRIAL_STEP_BYTES = 2**17
"""Reserved for the trial steps by which `inner_optimizer` chooses its kernels, because all ranks must choose alike."""
_NARROW_WIDTH = 1024
"""A narrower model gets twice the tokens in a pass, or its kernels would be shorter than their launches."""


def model_for(config_json: str, *, is_sharded: bool = False, memory_mode: MemoryMode = "float32") -> Any:
    """Build a model for `InnerStep`. It has no weights yet unless all of it is to be float32. Raises ModelError."""
    is_weightless = is_sharded or memory_mode != "float32"
    with weightless() if is_weightless else nullcontext():
        return build_to_train(config_json)


@dataclass(frozen=True, kw_only=True)
class StepOptions:
    """Everything that decides a step, besides the charter and the device."""

    ranks: Ranks = ALONE
    is_sharded: bool = False
    """Whether each rank gets a part of the model (FSDP) instead of all of it."""
    memory_mode: MemoryMode = "float32"
    mode_selector: MemoryModeSelector | None = None
    """Overrides `memory_mode`, and lets the step fall back to a lower mode when memory runs out."""
    host_bytes: int = 0
    """The host memory that streamed mode may use for layer inputs that do not fit on the device."""
    trainer_options: TrainerOptions = field(default_factory=TrainerOptions)
    """The user's options."""
    precision: Precision | None = None
    """The precision of the passes, which then never changes. By default, `trainer_options` decide."""
    boundary: int | None = None
    """The token that ends a document, if attention stays inside documents."""
    bos: int | None = None
    """The token that begins every sequence, if any."""
    frozen: FrozenWeights | None = None
    """The frozen weights, in an adapter run."""


class InnerStep:
    """A model on its device, with its loss and its inner optimizer. All ranks make the same calls.

    Attributes:
        precision: The present precision of the passes.
        inner: The inner optimizer.
        accumulator: Computes a batch's gradients.
        updater: Applies them to the weights.
        compiler: Decides whether the passes are compiled.
        token_nats: The loss for scoring: one for each token, without any load balancing of routers.
    """

    def __init__(
        self,
        model: Any,
        training: Training,
        device: Device,
        options: StepOptions = StepOptions(),
        on_change: Callable[[int, str], None] = lambda micro_batch, reason: None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        """Move the model to the device, and build its optimizer and its loss.

        Args:
            on_change: Called with the micro-batch and the reason whenever the passes change.
            warn: Called with a sentence if a precision turns out not to suit the device or the model.

        Raises:
            NoMemoryError: The model does not fit. The same model may be passed again.
            DeviceError: 8-bit states do not work on this device.
            NotStreamableError: In streamed mode, the model's layers cannot run one after the other.
        """
        self.model = model
        self.training = training
        self.device = device
        self.options = options
        self.rows = training.batch_size // options.ranks.count
        """This rank's number of sequences in each batch."""
        default_precision = device.precision if options.frozen is None else options.frozen.precision
        choice = options.precision or options.trainer_options.precision
        self.precision: Precision = default_precision if choice == "auto" else choice
        # A CPU cannot afford the guard's trials.
        self._is_guarded = choice == "auto" and device.kind != "cpu"
        self._on_change = on_change
        self._warn = warn
        self._prepared_mode: MemoryMode | None = None
        """The memory mode for which the model and the passes are set up."""
        self._refusing_hook: Any = None
        """A hook that keeps scorers from calling a model that is between two memory modes."""

        keep_within_free(device)
        self._run_with_fallback(lambda: None)  # places the weights
        if choice == "auto" and device.slow_precisions:
            slow = " and ".join(device.slow_precisions)
            warn(f"the trainer computes in {self.precision}, because {device.name} is slow in {slow}")

    @property
    def memory_mode(self) -> MemoryMode:
        """The memory mode in which the next step runs."""
        selector = self.options.mode_selector
        return self.options.memory_mode if selector is None else selector.memory_mode

    @property
    def may_compile(self) -> bool:
        """Whether the passes can be compiled, which sharded and streamed ones cannot."""
        return not self.options.is_sharded and self.memory_mode != "streamed"

    def __call__(self, tokens_BL: Tensor) -> Tensor:
        """Make one step on this rank's sequences, and return the loss [] of all ranks. The device may still compute.

        Raises:
            NoMemoryError: No way to make the step fits at present. It may be called again.
        """

        def step() -> Tensor:
            self._make_states()
            return self._guard.step(tokens_BL) if self._is_guarded else self._make_step(tokens_BL)

        return self._run_with_fallback(step)

    def compile(self) -> str:
        """Compile the passes if that makes them faster, and return a sentence on the outcome. Raises NoMemoryError."""

        def compile_if_possible() -> str:
            if not self.may_compile:
                reason = "each rank has a part of the model" if self.options.is_sharded else "the layers are streamed"
                return f"steps are not compiled, since {reason}"
            self._make_states()
            return self.compiler.compile_if_faster()

        return self._run_with_fallback(compile_if_possible)

    def make_states(self) -> None:
        """Allocate the optimizer's states if it has none. Raises NoMemoryError."""
        self._run_with_fallback(self._make_states)

    def report(self, reason: str) -> None:
        """Report the current micro-batch, with a reason."""
        self.accumulator.report(reason)

    def _make_states(self) -> None:
        self.updater.make_states()
        if self.memory_mode == "streamed":
            make_gradients(trained_parameters(self.model))

    def _make_step(self, tokens_BL: Tensor) -> Tensor:
        # If fp16 overflows, the batch is repeated with a smaller scale.
        while True:
            loss = self.accumulator.backward(tokens_BL)
            if self.updater.step(loss):
                return loss

    def _fall_back_to_float32(self, reason: str) -> None:
        """Compute all further passes in float32. Any loss scaling stays on, where it does no harm."""
        self.precision = "fp32"
        self.accumulator.precision = "fp32"
        self.accumulator.compiled = None
        self.compiler = self._make_compiler()  # which will find that a trial is due
        self._warn(f"the trainer computes in fp32 from now on, which is slower, because {reason}")
        self.report(reason)

    # --- smaller forms of the weights ---------------------------------------------------------------------------------

    def _run_with_fallback[T](self, work: Callable[[], T]) -> T:
        """Run `work`. If memory runs out and the weights may take a smaller form, convert them and repeat it."""
        while True:
            try:
                self._place_weights()  # an earlier change of form may be half done
                return work()
            except NoMemoryError as error:
                if not self._step_down(error.what):
                    raise

    def _step_down(self, what: str) -> bool:
        """Choose a smaller form for the next `_place_weights`. Return False if there is none."""
        frozen = self.options.frozen
        if frozen is not None and self._prepared_mode is not None and frozen.step_down():
            self.accumulator.compiled = None
            self.accumulator.restart_search("memory ran out with the smallest step")
            return True

        selector = self.options.mode_selector
        if selector is None:
            return False
        lower_mode = selector.choose_fallback()
        if lower_mode is None:
            return False

        # Check the model before it is converted. A refusal afterwards would end a trainer that could have waited.
        is_between_modes = self._prepared_mode != self.memory_mode
        if lower_mode == "streamed" and not is_between_modes and not self._try_streaming(selector):
            return False
        selector.step_down(lower_mode, what)
        return True

    def _try_streaming(self, selector: MemoryModeSelector) -> bool:
        """Return whether the model passes a trial of streaming. If it never can, that mode is ruled out."""
        try:
            return attempt(self._check_streamable, self.options.ranks) is None
        except NotStreamableError as refusal:
            selector.rule_out("streamed", refusal.why)
            self.report("memory has run out")
            return False

    def _check_streamable(self) -> None:
        loss = self._make_training_loss()

        def loss_of(tokens_BL: Tensor) -> Tensor:
            with self.accumulator.autocast():
                return loss(self.model, tokens_BL)

        check_chain(split_model(self.model), loss_of, self.device.kind, self.training.sequence_length)

    def _place_weights(self) -> None:
        """Put the weights into the chosen form, unless they have it. After a NoMemoryError, it may be called again."""
        if self.options.frozen is not None:
            self.options.frozen.place()

        if self._prepared_mode is None:
            self._move_model()
            self._set_up_passes()
        elif self._prepared_mode != self.memory_mode:
            self._change_memory_mode()

    def _change_memory_mode(self) -> None:
        """Convert the model to the current memory mode. If that stops halfway, the model refuses calls meanwhile."""
        if self._refusing_hook is not None:
            self._refusing_hook.remove()
        try:
            self._move_model_and_states()
            self._set_up_passes()
        except NoMemoryError:
            self._refusing_hook = self.model.register_forward_pre_hook(_refuse_pass, prepend=True)
            raise
        self.accumulator.restart_search("weights and optimizer state are kept")

    @property
    def _storage_kind(self) -> str:
        """The kind of device that stores the weights."""
        return "cpu" if self.memory_mode == "streamed" else self.device.kind

    def _move_model(self) -> None:
        """Place the model for the first time, and build its optimizer."""
        options = self.options

        def move() -> None:
            if options.is_sharded:
                shard(self.model, self.device.kind, self.precision, options.ranks)
            elif self.memory_mode == "float32":
                self.model.to(self.device.kind)
            else:
                make_lean(self.model, self._storage_kind)

        if options.frozen is None:
            require("the model", move, self.device, options.ranks)
        reserve_memory("the model", _TRIAL_STEP_BYTES, self.device, options.ranks)
        self.inner = self._make_optimizer()

    def _move_model_and_states(self) -> None:
        """Convert a model that has already been placed, and its optimizer's states, to a lower memory mode."""

        def move() -> None:
            self.inner = step_down(self.model, self.inner, self._make_optimizer, self._storage_kind)

        self.accumulator.compiled = None
        clean_up(self.model)
        require("the model", move, self.device, self.options.ranks)

    def _make_optimizer(self) -> torch.optim.Optimizer:
        states = self.options.trainer_options.inner_state
        return inner_optimizer(self.model, self.training, states, self.device, self.options.ranks)

    # --- passes -------------------------------------------------------------------------------------------------------

    @property
    def _is_plain_cpu(self) -> bool:
        """Whether a CPU trains all weights, and holds them in float32."""
        return self.device.kind == "cpu" and self.memory_mode == "float32" and self.options.frozen is None

    def _set_up_passes(self) -> None:
        """Build everything that depends on the memory mode, once the weights are in place."""
        model = self.model
        training = self.training
        model.train()
        if self.options.mode_selector is not None and getattr(model, "is_activation_checkpointing", False):
            model.activation_checkpointing_disable()  # a higher mode needed it

        loss = self._make_training_loss()
        self.token_nats = self._make_loss(token_nats_for)
        if self._is_plain_cpu and self.precision == "fp32":
            loss = with_faster_linears(model, loss)
            self.token_nats = with_faster_linears(model, self.token_nats)
        if self.memory_mode == "streamed":
            self.accumulator = self._make_streamed_accumulator(loss)
        else:
            self.accumulator = self._make_resident_accumulator(loss)
        self.updater = Updater(model, self.inner, training, self.device, self.accumulator.scaler, self.options.ranks)
        self._guard = PrecisionGuard(model, self.accumulator, self.updater, self._make_step, self._fall_back_to_float32)
        self.compiler = self._make_compiler()
        self._prepared_mode = self.memory_mode

    def _make_compiler(self) -> StepCompiler:
        shape = (self.rows, self.training.sequence_length + 1)
        return StepCompiler(self.accumulator, self._compiled_loss, self.model, self.device, shape)

    def _make_resident_accumulator(self, loss: Loss) -> Accumulator:
        """Return the accumulator for a model that stays on its device."""
        options = self.options
        is_on_cpu = self.device.kind == "cpu"
        is_lean = self.memory_mode == "lean"
        # In these two cases, only activation checkpointing makes the passes fit.
        is_adapter_short_of_memory = options.frozen is not None and options.frozen.uses_checkpointing and is_on_cpu
        is_lean_in_fp32 = is_lean and self.precision == "fp32"  # autograd would keep a float32 copy of the model

        # Under FSDP each micro-batch gathers the model, so a few large ones with checkpointing are faster.
        if options.is_sharded or is_adapter_short_of_memory or is_lean_in_fp32:
            enable_activation_checkpointing(self.model)
        if is_on_cpu and (is_adapter_short_of_memory or is_lean_in_fp32):
            return_freed_between_layers(self.model)

        if not is_on_cpu:
            micro_batch = self._accelerator_micro_batch()
        elif is_adapter_short_of_memory or is_lean:
            micro_batch = min(self.rows, 1)
        else:
            micro_batch = min(self.rows, cpu_micro_batch(self.training, is_adapter=options.frozen is not None))
        return Accumulator(self.model, loss, self.device, micro_batch, self._on_change, self.precision, options.ranks)

    def _accelerator_micro_batch(self) -> int:
        """Return the micro-batch that divides a batch into the fewest equal passes of a worthwhile size."""
        if self.options.is_sharded:
            return self.rows

        width = self.model.get_input_embeddings().weight.shape[1]
        pass_tokens = 2 * MAX_TOKENS if width < _NARROW_WIDTH else MAX_TOKENS
        passes = math.ceil(self.rows * self.training.sequence_length / pass_tokens)
        return math.ceil(self.rows / passes)

    def _make_streamed_accumulator(self, loss: Loss) -> Accumulator:
        shape = (self.rows, self.training.sequence_length)
        host_bytes = self.options.host_bytes
        return StreamedAccumulator(self.model, loss, self.device, shape, self._on_change, self.precision, host_bytes)

    def _compiled_loss(self) -> Loss:
        """Return a compiled loss for the accumulator's current setting."""
        micro_batch, is_checkpointing = self.accumulator.setting
        has_spare_memory = not is_checkpointing and self.precision != "fp32" and self.options.frozen is None
        if has_spare_memory and micro_batch > 1:
            # Computing all logits at once saves a matrix product over computing them in pieces. When compiled and in 16
            # bits they take a third of their usual memory, so only a third of the sequences is budgeted for.
            loss = self._make_training_loss(logit_rows=micro_batch / 3)
        else:
            loss = self._make_training_loss()

        if self._is_plain_cpu and self.rows <= micro_batch and self.model.num_parameters() < TINY_PARAMETERS:
            return compile_as_one_graph(loss)
        return compile_by_layer(loss, self.model, self._summing_layers(micro_batch) if has_spare_memory else ())

    def _summing_layers(self, micro_batch: int) -> Sequence[torch.nn.Module]:
        """Return the linear layers that may add straight into their gradients (`summing.py`), which needs cuBLAS."""
        has_cublas = self.device.kind == "cuda" and not torch.version.hip and self.precision == "bf16"
        # Such layers cannot round stochastically, which bf16 gradients need in a sum of many micro-batches.
        needs_stochastic_rounding = self.memory_mode != "float32" and self.rows > PLAIN_TERMS * micro_batch
        if not has_cublas or needs_stochastic_rounding:
            return ()

        modules = (*self.model.get_decoder().modules(), self.model.get_output_embeddings())
        return [
            module
            for module in modules
            if type(module) in (torch.nn.Linear, Bf16Head) and module.weight not in self.compiler.unused_parameters
        ]

    def _make_training_loss(self, logit_rows: float | None = None) -> Loss:
        return self._make_loss(partial(loss_for, router=self.training.router_loss), logit_rows)

    def _make_loss(self, choose: Callable[[Any, int, int], Loss], logit_rows: float | None = None) -> Loss:
        """Return the loss function. It computes its logits all at once if they fit, and otherwise in pieces.

        Args:
            choose: Returns the function for a model, the tokens of a pass and the memory, as `loss_for` does.
            logit_rows: The number of sequences whose logits are budgeted for, by default this rank's whole batch.
        """
        options = self.options
        rows = self.rows if logit_rows is None else logit_rows
        tokens = round(rows * self.training.sequence_length)
        # Sharded models and adapter runs never have memory for all logits. Lean and streamed models have it only if the
        # caller has set a smaller budget.
        is_lean_and_tight = self.memory_mode != "float32" and logit_rows is None
        is_memory_short = options.is_sharded or options.frozen is not None or is_lean_and_tight
        memory_bytes = 0 if is_memory_short else self.device.memory_bytes
        loss = choose(self.model, tokens, memory_bytes)

        if options.boundary is not None:
            loss = within_documents(self.model, loss, options.boundary, options.bos)
        if options.bos is not None:
            loss = after_bos(loss, options.bos)
        return loss


def _refuse_pass(*_: object) -> NoReturn:
    raise torch.OutOfMemoryError("the weights wait for memory on their way to a lower mode")
