"""Builds the built-in trainer's inner optimizer from the charter's hyperparameters. `updater.py` steps it.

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

import sys
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from peers.machine.accelerator import PREFERRED, Device, States
from peers.machine.device import DTYPES, probe
from peers.models.lora.nf4 import import_bitsandbytes
from peers.training.combined_optimizer import CombinedOptimizer
from peers.training.lean.muon import LeanMuon
from peers.training.lean.optimizer import LeanAdamW, LeanOptimizer
from peers.training.lean.stepping import PieceStepper
from peers.training.lean.weights import is_corrected, is_lean
from peers.training.muon import Muon
from swarm.charter.manifest import Recipe, Training
from swarm.compat.charters import expert_dimensions
from swarm.diloco.ranks import ALONE, Ranks
from swarm.errors import DeviceError

_MIN_8BIT_ELEMENTS = 4096
"""Tensors with fewer elements keep 32-bit states."""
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
    if training.mode == "gradient":
        # This optimizer never steps, and only holds the settings that the trainer declares.
        betas = (hyperparameters.beta1, hyperparameters.beta2)
        return torch.optim.AdamW(_decay_groups(parameters, training), lr=lr, betas=betas)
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
