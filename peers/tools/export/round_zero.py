"""Finds a run's initial weights, called *round 0*, with which `tapestry eval` compares a model.

A run begins either with random weights from a seed, or with a pretrained model that it has *adopted*. Wherever the
weights come from, they are accepted only if they have the digest in the charter. An *adapter run* trains only a LoRA
adapter, so its round 0 is the frozen model below that adapter.

Two models may not fit in memory. So the result is a *loader*, a function that later replaces the weights of the model
that is already loaded. N is the number of elements in the Shared Base.
"""

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from peers.models import hub, locate, resolver
from peers.models.card import hub_repository
from peers.models.initial_state import allocate_base_for, initial_state
from peers.models.initial_state_file import create_initial_state_file
from peers.models.lora.adapter_folder import load_adapted_base
from peers.models.lora.frozen_sources import frozen_of, require_frozen
from peers.models.model import load_vector
from peers.models.weights import (
    load_one_by_one,
    outline_of,
)
from peers.tools.export.loading import LoadedModel
from peers.tools.export.source import BaseFetcher, read_source
from swarm.chain.run import Run
from swarm.charter.model import Model
from swarm.errors import ModelError, NetworkError, StateError, TapestryError, UsageError
from swarm.identity.peer_id import PeerId
from swarm.net.invite import Invite
from swarm.node.discovery.address_book import AddressBook
from swarm.node.discovery.entry import select_batch
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.storage.resume import initial_state_leaves, read_initial_weights
from swarm.storage.store import snapshot_rounds
from swarm.vector.grid import Readable

_INITIAL_WEIGHTS_NAME = f"{Path(CHARTER_NAME).stem}.state0.safetensors"
"""The file of initial weights in the folder that `tapestry found` creates."""
REMEDY = f"give --initial-weights with the run's invite, the adopted model, or the founder's {_INITIAL_WEIGHTS_NAME}"


@dataclass(frozen=True)
class Unavailable:
    """Round 0 cannot be found."""

    warning: str
    """The cause and the remedy, for the user."""


class _Candidate(NamedTuple):
    """A possible source of the initial weights."""

    name: str
    get_weights: Callable[[], Readable]


def find_round_zero_loader(
    loaded: LoadedModel, run: Run, location: str | None, fetcher: BaseFetcher
) -> Callable[[], None] | Unavailable:
    """Return a function that turns `loaded.model` into the model of round 0, if that can be found.

    Args:
        location: the value of `--initial-weights`. Without one, the usual sources are tried.

    Raises:
        TapestryError: `location` does not have the initial weights.
    """
    if run.charter.model.is_adapter:
        return _find_frozen_loader(loaded, run, location, fetcher)
    initial_N = find_initial_weights(run, loaded.source, location, fetcher)
    return initial_N if isinstance(initial_N, Unavailable) else partial(_load_base, loaded, initial_N)


def find_initial_weights(
    run: Run, source: Path | Invite | None, location: str | None, fetcher: BaseFetcher
) -> Readable | Unavailable:
    """Return the vector of round 0 in a run that trains all weights. Raises as `find_round_zero_loader`."""
    if location is not None:
        return _read_initial_weights(run, location, fetcher)

    # Take the first candidate that works, and collect the errors of the others.
    failures: list[str] = []
    initial_N = resolver.find(_candidates(run, source, fetcher), partial(_try_candidate, run, fetcher), failures.append)
    if initial_N is None:
        cause = "; ".join(failures) or "the run began with a model that is neither kept here nor on the hub"
        return Unavailable(f"round 0 is not scored ({cause}): {REMEDY}")
    return initial_N


def _load_base(loaded: LoadedModel, base_N: Readable) -> None:
    try:
        load_vector(loaded.model, base_N)
    except ValueError:
        raise ModelError("the model is not that of the charter beside it: export it again") from None


def _find_frozen_loader(
    loaded: LoadedModel, run: Run, location: str | None, fetcher: BaseFetcher
) -> Callable[[], None] | Unavailable:
    """Do what `find_round_zero_loader` does, for an adapter run.

    Its round 0 is the frozen model, which an adapter of zeros leaves unchanged.
    """
    spec = run.charter.model
    zeros_N = np.zeros(spec.parameters, np.float32)
    has_separate_adapter = hasattr(loaded.model, "peft_config")
    if has_separate_adapter:
        if location is not None:
            raise UsageError(
                "round 0 of an adapter run is its frozen model, which is here: leave --initial-weights out"
            )
        return partial(_load_base, loaded, zeros_N)

    # The adapter has been merged into the loaded weights, so the frozen ones must come from elsewhere.
    fetcher.report("looking for the frozen model, which is round 0")
    if location is not None:
        frozen = _frozen_weights_at(location, spec, fetcher)
    else:
        try:
            frozen = frozen_of(None, spec)
        except TapestryError as error:
            remedy = "give --initial-weights with the frozen model, a state folder or an invite"
            return Unavailable(f"round 0 is not scored ({error}): {remedy}")

    def load() -> None:
        loaded.model = load_adapted_base(spec, zeros_N, frozen, loaded.tokenizer)

    return load


def _frozen_weights_at(location: str, spec: Model, fetcher: BaseFetcher) -> Path:
    source = read_source(location)
    if source is None:
        return require_frozen(locate.resolve(location).folder, spec)
    try:
        verified = fetcher.get_base(source, None)
    except NetworkError, StateError:
        # Any round leads to the frozen weights, and even a bootstrap node has round 0.
        verified = fetcher.get_base(source, 0)
    fetcher.get_frozen_weights(source, verified)
    return frozen_of(verified.state, spec)


def _read_initial_weights(run: Run, location: str, fetcher: BaseFetcher) -> Readable:
    """Read the initial weights from a file, a founder's folder, a run or the adopted model. Raises TapestryError."""
    paths = (Path(location), Path(location, _INITIAL_WEIGHTS_NAME))
    files = [path for path in paths if os.path.isfile(path)]  # noqa: PTH113 - the name may be too long for `Path`
    source = read_source(location)
    if files:
        base_N = read_initial_weights(files[0])
    elif source is not None:
        base_N = fetcher.get_base(source, 0).base_N
    else:
        base_N = _read_adopted_weights(run, locate.resolve(location).folder, fetcher)
    return _verify_initial_weights(run, base_N, f"--initial-weights {location}")


def _candidates(run: Run, source: Path | Invite | None, fetcher: BaseFetcher) -> Iterator[_Candidate]:
    """Yield the possible sources of the initial weights, beginning with those that need no download."""
    spec = run.charter.model
    if isinstance(source, Path) and 0 in snapshot_rounds(source):
        yield _Candidate("the state folder", lambda: fetcher.get_base(source, 0).base_N)
    is_successor = bool(run.charter.run.predecessor.run_id)  # Its round 0 is another run's trained model.
    is_adopted = spec.origin or spec.checkpoint_digest
    if not (is_adopted or is_successor):
        yield _Candidate("the usual seed", lambda: _draw_initial_weights(run, fetcher))
    is_on_hub = bool(hub_repository(spec.origin)) and not is_successor
    cached = hub.find_cached_snapshot(spec.origin) if is_on_hub else None
    if cached is not None:
        yield _Candidate(spec.origin, lambda: _read_adopted_weights(run, cached, fetcher))

    if isinstance(source, Invite):
        yield _Candidate("the run's nodes", lambda: fetcher.get_base(source, 0).base_N)
    if is_on_hub and cached is None:
        yield _Candidate(spec.origin, lambda: _read_adopted_weights(run, locate.resolve(spec.origin).folder, fetcher))
    if isinstance(source, Path):
        addresses = _known_addresses(run, source)
        if addresses:
            yield _Candidate("the run's peers", lambda: fetcher.visit(Invite(run.id, addresses), 0).base_N)


def _known_addresses(run: Run, state: Path) -> tuple[str, ...]:
    """Return the addresses of some peers that the peer of a state folder has met."""
    address_book = AddressBook(state / "addresses", PeerId(""), lambda text: None)
    address_book.open(run)
    first_batch = select_batch(address_book.addresses_by_peer(), 0)
    return tuple(str(address) for addresses in first_batch.values() for address in addresses)


def _try_candidate(run: Run, fetcher: BaseFetcher, candidate: _Candidate) -> Readable:
    fetcher.report(f"taking round 0 from {candidate.name}")
    return _verify_initial_weights(run, candidate.get_weights(), candidate.name)


def _draw_initial_weights(run: Run, fetcher: BaseFetcher) -> Readable:
    """Initialise a new model from seed 0. The weights go into a temporary file, since the scored model needs memory."""
    charter = run.charter
    with create_initial_state_file(fetcher.scratch / _INITIAL_WEIGHTS_NAME) as file:
        state = initial_state(
            charter.model.config_json, 0, charter.outer, charter.reduce, file.allocate_base, fetcher.report
        )
        return state.base


def _read_adopted_weights(run: Run, folder: Path, fetcher: BaseFetcher) -> Readable:
    """Flatten a pretrained model into one vector, which also goes into a temporary file."""
    outline = outline_of(folder, shares_bias=run.charter.model.shares_bias)
    with create_initial_state_file(fetcher.scratch / _INITIAL_WEIGHTS_NAME) as file:
        base_N, store_tensor = allocate_base_for(outline.parameters, file.allocate_base, fetcher.report)
        load_one_by_one(folder, outline, store_tensor)
    return base_N


def _verify_initial_weights(run: Run, base_N: Readable | None, source_name: str) -> Readable:
    if base_N is None or initial_state_leaves(run, base_N) is None:
        raise ModelError(f"{source_name} gives other weights than those that the run began with")
    return base_N
