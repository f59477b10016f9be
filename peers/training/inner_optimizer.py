"""Makes the inner optimizer of the built-in trainer from the charter's recipe.

    recipe      matrices between embeddings and head    embeddings, head    norms, biases, other vectors
    (none)      torch's AdamW, with weight decay on everything
    adamw       AdamW                                   AdamW               AdamW without weight decay
    muon        Muon                                    AdamW               AdamW without weight decay

Muon's steps are scaled to the size of AdamW's, so that one learning rate fits both (arXiv 2502.16982). A peer may
choose bitsandbytes' 8-bit states for AdamW: they take a quarter of the memory. Embeddings keep 32-bit states, since
rare words' moments would round to nothing beside those of frequent words (arXiv 2110.02861).

A lean model gets the same recipe from `peers.training.lean`, whose states always have 8 bits.
"""

import sys
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from peers.machine.accelerator import PREFERRED, States
from peers.machine.device import DTYPES, Device, probe
from peers.models.lora.nf4 import import_bitsandbytes
from peers.training.lean.adamw import LeanAdamW
from peers.training.lean.muon import LeanMuon
from peers.training.lean.optimizer import LeanOptimizer
from peers.training.lean.stepping import Stepping
from peers.training.lean.weights import is_corrected, is_lean
from peers.training.muon import Muon
from peers.training.side_by_side import SideBySide
from swarm.charter.manifest import Recipe, Training
from swarm.compat.charters import has_plain_muon
from swarm.diloco.ranks import ALONE, Ranks
from swarm.errors import DeviceError

_LEAST_OF_8_BITS = 4096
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
        return _lean(model, training, device or probe(trained(model)[0].device.type), ranks)
    if recipe == Recipe() and states == "full":
        return torch.optim.AdamW(trained(model), lr=lr, weight_decay=training.inner_weight_decay)
    matrices = _hidden_matrices(model, training) if recipe.optimizer == "muon" else []
    embeddings = _embeddings(model) if states == "8bit" else []
    apart = set(map(id, matrices + embeddings))
    groups = _groups((each for each in trained(model) if id(each) not in apart), training)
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
    return parts[0] if len(parts) == 1 else SideBySide(parts)


def trained(model: nn.Module) -> list[Tensor]:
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
    recipe, lr, stepping = training.recipe, training.inner_lr, Stepping(device, trained(model)[0].device.type)
    matrices = _hidden_matrices(model, training) if recipe.optimizer == "muon" else []
    apart, betas = set(map(id, matrices)), (recipe.beta1, recipe.beta2)
    others = [each for each in trained(model) if id(each) not in apart]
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
    decayed: list[Tensor] = []
    spared: list[Tensor] = []
    for parameter in parameters:
        is_spared = parameter.ndim < 2 and not training.recipe.decays_vectors
        (spared if is_spared else decayed).append(parameter)
    groups: Groups = [
        {"params": decayed, "weight_decay": training.inner_weight_decay},
        {"params": spared, "weight_decay": 0.0},
    ]
    return [group for group in groups if group["params"]]


def _adamw(groups: Groups, *, lr: float, betas: tuple[float, float]) -> torch.optim.Optimizer:
    """AdamW, with torch's fused kernels if the device has them."""
    is_fused = _has_fused(groups[0]["params"][0].device)
    return torch.optim.AdamW(groups, lr=lr, betas=betas, fused=is_fused or None)


def _adamw_of_8_bits(
    groups: Groups, *, lr: float, betas: tuple[float, float], least: int = _LEAST_OF_8_BITS
) -> torch.optim.Optimizer:
    device = groups[0]["params"][0].device
    tried = nn.Parameter(torch.zeros(_LEAST_OF_8_BITS, device=device))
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


def _has_fused(device: torch.device) -> bool:
    """Whether torch has a fused AdamW here: only a step tells."""
    tried = nn.Parameter(torch.zeros(1, device=device))
    tried.grad = torch.zeros_like(tried)
    try:
        torch.optim.AdamW([tried], fused=True).step()
    except RuntimeError:
        return False
    return True


def _embeddings(model: nn.Module) -> list[Tensor]:
    tables = {id(module.weight) for module in model.modules() if isinstance(module, nn.Embedding)}
    return [each for each in trained(model) if id(each) in tables]


def _hidden_matrices(model: nn.Module, training: Training) -> list[Tensor]:
    """The matrices that Muon steps: all but embeddings and head."""
    outside = [module for module in model.modules() if isinstance(module, nn.Embedding)]
    heads = [getattr(module, "get_output_embeddings", lambda: None)() for module in model.modules()]
    if not any(head is not None for head in heads):  # a loop's own model: its head has an output for each word
        words = {table.num_embeddings for table in outside}
        heads = [each for each in model.modules() if isinstance(each, nn.Linear) and each.out_features in words][-1:]
    apart = {id(parameter) for module in (*outside, *heads) if module is not None for parameter in module.parameters()}
    apart |= set(map(id, model.parameters())) - set(map(id, trained(model)))
    inside = {name: each for name, each in model.named_parameters() if id(each) not in apart and each.numel()}
    if has_plain_muon(training):
        return [each for each in inside.values() if each.ndim == 2]
    # Experts' matrices and biases are stacked, so they have one dimension more. Convolutions have three, too.
    return [each for name, each in inside.items() if each.ndim == 2 + ("experts" in name.split("."))]
