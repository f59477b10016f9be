"""Loads the model for `tapestry sample` and `tapestry eval` from a state folder, an invite, a folder or the hub.

The model computes in float32. The exception is an *adapter run*, which trains only a LoRA adapter for a frozen model:
its weights stay in 16 bits, whether the adapter is merged into them or not.

`tapestry eval` compares a model with its run's initial weights, called *round 0*, so the second half of this module
looks for those. Wherever they come from, they are accepted only if they have the digest in the charter.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from glob import glob
from pathlib import Path
from typing import Any

import numpy as np
from transformers import PreTrainedModel
from transformers.utils import logging as transformers_logging

from peers.data.tokenizer import tokenizer_files
from peers.models import hub, locate, resolver
from peers.models.card import CHARTER_COPY, hub_repository, read_card_position
from peers.models.files import ADAPTER_CONFIG_NAME, files_of
from peers.models.initial_state import allocate_base_for, initial_state
from peers.models.initial_state_file import create_initial_state_file
from peers.models.locate import resolve
from peers.models.lora.adapter_folder import frozen_named_in, load_adapted_base, read_adapter
from peers.models.lora.frozen import load_frozen
from peers.models.lora.frozen_sources import frozen_of, require_frozen
from peers.models.model import load_vector
from peers.models.reading import write_tokenizer
from peers.models.weights import (
    adopted_buffers,
    load_model,
    load_one_by_one,
    model_from_base,
    outline_of,
    with_settings,
)
from peers.tools.export.source import BaseFetcher, read_source
from peers.tools.lineage.history import read_run, read_run_from_charter
from swarm.chain.run import Run
from swarm.charter.model import Model, context_of
from swarm.errors import ModelError, NetworkError, StateError, TapestryError, UsageError
from swarm.identity.peer_id import PeerId
from swarm.net.invite import Invite
from swarm.node.discovery.address_book import AddressBook
from swarm.node.discovery.entry import select_batch
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.storage.resume import initial_state_leaves, read_initial_weights
from swarm.storage.shared_base import EXPORT
from swarm.storage.store import snapshot_rounds
from swarm.vector.grid import Readable

_INITIAL_WEIGHTS_NAME = f"{Path(CHARTER_NAME).stem}.state0.safetensors"
"""The file of initial weights in the folder that `tapestry found` creates."""
REMEDY = f"give --initial-weights with the run's invite, the adopted model, or the founder's {_INITIAL_WEIGHTS_NAME}"

_Candidate = tuple[str, Callable[[], Readable]]
"""A possible source of the initial weights: its name, and a function that gets them from there."""


@dataclass
class LoadedModel:
    """A model that is ready to compute, with what is known about its origin."""

    model: PreTrainedModel
    tokenizer: Path
    """The folder with the tokenizer's files."""
    run: Run | None = None
    """The run that produced the model, or None if it comes from no run."""
    round: int | None = None
    source: Path | Invite | None = None
    """The state folder or invite from which other rounds of the run may be available."""

    @property
    def context_length(self) -> int | None:
        """The context length in tokens; None if the model has no limit."""
        return context_of(self.model.config.get_text_config().to_dict())


def open_model(argument: str, round_number: int | None, fetcher: BaseFetcher) -> LoadedModel:
    """Load the model that a SOURCE_OR_MODEL argument names. Raises a TapestryError that names the remedy."""
    transformers_logging.set_verbosity_error()
    transformers_logging.disable_progress_bar()
    source = read_source(argument)
    if source is not None:
        loaded = _open_from_run(source, round_number, fetcher)
    elif round_number is not None:
        raise UsageError(f"--round is for a state folder or an invite, and {argument} is neither: leave it out")
    else:
        fetcher.report("loading the model")
        loaded = open_folder(argument)
    loaded.model.eval()

    has_byte_tokens = loaded.run is not None and not loaded.run.charter.model.tokenizer_digest
    if has_byte_tokens:
        loaded = replace(loaded, tokenizer=fetcher.scratch / "bytes")
        write_tokenizer(loaded.tokenizer, loaded.context_length or 0)
    if not tokenizer_files(loaded.tokenizer):
        raise ModelError(f"{argument} has no tokenizer: put its files beside the weights")
    return loaded


def _open_from_run(source: Path | Invite, round_number: int | None, fetcher: BaseFetcher) -> LoadedModel:
    verified = replace(fetcher, check=_require_config).get_base(source, round_number)
    spec = verified.run.charter.model
    files = files_of(verified.state, spec)
    if spec.is_adapter:
        fetcher.get_frozen_weights(source, verified)
        fetcher.report("loading the frozen weights")
        model = load_adapted_base(spec, verified.base_N, frozen_of(verified.state, spec), files)
    else:
        buffers = adopted_buffers(spec, files)
        model = with_settings(model_from_base(spec.config_json, verified.base_N, buffers), files)
    return LoadedModel(model, files or fetcher.scratch, verified.run, verified.position.round, source)


def _require_config(run: Run) -> None:
    if not run.charter.model.config_json:
        raise ModelError("this run's members bring the model themselves: `tapestry export` writes its weights for them")


def open_folder(argument: str) -> LoadedModel:
    """Load the model in a folder, or the one with a Hugging Face id. Raises as `open_model`."""
    if _is_gguf(argument):
        raise UsageError(f"{argument} is a GGUF, which llama.cpp reads: give a folder of `tapestry export --format hf`")
    folder = resolve(argument).folder
    parent = folder.absolute().parent
    state = parent if (parent / CHARTER_NAME).is_file() else None

    if folder.name == EXPORT and state is not None:  # the model folder that a peer keeps in its state folder
        run = read_run(state, None)
        return LoadedModel(_load_run_folder(folder, run.charter.model, state), folder, run, source=state)
    if not (folder / CHARTER_COPY).is_file():  # a model that comes from no run
        return LoadedModel(load_model(folder), folder)

    origin = read_card_position(folder)
    run = read_run_from_charter(folder / CHARTER_COPY, None if origin is None else origin.run_id)
    if run.charter.model.named_tensors and not (folder / hub.CONFIG_NAME).exists():
        raise ModelError(f"{argument} holds its members' own model: load it with safetensors.torch.load_model")
    model = _load_run_folder(folder, run.charter.model, state)
    return LoadedModel(model, folder, run, None if origin is None else origin.round)


def _is_gguf(argument: str) -> bool:
    if argument.endswith(".gguf"):
        return True
    return bool(glob("*.gguf", root_dir=argument)) and not glob("*.safetensors", root_dir=argument)  # noqa: PTH207


def _load_run_folder(folder: Path, spec: Model, state: Path | None) -> Any:
    """Load a model folder that a run has produced. `state` is the state folder that it is in, if any."""
    if not spec.is_adapter:
        return load_model(folder)
    is_merged = not (folder / ADAPTER_CONFIG_NAME).exists()
    if is_merged:
        return with_settings(load_frozen(folder), folder).eval()
    base_N = read_adapter(folder, spec)
    if base_N is None:
        raise ModelError(f"the adapter in {folder} is damaged, or not that of the charter beside it: export it again")
    return load_adapted_base(spec, base_N, _find_frozen_weights(folder, spec, state), folder)


def _find_frozen_weights(folder: Path, spec: Model, state: Path | None) -> Path:
    """Return the verified frozen weights for the adapter in a folder."""
    if state is not None:
        with suppress(ModelError):
            return frozen_of(state, spec)
    configured = frozen_named_in(folder)
    try:
        # Unlike `Path.is_dir`, this treats a name that is too long as missing.
        if os.path.isdir(configured):  # noqa: PTH112
            return require_frozen(Path(configured), spec)
        return frozen_of(None, spec)
    except (ModelError, UsageError) as error:
        raise ModelError(
            f"the adapter needs its frozen model ({error}): write that model's folder as base_model_name_or_path "
            f"into {folder / ADAPTER_CONFIG_NAME}"
        ) from None


def find_round_zero_loader(
    loaded: LoadedModel, run: Run, location: str | None, fetcher: BaseFetcher
) -> Callable[[], None] | str:
    """Return a function that turns `opened.model` into the model of round 0, or a sentence on why that is impossible.

    Args:
        location: the value of `--initial-weights`. Without one, the usual sources are tried.

    Raises:
        TapestryError: `location` does not have the initial weights.
    """
    if run.charter.model.is_adapter:
        return _find_frozen_loader(loaded, run, location, fetcher)
    if location is not None:
        return partial(_load_base, loaded, _read_initial_weights(run, location, fetcher))

    failures: list[str] = []
    initial_N = resolver.find(
        _candidates(run, loaded.source, fetcher), partial(_try_candidate, run, fetcher), failures.append
    )
    if initial_N is None:
        cause = "; ".join(failures) or "the run began with a model that is neither kept here nor on the hub"
        return f"round 0 is not scored ({cause}): {REMEDY}"
    return partial(_load_base, loaded, initial_N)


def _load_base(loaded: LoadedModel, base_N: Readable) -> None:
    try:
        load_vector(loaded.model, base_N)
    except ValueError:
        raise ModelError("the model is not that of the charter beside it: export it again") from None


def _find_frozen_loader(
    loaded: LoadedModel, run: Run, location: str | None, fetcher: BaseFetcher
) -> Callable[[], None] | str:
    """Do what `find_round_zero_loader` does, for an adapter run.

    Its round 0 is the frozen model, which an adapter of zeros leaves unchanged.
    """
    spec = run.charter.model
    zeros_N = np.zeros(spec.parameters, np.float32)
    if hasattr(loaded.model, "peft_config"):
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
            return f"round 0 is not scored ({error}): {remedy}"

    def load() -> None:
        loaded.model = load_adapted_base(spec, zeros_N, frozen, loaded.tokenizer)

    return load


def _frozen_weights_at(location: str, spec: Model, fetcher: BaseFetcher) -> Path:
    source = read_source(location)
    if source is None:
        return require_frozen(locate.resolve(location).folder, spec)
    try:
        verified = fetcher.get_base(source, None)
    except (NetworkError, StateError):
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
        yield "the state folder", lambda: fetcher.get_base(source, 0).base_N
    if not (spec.origin or spec.checkpoint_digest):
        yield "the usual seed", lambda: _draw_initial_weights(run, fetcher)
    is_on_hub = bool(hub_repository(spec.origin))
    cached = hub.find_cached_snapshot(spec.origin) if is_on_hub else None
    if cached is not None:
        yield spec.origin, lambda: _read_adopted_weights(run, cached, fetcher)

    if isinstance(source, Invite):
        yield "the run's nodes", lambda: fetcher.get_base(source, 0).base_N
    if is_on_hub and cached is None:
        yield spec.origin, lambda: _read_adopted_weights(run, locate.resolve(spec.origin).folder, fetcher)
    if isinstance(source, Path):
        address_book = AddressBook(source / "addresses", PeerId(""), lambda text: None)
        address_book.open(run)
        by_peer = select_batch(address_book.addresses_by_peer(), 0)
        addresses = tuple(str(address) for of_peer in by_peer.values() for address in of_peer)
        if addresses:
            yield "the run's peers", lambda: fetcher.visit(Invite(run.id, addresses), 0).base_N


def _try_candidate(run: Run, fetcher: BaseFetcher, candidate: _Candidate) -> Readable:
    name, get_weights = candidate
    fetcher.report(f"taking round 0 from {name}")
    return _verify_initial_weights(run, get_weights(), name)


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
