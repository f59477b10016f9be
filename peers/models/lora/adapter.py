"""Puts a LoRA adapter (arXiv 2106.09685) on a model of `transformers`, with peft.

An adapted layer computes W x + (alpha / rank) B A x. W is frozen. The factors A and B of all layers are float32, and
they are the run's flat vector. The model keeps its class, so losses, attention and checkpointing work as without them.
"""

import difflib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from transformers.pytorch_utils import Conv1D

from peers.models.lora.nf4 import import_bitsandbytes
from swarm.charter.model import Adapter
from swarm.errors import ModelError
from swarm.text.escaping import printable
from swarm.vector.flatten import trained_parameters

if TYPE_CHECKING:
    from peft import LoraConfig

_ALL_LINEAR = "all-linear"
"""peft's name for every linear layer but the head."""
ROUTERS = ("gate", "router")
"""The names of the layers that choose experts. Small changes there send tokens elsewhere."""
_MAX_LISTED_NAMES = 8


def targets_in(model: Any, requested: Sequence[str] = ()) -> tuple[str, ...]:
    """Return the names of the layers to adapt.

    These are the `requested` ones, in any case. Without any, or with "all-linear" among them, all linear layers of the
    language model are added, except the head and routers.

    Raises:
        ModelError: The model has no linear layer of a requested name.
    """
    known = _adaptable_names(model)
    chosen = {name.casefold(): name for name in requested if name.casefold() != _ALL_LINEAR}
    unknown = [name for folded, name in chosen.items() if folded not in known]
    if unknown:
        raise _unknown_layer_error(unknown, list(known.values()))

    wants_all = not chosen or any(name.casefold() == _ALL_LINEAR for name in requested)
    if wants_all:
        chosen |= {folded: name for folded, name in known.items() if name not in ROUTERS and not name.isdecimal()}
    if not chosen:
        raise ModelError("this model has no linear layers to adapt: leave --lora out")
    return tuple(sorted(known[folded] for folded in chosen))


def _adaptable_names(model: Any) -> dict[str, str]:
    """Return the last names of the linear layers that peft can adapt, by their case-folded spelling."""
    head = model.get_output_embeddings()
    names: dict[str, str] = {}
    for path, module in model.get_decoder().named_modules():
        if isinstance(module, nn.Linear | Conv1D) and module is not head:
            name = path.rpartition(".")[2]
            names[name.casefold()] = name
    for name in _unsupported_by_peft(model):
        names.pop(name, None)
    return names


def _unknown_layer_error(unknown: list[str], known: list[str]) -> ModelError:
    similar = difflib.get_close_matches(unknown[0], known, 1)
    guess = f" (did you mean {similar[0]}?)" if similar else ""
    listed = ", ".join(map(printable, unknown[:_MAX_LISTED_NAMES]))
    choices = ", ".join(sorted(known))
    return ModelError(f"this model has no linear layer {listed}{guess}: give --lora-targets some of {choices}")


def _unsupported_by_peft(model: Any) -> tuple[str, ...]:
    """Return the names of linear layers that peft refuses in this model, or mistakes for its stacked experts."""
    if model.config.model_type in ("falcon_h1", "mamba", "mamba2", "falcon_mamba", "nemotron_h"):
        return ("out_proj",)  # Mamba's kernels read that weight without its layer
    has_stacks = any(name.endswith("experts.gate_up_proj") for name, _ in model.named_parameters())
    return ("gate_proj", "up_proj", "down_proj") if has_stacks else ()


def lora_config(adapter: Adapter, *, is_transposed: bool = False) -> "LoraConfig":
    """Return the charter's adapter as a peft config. Set `is_transposed` if the layers are GPT-2's `Conv1D`."""
    import_bitsandbytes()
    from peft import LoraConfig  # takes a second, which other runs save

    return LoraConfig(
        r=adapter.rank,
        lora_alpha=adapter.alpha,
        target_modules=list(adapter.targets),
        fan_in_fan_out=is_transposed,
        task_type="CAUSAL_LM",
    )


def add_adapter(model: Any, adapter: Adapter, seed: int = 0) -> None:
    """Freeze a model's own weights, and add an adapter that changes nothing yet: A is seeded, and B is zero.

    Raises:
        ModelError: The model has none of the adapter's layers.
    """
    import_bitsandbytes()
    from peft import inject_adapter_in_model

    model.requires_grad_(requires_grad=False)
    torch.manual_seed(seed)
    is_transposed = any(isinstance(module, Conv1D) for module in model.modules())
    try:
        inject_adapter_in_model(lora_config(adapter, is_transposed=is_transposed), model)
    except ValueError:
        raise ModelError(f"peft cannot adapt the layers {', '.join(adapter.targets)} of this model") from None
    for parameter in trained_parameters(model).values():
        parameter.data = parameter.data.float()
