"""Wraps a loss function so that it runs its model through `torch.compile`. `compiling.py` decides whether that pays.

Layers are usually compiled one by one, and equal layers share their code. One graph of the whole model would take
longer with every layer, and would return all gradients at once, in addition to the sums of earlier micro-batches.

Both wrappers first call `torch.compile` inside a forward pass. It refuses some versions of Python, and only a failure
within a pass reaches all of a trainer's processes.

A kernel library such as Liger could also fuse the loss, but machines without Triton would need a second implementation.
"""

from collections.abc import Sequence
from contextlib import nullcontext
from functools import cache, partial
from typing import Any

import torch
from torch import nn
from torch._inductor.custom_graph_pass import CustomGraphPass
from torch.utils.checkpoint import CheckpointPolicy

from peers.models.loss import Loss, using_compiler
from peers.models.torch_modes import replaced_forwards
from peers.training.summing import bf16_embeddings, summing_forward

TINY_PARAMETERS = 2_000_000
"""A model with fewer parameters may be compiled as one graph."""


def compile_as_one_graph(loss: Loss) -> Loss:
    """Return the loss compiled as a whole. A tiny model on a CPU would take 6 % longer with a call for each layer."""
    compiler: Any = cache(partial(torch.compile, dynamic=False))

    def compiled(model: Any, tokens_BL: torch.Tensor) -> Any:
        return compiler(loss)(model, tokens_BL)

    return compiled


def compile_by_layer(loss: Loss, model: Any, summing: Sequence[nn.Module] = ()) -> Loss:
    """Return the loss with compiled layers, final norm and work on logits. Outside its calls, the model stays plain.

    Args:
        summing: The linear layers whose backward product adds straight into their weights' gradients
            (`peers.training.summing`). If there are any, the embeddings are also cast to bfloat16.
    """
    options: Any = {"joint_custom_post_pass": _SaveResidual()} if summing else None
    compiler = cache(partial(torch.compile, dynamic=False, options=options))
    modules = _layers_and_final_norm(model)

    def compiled(model: Any, tokens_BL: torch.Tensor) -> Any:
        forwards = {module: compiler(module.forward) for module in modules}
        summing_forwards = {linear: summing_forward(linear) for linear in summing}
        with (
            replaced_forwards(forwards | summing_forwards),
            model.get_input_embeddings().register_forward_hook(bf16_embeddings) if summing else nullcontext(),
            using_compiler(model, compiler),
        ):
            return loss(model, tokens_BL)

    return compiled


def _layers_and_final_norm(model: Any) -> list[nn.Module]:
    children = list(model.get_decoder().children())
    modules: list[nn.Module] = []
    for child in children:
        if isinstance(child, nn.ModuleList):
            modules.extend(child)
    return modules + [child for child in children if "Norm" in type(child).__name__]


class _SaveResidual(CustomGraphPass):
    """A pass over a layer's graph that makes Inductor save `input + attention(input)` for the backward pass.

    By default, the backward pass would compute that sum again. The gradients of both of the layer's norms would then
    read the layer's input, and Inductor would fuse them into a kernel that reads more memory.
    """

    def __call__(self, graph: Any) -> None:
        for addition in graph.find_nodes(op="call_function", target=torch.ops.aten.add.Tensor):
            is_in_forward_pass = addition.meta.get("partitioner_tag") == "is_forward"
            # A "placeholder" is an input of the graph, such as the layer's hidden states.
            if is_in_forward_pass and addition.all_input_nodes[0].op == "placeholder":
                addition.meta["recompute"] = CheckpointPolicy.MUST_SAVE

    def uuid(self) -> str:
        return "save-residual-1"  # a part of the key of Inductor's cache
