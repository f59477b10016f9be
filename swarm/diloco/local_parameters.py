"""Selects a model's *local parameters*, which train beside the shared ones and never leave the machine.

A loop names them with patterns, as in `run.wrap(model, optimizer, local=["head"])`. A pattern is a shell-style wildcard
for the name of a parameter, of a buffer, or of a module with everything in it.

Patterns are each member's own choice, so the run's vector may have a place for a tensor that is local here. That place
is taken by a *stand-in*, a tensor outside the model. It receives each Shared Base and is never trained, so its update
is zero. No local tensor is thus ever linked to the vector.
"""

import difflib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import accumulate, chain, combinations, islice

import torch
from torch import Tensor, nn

from swarm.diloco.model_names import Slot, bare_name, find_slots, plain_name
from swarm.errors import UsageError
from swarm.text.escaping import printable

MAX_PATTERNS = 256
MAX_PATTERN_CHARACTERS = 256
_MAX_NAMED = 3
_MAX_SUBSETS = 256
"""This many subsets of the patterns are tried against a charter's digest, which covers all subsets of eight."""


def read_patterns(patterns: Iterable[str] | str) -> tuple[str, ...]:
    """Return the patterns that a loop has passed as `local`, each once. Raises UsageError."""
    given: object = [patterns] if isinstance(patterns, str) else patterns
    items: list[object] = [given]
    if isinstance(given, Iterable):  # pyright: ignore[reportUnnecessaryIsInstance]
        items = list(islice(given, MAX_PATTERNS + 1))

    texts = [item for item in items if isinstance(item, str)]
    if len(texts) < len(items):
        raise UsageError('`local` takes names, and not modules or tensors: write local=["head", "blocks.*.norm"]')
    if len(texts) > MAX_PATTERNS or any(len(text) > MAX_PATTERN_CHARACTERS for text in texts):
        raise UsageError(
            f"`local` takes up to {MAX_PATTERNS} patterns of {MAX_PATTERN_CHARACTERS} characters: name whole modules, "
            "or use * for any text"
        )
    return tuple(dict.fromkeys(texts))


class LocalParameters:
    """The parameters and buffers of one model that stay on this machine. Without patterns there are none.

    Raises:
        UsageError: A pattern matches nothing, so the tensor that it was meant for would be shared.
    """

    def __init__(self, model: nn.Module | None = None, patterns: Sequence[str] = ()) -> None:
        self.patterns = tuple(patterns)
        self._all_slots = find_slots(model) if model is not None and patterns else {}
        self._tensors = {name: slot.tensor for name, slot in self._all_slots.items()}
        """These references keep the tensors' ids valid, even if a module replaces a buffer."""

        self._ids_by_pattern = {
            pattern: {id(tensor) for name, tensor in self._tensors.items() if _matches(pattern, name)}
            for pattern in patterns
        }
        unmatched = [pattern for pattern, ids in self._ids_by_pattern.items() if not ids]
        if unmatched:
            raise UsageError(
                f"the local pattern {list_names(map(repr, unmatched))} matches nothing in this model"
                f"{self._guess(unmatched[0])}, so a private tensor might be shared: use the names of "
                "model.named_parameters(), with * for any text"
            )

        self._ids = set(chain.from_iterable(self._ids_by_pattern.values()))
        self._unnamed: list[str] = []
        """The trained parameters that neither a pattern nor the run has."""
        self._stood_in: list[str] = []
        """The run's tensors that have a stand-in."""

    def __contains__(self, tensor: Tensor) -> bool:
        return id(tensor) in self._ids

    def matches(self, name: str) -> bool:
        """Return whether a pattern matches a name, which the model need not have."""
        return any(_matches(pattern, name) for pattern in self.patterns)

    def slots(self) -> dict[str, Slot]:
        """Return the local tensors of the model's `state_dict` by their plain names. A tied one appears once."""
        slots_by_id: dict[int, tuple[str, Slot]] = {}
        for name in sorted(self._all_slots, key=plain_name):
            tensor = self._tensors[name]
            slot = self._all_slots[name]
            if tensor in self and slot.is_persistent:
                slots_by_id.setdefault(id(tensor), (plain_name(name), slot))
        return dict(slots_by_id.values())

    def include_unshared(self, unshared: Mapping[str, Tensor]) -> None:
        """Make parameters local that no pattern matches, although they are trained and the run does not share them."""
        self._unnamed += unshared
        self._ids.update(map(id, unshared.values()))

    # --- keeping them out of the vector -------------------------------------------------------------------------------

    def without_local(self, named: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return those of some tensors that are not local."""
        return {name: tensor for name, tensor in named.items() if tensor not in self}

    def candidates(self, named: Mapping[str, Tensor]) -> Iterator[dict[str, Tensor]]:
        """Yield the subsets of some tensors that a run may share, for a charter that has only a digest of its own.

        The run may have the tensors of some patterns and lack those of the others. The first subset has none of them.
        """
        groups = list(self._ids_by_pattern.values())
        sizes = dict.fromkeys([0, len(groups), *range(1, len(groups))])  # none and all are the likeliest
        subsets = chain.from_iterable(combinations(groups, size) for size in sizes)
        for subset in islice(subsets, _MAX_SUBSETS):
            absent_ids = self._ids.difference(*subset)
            yield {name: tensor for name, tensor in named.items() if id(tensor) not in absent_ids}

    def with_stand_ins(self, named: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the tensors of a run's vector, with a stand-in in place of each local one."""
        return {name: self.stand_in(name, tensor.shape) if tensor in self else tensor for name, tensor in named.items()}

    def stand_in(self, name: str, shape: Sequence[int]) -> Tensor:
        """Return a new stand-in for one of the run's tensors."""
        self._stood_in.append(name)
        # Ranks copy it to each other, which their backend may be able to do only on the model's device.
        devices = (tensor.device for tensor in self._tensors.values() if tensor.requires_grad)
        return torch.zeros(tuple(shape), dtype=torch.float32, device=next(devices, "cpu"))

    # --- warnings -----------------------------------------------------------------------------------------------------

    def warnings_about_model(self) -> list[str]:
        """Return a warning if the patterns keep more tensors local than they name."""
        tied = [name for name, tensor in self._tensors.items() if tensor in self and not self.matches(name)]
        if not tied:
            return []
        names = list_names(map(plain_name, tied))
        return [f"a local parameter is tied to {names}, which is therefore local too. Untie them to share it"]

    def warnings_about_run(self, *, is_secure: bool) -> list[str]:
        """Return warnings if the patterns are not those that the run was founded for, once its vector has been found.

        Args:
            is_secure: Whether the run uses secure aggregation.
        """
        warnings: list[str] = []
        if self._unnamed:
            warnings.append(
                f"this model trains {list_names(self._unnamed)}, which neither the run shares nor `local` names. It is "
                "kept as a local parameter: add it to `local`, or freeze it"
            )
        if self._stood_in:
            exposure = ", and the secure sum hides their changes to it among fewer members" if is_secure else ""
            warnings.append(
                f"the run shares {list_names(self._stood_in)}, which `local` keeps on this machine. This peer takes no "
                f"values for it and sends zeros. If other members share it, they learn it more slowly{exposure}: agree "
                "on the same patterns"
            )
        return warnings

    def _guess(self, pattern: str) -> str:
        """Return a remark with the name that a mistyped pattern may mean, or an empty string."""
        paths = {path for name in self._tensors for path in _paths(plain_name(name))}
        longer = sorted(path for path in paths if path.endswith(f".{pattern}"))
        guesses = longer or difflib.get_close_matches(pattern, paths, 1)
        return f" (did you mean {guesses[0]!r}?)" if guesses else ""


def list_names(names: Iterable[str]) -> str:
    """Join the first few names for a message. Some may come from the run's founder, who may be a stranger."""
    all_names = list(names)
    listed = ", ".join(printable(name[:MAX_PATTERN_CHARACTERS]) for name in all_names[:_MAX_NAMED])
    omitted = len(all_names) - _MAX_NAMED
    return f"{listed} and {omitted:,} more" if omitted > 0 else listed


def _matches(pattern: str, name: str) -> bool:
    """Return whether a pattern matches a tensor or a module around it, with or without the wrappers in its name."""
    spellings = {name, plain_name(name), bare_name(name)}
    return any(fnmatchcase(path, pattern) for spelling in spellings for path in _paths(spelling))


def _paths(name: str) -> Iterator[str]:
    """Yield "a", "a.b" and "a.b.c" for the name "a.b.c"."""
    return accumulate(name.split("."), lambda path, part: f"{path}.{part}")


NO_LOCAL_PARAMETERS = LocalParameters()
