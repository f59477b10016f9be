"""Helps with the hooks that watch a user's model, so that the user's script does not notice them."""

from collections import OrderedDict
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle


def keep_out_of_copies(hook: RemovableHandle) -> RemovableHandle:
    """Leave a module's hook out of `copy.deepcopy` and `torch.save`, and return it.

    A saved model would otherwise need Tapestry to be loaded, and `torch.load` would refuse it under `weights_only`.
    """
    for reference in (hook.hooks_dict_ref, *hook.extra_dict_ref):
        hooks = reference()
        # Both `copy` and `pickle` look this method up on the instance, and a module's hooks are in OrderedDicts.
        reducer = vars(hooks).setdefault("__reduce_ex__", _Reducer(hooks))
        reducer.omitted_ids.add(hook.id)
    return hook


class _Reducer:
    """Describes a dict of hooks to `copy` and `pickle`, without some of its entries."""

    def __init__(self, hooks: Any) -> None:
        self._hooks = hooks
        self.omitted_ids: set[int] = set()

    def __call__(self, protocol: int) -> tuple[Any, ...]:
        kept = [(key, hook) for key, hook in self._hooks.items() if key not in self.omitted_ids]
        return OrderedDict, (), None, None, iter(kept)


def can_read_values() -> bool:
    """Return whether a hook may read tensors' values, which would break a graph, a trace or a `torch.func` call."""
    if torch.compiler.is_compiling() or torch.jit.is_tracing():  # pyright: ignore[reportPrivateImportUsage]
        return False
    if torch._C._are_functorch_transforms_active():  # pyright: ignore[reportPrivateUsage]
        return False
    return not (torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())
