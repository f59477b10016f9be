"""Builds the built-in trainer's inner optimizer from the charter's hyperparameters, and steps it.

    optimizer   matrices between embeddings and head    embeddings, head    norms, biases, other vectors
    (defaults)  torch's AdamW, with weight decay on everything
    adamw       AdamW                                   AdamW               AdamW without weight decay
    muon        Muon                                    AdamW               AdamW without weight decay

Muon's steps are scaled to the size of AdamW's, so that one learning rate fits both (arXiv 2502.16982). A peer may
choose bitsandbytes' 8-bit states for AdamW, which take a quarter of the memory. Embeddings keep 32-bit states, since
the moments of rare tokens would round to nothing beside those of frequent ones (arXiv 2110.02861).

A *lean* model, whose matrices are bfloat16 with a correction byte, gets the same optimizers from `peers.training.lean`.
Their states always have 8 bits. The charter stores the optimizer's hyperparameters as `training.recipe`.
"""

import math
import sys
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from peers.machine.accelerator import PREFERRED, Device, States
from peers.machine.device import DTYPES, NoMemoryError, probe
from peers.models.lora.nf4 import import_bitsandbytes
from peers.training.attempts import attempt, clean_up, reserve_memory
from peers.training.combined_optimizer import CombinedOptimizer
from peers.training.lean.muon import LeanMuon
from peers.training.lean.optimizer import LeanAdamW, LeanOptimizer
from peers.training.lean.stepping import PieceStepper
from peers.training.lean.weights import is_corrected, is_lean
from peers.training.muon import Muon, scratch_bytes
from peers.training.sharding import is_sharded, local, whole
from swarm.charter.manifest import Recipe, Training
from swarm.compat.charters import expert_dimensions
from swarm.diloco.ranks import ALONE, Ranks
from swarm.errors import DeviceError
from swarm.vector.corrected import correction_of

_MIN_8BIT_ELEMENTS = 4096
"""Tensors with fewer elements keep 32-bit states."""
_CLIP_EPSILON = 1e-6
"""What torch's clipping adds to the norm before it divides."""
Groups = list[dict[str, Any]]


def inner_optimizer(
    model: nn.Module, training: Training, states: States = "full", device: Device | None = None, ranks: Ranks = ALONE
) -> torch.optim.Optimizer:
    """Return an optimizer for the model's parameters, with the charter's learning rate.

    Args:
        states: The precision of AdamW's states, for a float32 model.
        device: By default the model's. Ranks pass the one that they agreed on, or their weights would drift apart.
            A lean model is stepped on it, wherever the weights are stored.
        ranks: The ranks that share Muon's work. By default this process does all of it.

    Raises:
        DeviceError: 8-bit states do not work on the model's device.
    """
    hyperparameters = training.recipe
    lr = training.inner_lr
    parameters = trained_parameters(model)
    if is_lean(model):
        return _lean_optimizer(model, training, device or probe(parameters[0].device.type), ranks)
    if hyperparameters == Recipe() and states == "full":
        return torch.optim.AdamW(parameters, lr=lr, weight_decay=training.inner_weight_decay)

    matrices = _hidden_matrices(model, training) if hyperparameters.optimizer == "muon" else []
    embeddings: list[Tensor] = []
    if states == "8bit":
        table_ids = {id(module.weight) for module in model.modules() if isinstance(module, nn.Embedding)}
        embeddings = [parameter for parameter in parameters if id(parameter) in table_ids]
    groups = _decay_groups(_without(parameters, matrices + embeddings), training)

    betas = (hyperparameters.beta1, hyperparameters.beta2)
    parts: list[torch.optim.Optimizer] = []
    if matrices:
        muon = Muon(
            matrices,
            lr=lr,
            weight_decay=training.inner_weight_decay,
            dtype=_muon_dtype(device or probe(matrices[0].device.type)),
            momentum=hyperparameters.muon_momentum,
            ranks=ranks,
        )
        parts.append(muon)
    if groups:
        make_adamw = _adamw if states == "full" else _adamw_8bit
        parts.append(make_adamw(groups, lr=lr, betas=betas))
    if embeddings:
        # New states have 32 bits, but this optimizer can also resume the 8-bit ones that an earlier release stored.
        parts.append(_adamw_8bit(_decay_groups(embeddings, training), lr=lr, betas=betas, min_elements=sys.maxsize))
    return parts[0] if len(parts) == 1 else CombinedOptimizer(parts)


def trained_parameters(model: nn.Module) -> list[Tensor]:
    """Return the optimizer's parameters in the model's order: the adapter's if the model has one, and otherwise all."""
    has_adapter = hasattr(model, "peft_config")
    return [parameter for parameter in model.parameters() if parameter.requires_grad or not has_adapter]


def make_states(inner: torch.optim.Optimizer) -> None:
    """Allocate an optimizer's states. Most do so in their first step, so this makes one that changes nothing."""
    if isinstance(inner, LeanOptimizer):
        inner.make_states()
        return

    groups = inner.param_groups
    rates = [group["lr"] for group in groups]
    try:
        for group in groups:
            group["lr"] = 0.0
            for parameter in group["params"]:
                parameter.grad = torch.zeros_like(parameter) if parameter.requires_grad else None
        inner.step()
    finally:
        for group, rate in zip(groups, rates, strict=True):
            group["lr"] = rate

    inner.zero_grad(set_to_none=True)
    for state in inner.state.values():
        if "step" in state:
            state["step"] *= 0  # resets a tensor as well as a number


def _lean_optimizer(model: nn.Module, training: Training, device: Device, ranks: Ranks) -> LeanOptimizer:
    hyperparameters = training.recipe
    lr = training.inner_lr
    betas = (hyperparameters.beta1, hyperparameters.beta2)
    parameters = trained_parameters(model)
    stepper = PieceStepper(device, parameters[0].device.type)

    muon_matrices = _hidden_matrices(model, training) if hyperparameters.optimizer == "muon" else []
    others = _without(parameters, muon_matrices)
    matrix_groups = _decay_groups((parameter for parameter in others if is_corrected(parameter)), training)
    vector_groups = _decay_groups((parameter for parameter in others if not is_corrected(parameter)), training)

    parts: list[torch.optim.Optimizer] = []
    if muon_matrices:
        group = {
            "params": muon_matrices,
            "lr": lr,
            "weight_decay": training.inner_weight_decay,
            "momentum": hyperparameters.muon_momentum,
        }
        parts.append(LeanMuon(group, stepper, _muon_dtype(device), ranks))
    if matrix_groups:
        parts.append(LeanAdamW(matrix_groups, stepper, lr=lr, betas=betas))
    if vector_groups:
        parts.append(_adamw(vector_groups, lr=lr, betas=betas))
    return LeanOptimizer(parts, stepper)


def _without(parameters: Iterable[Tensor], excluded: Iterable[Tensor]) -> list[Tensor]:
    excluded_ids = {id(parameter) for parameter in excluded}
    return [parameter for parameter in parameters if id(parameter) not in excluded_ids]


def _muon_dtype(device: Device) -> torch.dtype:
    """Return the fastest type for Muon's products. Unlike the passes, they use a CPU's bf16 too."""
    for precision in PREFERRED:
        is_slow = precision == "fp16" and device.kind == "cpu"  # true of torch on most CPUs
        if precision in device.precisions and not is_slow:
            return DTYPES[precision]
    return torch.float32


def _decay_groups(parameters: Iterable[Tensor], training: Training) -> Groups:
    """Split parameters into a group with weight decay and a group without. Empty groups are left out."""
    decayed: list[Tensor] = []
    spared: list[Tensor] = []
    for parameter in parameters:
        if parameter.ndim < 2 and not training.recipe.decays_vectors:
            spared.append(parameter)
        else:
            decayed.append(parameter)

    groups: Groups = [
        {"params": decayed, "weight_decay": training.inner_weight_decay},
        {"params": spared, "weight_decay": 0.0},
    ]
    return [group for group in groups if group["params"]]


def _adamw(groups: Groups, *, lr: float, betas: tuple[float, float]) -> torch.optim.Optimizer:
    """Return AdamW, with torch's fused kernels if a trial step shows that the device has them."""
    trial = nn.Parameter(torch.zeros(1, device=groups[0]["params"][0].device))
    trial.grad = torch.zeros_like(trial)
    try:
        torch.optim.AdamW([trial], fused=True).step()
    except RuntimeError:
        return torch.optim.AdamW(groups, lr=lr, betas=betas)
    return torch.optim.AdamW(groups, lr=lr, betas=betas, fused=True)


def _adamw_8bit(
    groups: Groups, *, lr: float, betas: tuple[float, float], min_elements: int = _MIN_8BIT_ELEMENTS
) -> torch.optim.Optimizer:
    """Return bitsandbytes' AdamW with 8-bit states. Raises DeviceError if a trial step fails."""
    device = groups[0]["params"][0].device
    trial = nn.Parameter(torch.zeros(_MIN_8BIT_ELEMENTS, device=device))
    trial.grad = torch.ones_like(trial)
    try:
        import_bitsandbytes()
        from bitsandbytes.optim.adamw import AdamW8bit

        AdamW8bit([trial], lr=lr).step()  # bitsandbytes chooses its kernels in the first step
        return AdamW8bit(groups, lr=lr, betas=betas, min_8bit_size=min_elements)
    except (ImportError, RuntimeError, AttributeError) as error:
        lines = str(error).splitlines()
        cause = lines[0] if lines else type(error).__name__
        raise DeviceError(
            f"--inner-state 8bit does not work on this machine's {device.type} ({cause}): leave it out"
        ) from None


def _hidden_matrices(model: nn.Module, training: Training) -> list[Tensor]:
    """Return the matrices that Muon steps, which are all trained ones except the embeddings and the head."""
    tables = [module for module in model.modules() if isinstance(module, nn.Embedding)]
    hidden_ids = {id(parameter) for parameter in trained_parameters(model)}
    for module in (*tables, *_find_heads(model, tables)):
        hidden_ids -= {id(parameter) for parameter in module.parameters()}

    # Experts' matrices and biases are stacked, so they have one dimension more. Convolutions have three, too.
    stacked_dimensions = expert_dimensions(training)
    matrices: list[Tensor] = []
    for name, parameter in model.named_parameters():
        matrix_dimensions = stacked_dimensions if "experts" in name.split(".") else 2
        if id(parameter) in hidden_ids and parameter.numel() and parameter.ndim == matrix_dimensions:
            matrices.append(parameter)
    return matrices


def _find_heads(model: nn.Module, tables: list[nn.Embedding]) -> list[nn.Module]:
    """Return the modules that compute the model's logits."""
    declared = [getattr(module, "get_output_embeddings", lambda: None)() for module in model.modules()]
    heads = [head for head in declared if head is not None]
    if heads:
        return heads

    # A user's own model declares no head. Take its last linear layer that has an output for each token.
    vocabulary_sizes = {table.num_embeddings for table in tables}
    candidates: list[nn.Module] = [
        module
        for module in model.modules()
        if isinstance(module, nn.Linear) and module.out_features in vocabulary_sizes
    ]
    return candidates[-1:]


class Updater:
    """Steps the inner optimizer with a batch's gradients: it unscales them, clips them, and updates the weights.

    A gradient whose norm is not finite is dropped, so the step counts but changes nothing. Fused optimizers skip such a
    step on the device itself, so nothing has to wait for the norm.

    A step that runs out of memory may have moved some weights and not others. That is no worse than a step with a noisy
    gradient, as long as all replicas stay equal.
    """

    def __init__(
        self,
        model: nn.Module,
        inner: torch.optim.Optimizer,
        training: Training,
        device: Device,
        scaler: Any = None,
        ranks: Ranks = ALONE,
    ) -> None:
        """`scaler` is the `GradScaler` that scaled the gradients, if any."""
        self._model: Any = model
        self._inner: Any = inner
        self._training = training
        self._device = device
        self._scaler: Any = scaler or torch.amp.GradScaler(device.kind, enabled=False)
        self._ranks = ranks
        # In mode `gradient`, the gradients themselves are the update.
        self._moves_weights = training.mode != "gradient"
        self._is_finite: Tensor | bool = True
        self._were_made: list[Tensor | bool] = []

    def make_states(self) -> None:
        """Allocate the optimizer's states if it has none, so that passes see the memory that is really left.

        Raises:
            NoMemoryError: Weights, gradients and states do not fit together.
        """
        if self._inner.state or not self._moves_weights:
            return

        what = "the optimizer's state"
        weights_bytes = sum(local(parameter).nbytes for parameter in trained_parameters(self._model))
        self._reserve_memory_for_muon(what, 2 * weights_bytes)
        failure = attempt(lambda: make_states(self._inner), self._ranks)
        if failure is not None:
            self._inner.state.clear()
            clean_up(self._model)
            raise NoMemoryError(what, self._device, failure.cause)

    def step(self, loss: Tensor | None = None) -> bool:
        """Step if the gradients and their loss [] are finite.

        Returns:
            False if fp16 overflowed, and the batch must be repeated with the scaler's smaller scale.

        Raises:
            NoMemoryError: The step did not fit.
        """
        what = "the optimizer's step"
        if loss is None:
            loss = torch.zeros(())
        self._reserve_memory_for_muon(what, 0)

        scale = self._scaler.get_scale()
        step = self._step_lean if isinstance(self._inner, LeanOptimizer) else self._step
        failure = attempt(lambda: step(loss), self._ranks)
        if failure is not None:
            self._scaler.update(scale)  # or it would refuse to unscale again
            clean_up(self._model)
            self._make_replicas_equal()
            raise NoMemoryError(what, self._device, failure.cause)

        # A finite loss with an infinite gradient means that fp16's loss scale was too large.
        has_overflowed = scale > 1 and not self._is_finite and math.isfinite(loss)
        if has_overflowed:
            return False
        self._were_made.append(self._is_finite)
        return True

    def pop_step_outcomes(self) -> list[bool]:
        """Return, for each step since the last call, whether it was made or skipped. This waits for the device."""
        outcomes = self._were_made
        self._were_made = []
        return [bool(outcome) for outcome in outcomes]

    def _step(self, loss: Tensor) -> None:
        self._scaler.unscale_(self._inner)
        # The groups are read because a walk through the modules costs a small model a noticeable part of its step.
        parameters: list[Any] = []
        for group in self._inner.param_groups:
            parameters += [parameter for parameter in group["params"] if parameter.grad is not None]
        norm = whole(nn.utils.get_total_norm([parameter.grad for parameter in parameters]))
        is_finite = (loss.isfinite() & norm.isfinite()).detach()
        self._is_finite = is_finite

        max_norm = self._training.recipe.max_grad_norm
        if max_norm and not _is_known_to_be_within(norm, max_norm):
            nn.utils.clip_grads_with_norm_(parameters, max_norm, norm)

        # Torch's fused optimizers skip their step if `found_inf` is set, which is how `GradScaler` talks to them.
        skips_on_device = getattr(self._inner, "_step_supports_amp_scaling", False)
        if self._moves_weights and skips_on_device:
            self._inner.found_inf = (~is_finite).float()
            try:
                self._inner.step()
            finally:
                del self._inner.found_inf
        elif not is_finite:
            self._model.zero_grad(set_to_none=True)
        elif self._moves_weights:
            self._inner.step()
        self._scaler.update()

    def _step_lean(self, loss: Tensor) -> None:
        """Step a lean model. Unscaling and clipping become one factor, so that the bfloat16 gradients are only read."""
        norm = self._inner.gradient_norm()
        factor = torch.ones_like(norm)
        if self._scaler.is_enabled():
            factor /= self._scaler.get_scale()
            # Unscale the norm in place as if it were a gradient, so that the scaler learns of an overflow.
            holder = torch.zeros_like(norm)
            holder.grad = norm
            self._scaler.unscale_(torch.optim.Optimizer([holder], {}))
        self._is_finite = (loss.isfinite() & norm.isfinite()).detach()

        max_norm = self._training.recipe.max_grad_norm
        if max_norm:
            factor *= (max_norm / (norm + _CLIP_EPSILON)).clamp(max=1)
        if self._is_finite:
            self._inner.step_with(factor)
        self._scaler.update()

    def _reserve_memory_for_muon(self, what: str, other_bytes: int) -> None:
        """Reserve Muon's scratch memory, because ranks would wait in its collectives for one that has failed."""
        if self._ranks.count <= 1:
            return
        muon_bytes = scratch_bytes(self._inner)
        if muon_bytes:
            reserve_memory(what, other_bytes + muon_bytes, self._device, self._ranks)

    def _make_replicas_equal(self) -> None:
        """Copy the first rank's weights and states to all others, after a step that some may have half done."""
        if is_sharded(self._model):
            return
        for parameter in trained_parameters(self._model):
            state = self._inner.state.get(parameter, {})
            values = (parameter.detach(), correction_of(parameter), *state.values())
            self._ranks.copy([value for value in values if isinstance(value, Tensor)])
            for key, value in list(state.items()):
                if isinstance(value, int):
                    state[key] = self._ranks.broadcast(value)


def _is_known_to_be_within(norm: Tensor, max_norm: float) -> bool:
    """Return whether clipping would multiply by 1, as far as that can be known without a wait."""
    # To read the norm, a GPU would have to wait, and a fake tensor has no value.
    is_readable = norm.is_cpu and type(norm) is Tensor
    return is_readable and bool(max_norm / (norm + _CLIP_EPSILON) >= 1)
