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

_ALL = "all-linear"
"""peft's word for every linear layer but the head."""
ROUTERS = ("gate", "router")
"""Names of the layers that choose experts. Small changes there send tokens elsewhere."""


def targets_in(model: Any, typed: Sequence[str] = ()) -> tuple[str, ...]:
    """The layers to adapt: those typed, or else all linear layers of the language model but head and routers.

    Raises:
        ModelError: the model has no linear layer of a typed name.
    """
    head = model.get_output_embeddings()
    layers = {name: each for name, each in model.get_decoder().named_modules() if isinstance(each, nn.Linear | Conv1D)}
    known = {(last := name.rpartition(".")[2]).casefold(): last for name, each in layers.items() if each is not head}
    for name in _not_for_peft(model):
        known.pop(name, None)
    wanted = {name.casefold(): name for name in typed if name.casefold() != _ALL}
    if unknown := [name for folded, name in wanted.items() if folded not in known]:
        near = difflib.get_close_matches(unknown[0], known.values(), 1)
        named, guess = ", ".join(map(printable, unknown[:8])), f" (did you mean {near[0]}?)" if near else ""
        choice = ", ".join(sorted(known.values()))
        raise ModelError(f"this model has no linear layer {named}{guess}: give --lora-targets some of {choice}")
    if not wanted or len(wanted) < len(set(map(str.casefold, typed))):
        wanted |= {folded: name for folded, name in known.items() if name not in ROUTERS and not name.isdecimal()}
    if not wanted:
        raise ModelError("this model has no linear layers to adapt: leave --lora out")
    return tuple(sorted(known[folded] for folded in wanted))


def _not_for_peft(model: Any) -> tuple[str, ...]:
    """Names of linear layers that peft refuses in this model, or takes for those of its stacked experts."""
    if model.config.model_type in ("falcon_h1", "mamba", "mamba2", "falcon_mamba", "nemotron_h"):
        return ("out_proj",)  # Mamba's kernels read that weight without its layer
    has_stacks = any(name.endswith("experts.gate_up_proj") for name, _ in model.named_parameters())
    return ("gate_proj", "up_proj", "down_proj") if has_stacks else ()


def lora_config(adapter: Adapter, *, is_transposed: bool = False) -> "LoraConfig":
    """The charter's adapter in peft's words. `is_transposed`: the layers are GPT-2's `Conv1D`."""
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
    """Freezes a model's own weights, and adds an adapter that changes nothing yet: A is seeded, and B is zero.

    Raises:
        ModelError: the model has none of the adapter's layers.
    """
    import_bitsandbytes()
    from peft import inject_adapter_in_model

    model.requires_grad_(requires_grad=False)
    torch.manual_seed(seed)
    is_transposed = any(isinstance(each, Conv1D) for each in model.modules())
    try:
        inject_adapter_in_model(lora_config(adapter, is_transposed=is_transposed), model)
    except ValueError:
        raise ModelError(f"peft cannot adapt the layers {', '.join(adapter.targets)} of this model") from None
    for parameter in trained_parameters(model).values():
        parameter.data = parameter.data.float()
