"""Restores the layout of a run's original checkpoint in an export, if the run trains only its language model.

Of a model for text and images such as Qwen3.5, `transformers` builds a causal LM without the vision tower, and renames
the remaining tensors. Only those are in the run's vector. One of the model's files therefore keeps all other tensors,
and lists the checkpoint's own names for the language model's.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import transformers.core_model_loading as loading
from safetensors import safe_open
from torch import Tensor
from transformers.conversion_mapping import get_model_conversion_mapping

from peers.models.mapped import header_of, mapped_tensors
from swarm.corpora.model_files import UNTRAINED_NAME
from swarm.errors import ModelError

_NAMES_KEY = "language_model_tensors"

StoredNames = dict[str, list[tuple[str, str | None]]]
"""For each name in a model, its names in files, each with the pattern of the rule that converts it, if any."""
ToStored = Callable[[dict[str, Tensor]], dict[str, Tensor]]
"""A function that converts some of a model's tensors into the tensors of its files."""


@dataclass(frozen=True)
class OriginalLayout:
    """What an export needs, besides the Shared Base, to look like the adopted checkpoint."""

    trained_names: frozenset[str]
    """The checkpoint's names for the tensors of the language model."""
    untrained: Mapping[str, Tensor]
    """Its other tensors, such as the vision tower's."""

    def converter(self, model: Any) -> ToStored:
        """Return the function that gives a language model's tensors the checkpoint's names and shapes."""
        match_stored_names(model, self.trained_names)

        def stored_name(name: str) -> str:
            # transformers drops this prefix while loading, but has no rule that would put it back.
            prefixed = f"{model.base_model_prefix}.{name}"
            return prefixed if prefixed in self.trained_names else name

        def to_stored(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
            reverted = loading.revert_weight_conversion(model, tensors)
            return {stored_name(name): tensor for name, tensor in reverted.items()}

        return to_stored

    def encode(self) -> bytes:
        """Return the content of the file that `read_layout` reads."""
        header, starts = header_of(self.untrained, {_NAMES_KEY: json.dumps(sorted(self.trained_names))})
        data = (self.untrained[name].flatten().view(torch.uint8).numpy().data for name in starts)
        return b"".join([header, *data])


def layout_of(model: Any, stored: Mapping[str, Tensor]) -> OriginalLayout:
    """Split a checkpoint's tensors into those that a language model loads, and the rest."""
    known = model.state_dict()
    groups = match_stored_names(model, stored)
    loaded_targets = groups.keys() & known.keys()
    trained = frozenset(name for target in loaded_targets for name, _ in groups[target])
    return OriginalLayout(trained, {name: tensor for name, tensor in stored.items() if name not in trained})


def read_layout(files: Path | None) -> OriginalLayout | None:
    """Return the layout among a run's verified model files, or None if there is none.

    Runs of release 0.10 have none, because they kept only the language model.

    Raises:
        ModelError: the file is malformed.
    """
    if files is None or not (files / UNTRAINED_NAME).is_file():
        return None
    path = files / UNTRAINED_NAME
    untrained = mapped_tensors(path)
    try:
        with safe_open(path, "pt", backend="pread") as file:
            names = frozenset(map(str, json.loads(file.metadata()[_NAMES_KEY])))
    except KeyError, TypeError, ValueError:
        raise ModelError(f"{path} lists no tensor names: the founder must found the run again") from None
    return OriginalLayout(names, untrained)


def match_stored_names(model: Any, names: Iterable[str]) -> StoredNames:
    """Match a checkpoint's tensor names with a model's. A name without a match stands for itself.

    As after `from_pretrained`, the model then remembers the rules that were needed, and reverts those when it is saved.
    """
    known = model.state_dict()
    rules = get_model_conversion_mapping(model)
    renamings = [rule for rule in rules if isinstance(rule, loading.WeightRenaming)]
    converters = [rule for rule in rules if isinstance(rule, loading.WeightConverter)]

    groups: StoredNames = defaultdict(list)
    for name in sorted(names, key=loading.dot_natural_key):
        target, pattern = loading.rename_source_key(name, renamings, converters, model.base_model_prefix, known)
        if target not in known:
            target = name
            pattern = None
        groups[target].append((name, pattern))
    model._weight_conversions = [rule for rule in rules if rule.was_used()]
    return groups
