"""Makes the inner optimizer of the built-in trainer from the charter's recipe, and steps it.

    recipe      matrices between embeddings and head    embeddings, head    norms, biases, other vectors
    (none)      torch's AdamW, with weight decay on everything
    adamw       AdamW                                   AdamW               AdamW without weight decay
    muon        Muon                                    AdamW               AdamW without weight decay

Muon's steps are scaled to the size of AdamW's, so that one learning rate fits both (arXiv 2502.16982). A peer may
choose bitsandbytes' 8-bit states for AdamW: they take a quarter of the memory. Embeddings keep 32-bit states, since
rare words' moments would round to nothing beside those of frequent words (arXiv 2110.02861).

A lean model gets the same recipe from `peers.training.lean`, whose states always have 8 bits.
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

_MIN_OF_8_BITS = 4096
"""Tensors with fewer elements keep 32-bit states."""
Groups = list[dict[str, Any]]


def inner_optimizer(
    model: nn.Module, training: Training, states: States = "full", device: Device | None = None, ranks: Ranks = ALONE
) -> torch.optim.Optimizer:
    """An optimizer of the model's parameters, with the charter's learning rate.

    Args:
        states: for a float32 model.
        device: by default the model's. Ranks give the one that they agreed on, or their weights would drift apart.
            A lean model is stepped on it, wherever the weights lie.
        ranks: those that share Muon's work. By default this process does all of it.

    Raises:
        DeviceError: 8-bit states do not work on the model's device.
    """
    recipe, lr = training.recipe, training.inner_lr
    if is_lean(model):
        return _lean(model, training, device or probe(trained_parameters(model)[0].device.type), ranks)
    if recipe == Recipe() and states == "full":
        return torch.optim.AdamW(trained_parameters(model), lr=lr, weight_decay=training.inner_weight_decay)
    matrices = _hidden_matrices(model, training) if recipe.optimizer == "muon" else []
    tables = {id(module.weight) for module in model.modules() if isinstance(module, nn.Embedding)}
    embeddings = [each for each in trained_parameters(model) if id(each) in tables] if states == "8bit" else []
    apart = set(map(id, matrices + embeddings))
    groups = _groups((each for each in trained_parameters(model) if id(each) not in apart), training)
    betas = (recipe.beta1, recipe.beta2)
    parts: list[torch.optim.Optimizer] = []
    if matrices:
        dtype = _type_of_products(device or probe(matrices[0].device.type))
        decay, momentum = training.inner_weight_decay, recipe.muon_momentum
        parts.append(Muon(matrices, lr=lr, weight_decay=decay, dtype=dtype, momentum=momentum, ranks=ranks))
    if groups:
        make = _adamw if states == "full" else _adamw_of_8_bits
        parts.append(make(groups, lr=lr, betas=betas))
    if embeddings:
        # The same optimizer, so that it also goes on with the 8-bit states that a release stored for them.
        parts.append(_adamw_of_8_bits(_groups(embeddings, training), lr=lr, betas=betas, least=sys.maxsize))
    return parts[0] if len(parts) == 1 else CombinedOptimizer(parts)


def trained_parameters(model: nn.Module) -> list[Tensor]:
    """The optimizer's parameters, in the model's order: the adapter's if the model has one, and else all."""
    is_adapted = hasattr(model, "peft_config")
    return [each for each in model.parameters() if each.requires_grad or not is_adapted]


def make_states(inner: torch.optim.Optimizer) -> None:
    """Allocates an optimizer's states. Most do so in their first step: this one changes nothing, and is not counted."""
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
            state["step"] *= 0


def _lean(model: nn.Module, training: Training, device: Device, ranks: Ranks) -> LeanOptimizer:
    recipe, lr, stepping = (
        training.recipe,
        training.inner_lr,
        PieceStepper(device, trained_parameters(model)[0].device.type),
    )
    matrices = _hidden_matrices(model, training) if recipe.optimizer == "muon" else []
    apart, betas = set(map(id, matrices)), (recipe.beta1, recipe.beta2)
    others = [each for each in trained_parameters(model) if id(each) not in apart]
    parts: list[torch.optim.Optimizer] = []
    if matrices:
        settings = {"lr": lr, "weight_decay": training.inner_weight_decay, "momentum": recipe.muon_momentum}
        parts.append(LeanMuon({"params": matrices} | settings, stepping, _type_of_products(device), ranks))
    if groups := _groups(filter(is_corrected, others), training):
        parts.append(LeanAdamW(groups, stepping, lr=lr, betas=betas))
    if groups := _groups((each for each in others if not is_corrected(each)), training):
        parts.append(_adamw(groups, lr=lr, betas=betas))
    return LeanOptimizer(parts, stepping)


def _type_of_products(device: Device) -> torch.dtype:
    """The quickest type for Muon. Unlike the passes, it takes a CPU's bf16 too. Torch's fp16 is slow on most CPUs."""
    for precision in PREFERRED:
        if precision in device.precisions and (precision != "fp16" or device.kind != "cpu"):
            return DTYPES[precision]
    return torch.float32


def _groups(parameters: Iterable[Tensor], training: Training) -> Groups:
    """Parameters with weight decay, and parameters without."""
    decayed, spared = list[Tensor](), list[Tensor]()
    for parameter in parameters:
        (spared if parameter.ndim < 2 and not training.recipe.decays_vectors else decayed).append(parameter)
    groups = (decayed, training.inner_weight_decay), (spared, 0.0)
    return [{"params": group, "weight_decay": decay} for group, decay in groups if group]


def _adamw(groups: Groups, *, lr: float, betas: tuple[float, float]) -> torch.optim.Optimizer:
    """AdamW, with torch's fused kernels if the device has them: only a step tells."""
    tried = nn.Parameter(torch.zeros(1, device=groups[0]["params"][0].device))
    tried.grad = torch.zeros_like(tried)
    try:
        torch.optim.AdamW([tried], fused=True).step()
    except RuntimeError:
        return torch.optim.AdamW(groups, lr=lr, betas=betas)
    return torch.optim.AdamW(groups, lr=lr, betas=betas, fused=True)


def _adamw_of_8_bits(
    groups: Groups, *, lr: float, betas: tuple[float, float], least: int = _MIN_OF_8_BITS
) -> torch.optim.Optimizer:
    device = groups[0]["params"][0].device
    tried = nn.Parameter(torch.zeros(_MIN_OF_8_BITS, device=device))
    tried.grad = torch.ones_like(tried)
    try:
        import_bitsandbytes()
        from bitsandbytes.optim.adamw import AdamW8bit

        AdamW8bit([tried], lr=lr).step()  # bitsandbytes chooses its kernels in the first step
        return AdamW8bit(groups, lr=lr, betas=betas, min_8bit_size=least)
    except (ImportError, RuntimeError, AttributeError) as error:
        cause = next(iter(str(error).splitlines()), type(error).__name__)
        raise DeviceError(
            f"--inner-state 8bit does not work on this machine's {device.type} ({cause}): leave it out"
        ) from None


def _hidden_matrices(model: nn.Module, training: Training) -> list[Tensor]:
    """The matrices that Muon steps: all but embeddings and head."""
    outside = [module for module in model.modules() if isinstance(module, nn.Embedding)]
    heads = [getattr(module, "get_output_embeddings", lambda: None)() for module in model.modules()]
    if not any(head is not None for head in heads):  # a loop's own model: its head has an output for each word
        words = {table.num_embeddings for table in outside}
        heads = [each for each in model.modules() if isinstance(each, nn.Linear) and each.out_features in words][-1:]
    apart = {id(parameter) for module in (*outside, *heads) if module is not None for parameter in module.parameters()}
    apart |= set(map(id, model.parameters())) - set(map(id, trained_parameters(model)))
    inside = {name: each for name, each in model.named_parameters() if id(each) not in apart and each.numel()}
    # Experts' matrices and biases are stacked, so they have one dimension more. Convolutions have three, too.
    stacked = expert_dimensions(training)
    return [each for name, each in inside.items() if each.ndim == (stacked if "experts" in name.split(".") else 2)]


class Updater:
    """Steps the inner optimizer with a batch's gradients: unscales them, clips them, and updates the weights.

    A gradient whose norm is not finite is dropped: the step counts, and changes nothing. Fused optimizers skip such a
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
        """`scaler` is the one that scales the gradients, if any."""
        self._model: Any = model
        self._inner: Any = inner
        self._training = training
        self._device = device
        self._scaler: Any = scaler or torch.amp.GradScaler(device.kind, enabled=False)
        self._ranks = ranks
        self._moves_weights = training.mode != "gradient"
        """In mode `gradient` the gradients themselves are the update."""
        self._is_finite: Tensor | bool = True
        self._were_made: list[Tensor | bool] = []

    def make_states(self) -> None:
        """Allocates the optimizer's states if it has none, so that passes see the memory that is really left.

        Raises:
            NoMemoryError: weights, gradients and states do not fit together.
        """
        if self._inner.state or not self._moves_weights:
            return
        what = "the optimizer's state"
        self._require_room_for_muon(what, 2 * sum(local(each).nbytes for each in trained_parameters(self._model)))
        if (failed := attempt(lambda: make_states(self._inner), self._ranks)) is not None:
            self._inner.state.clear()
            clean_up(self._model)
            raise NoMemoryError(what, self._device, failed.cause)

    def step(self, loss: Tensor | None = None) -> bool:
        """Steps if the gradients and their loss [] are finite. Returns False if the batch needs a smaller fp16 scale.

        Raises:
            NoMemoryError: the step did not fit.
        """
        what, loss = "the optimizer's step", torch.zeros(()) if loss is None else loss
        self._require_room_for_muon(what, 0)
        scale = self._scaler.get_scale()
        step = self._step_lean if isinstance(self._inner, LeanOptimizer) else self._step
        if (failed := attempt(lambda: step(loss), self._ranks)) is not None:
            self._scaler.update(scale)  # or it would refuse to unscale again
            clean_up(self._model)
            self._make_replicas_equal()
            raise NoMemoryError(what, self._device, failed.cause)
        if scale > 1 and not self._is_finite and math.isfinite(loss):
            return False
        self._were_made.append(self._is_finite)
        return True

    def were_made(self) -> list[bool]:
        """For each step since the last call, whether it was made. Waits for the device."""
        made, self._were_made = self._were_made, []
        return [bool(each) for each in made]

    def _step(self, loss: Tensor) -> None:
        self._scaler.unscale_(self._inner)
        # A walk through the model's modules costs a small model a noticeable part of its step.
        parameters = [each for group in self._inner.param_groups for each in group["params"] if each.grad is not None]
        whole_norm = whole(nn.utils.get_total_norm([each.grad for each in parameters]))
        self._is_finite = is_finite = (loss.isfinite() & whole_norm.isfinite()).detach()
        most = self._training.recipe.max_grad_norm
        # Clipping often multiplies by 1. To know that, a GPU would have to wait, and a fake tensor has no value.
        is_known = whole_norm.is_cpu and type(whole_norm) is Tensor
        if most and not (is_known and most / (whole_norm + 1e-6) >= 1):
            nn.utils.clip_grads_with_norm_(parameters, most, whole_norm)
        if self._moves_weights and getattr(self._inner, "_step_supports_amp_scaling", False):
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
        """Unscaling and clipping become one factor, so that the bfloat16 gradients are only read."""
        norm = self._inner.gradient_norm()
        factor = torch.ones_like(norm)
        if self._scaler.is_enabled():
            factor /= self._scaler.get_scale()
            holder = torch.zeros_like(norm)
            holder.grad = norm
            self._scaler.unscale_(torch.optim.Optimizer([holder], {}))  # thereby the scaler learns of an overflow
        self._is_finite = (loss.isfinite() & norm.isfinite()).detach()
        if most := self._training.recipe.max_grad_norm:
            factor *= (most / (norm + 1e-6)).clamp(max=1)  # as torch's clipping
        if self._is_finite:
            self._inner.step_with(factor)
        self._scaler.update()

    def _require_room_for_muon(self, what: str, besides_bytes: int) -> None:
        """Among ranks Muon has collectives, in which the others would wait for one that has failed."""
        if self._ranks.count > 1 and (size_bytes := scratch_bytes(self._inner)):
            reserve_memory(what, besides_bytes + size_bytes, self._device, self._ranks)

    def _make_replicas_equal(self) -> None:
        if is_sharded(self._model):
            return
        for parameter in trained_parameters(self._model):
            state = self._inner.state.get(parameter, {})
            held = (parameter.detach(), correction_of(parameter), *state.values())
            self._ranks.copy([each for each in held if isinstance(each, Tensor)])
            state.update({key: self._ranks.broadcast(each) for key, each in state.items() if isinstance(each, int)})
