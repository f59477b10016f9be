"""Loads the SOURCE_OR_MODEL of `tapestry sample` and `eval`, and finds the weights that its run began with.

The model computes in float32. That of an adapter run keeps its weights in 16 bits, merged or not. Wherever the weights
of round 0 come from, they count only with the charter's digest.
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
from peers.models.initial_state_file import create_initial_state_file
from peers.models.locate import resolve
from peers.models.lora.adapter_folder import frozen_named_in, load_adapted_base, read_adapter
from peers.models.lora.frozen import load_frozen
from peers.models.lora.frozen_sources import frozen_of, require_frozen
from peers.models.model import initial_state, load_vector, new_base
from peers.models.reading import write_tokenizer
from peers.models.weights import adopted_buffers, load_each, load_model, model_from_base, outline_of, with_settings
from peers.tools.export.source import BaseFetcher, read_source
from peers.tools.lineage.history import read_run, read_run_from_charter
from swarm.chain.run import Run
from swarm.charter.model import Model, context_of
from swarm.errors import ModelError, NetworkError, StateError, TapestryError, UsageError
from swarm.identity.peer_id import PeerId
from swarm.net.invite import Invite
from swarm.node.discovery.address_book import AddressBook
from swarm.node.discovery.entry import in_turn
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.storage.resume import leaves_of_zero, read_state_zero
from swarm.storage.shared_base import EXPORT
from swarm.storage.store import snapshot_rounds
from swarm.vector.grid import Readable

_STATE0_NAME = f"{Path(CHARTER_NAME).stem}.state0.safetensors"
"""In the folder that `tapestry found` makes."""
REMEDY = f"give --initial-weights with the run's invite, the adopted model, or the founder's {_STATE0_NAME}"


@dataclass
class LoadedModel:
    """A model that is ready to compute."""

    model: PreTrainedModel
    tokenizer: Path
    """The folder with the tokenizer's files."""
    run: Run | None = None
    round: int | None = None
    source: Path | Invite | None = None
    """The place that may have other rounds of the run."""

    @property
    def longest(self) -> int | None:
        """The context length in tokens; None if the model has no limit."""
        return context_of(self.model.config.get_text_config().to_dict())


def open_model(text: str, round_number: int | None, fetcher: BaseFetcher) -> LoadedModel:
    """The model that a word names. Raises a TapestryError that names the remedy."""
    transformers_logging.set_verbosity_error()
    transformers_logging.disable_progress_bar()
    source = read_source(text)
    if source is not None:
        verified = replace(fetcher, check=_require_config).base(source, round_number)
        run = verified.run
        files = files_of(verified.state, run.charter.model)
        if run.charter.model.is_adapter:
            fetcher.frozen(source, verified)
            fetcher.say("loading the frozen weights")
            model = load_adapted_base(
                run.charter.model, verified.base_N, frozen_of(verified.state, run.charter.model), files
            )
        else:
            buffers = adopted_buffers(run.charter.model, files)
            model = with_settings(model_from_base(run.charter.model.config_json, verified.base_N, buffers), files)
        opened = LoadedModel(model, files or fetcher.scratch, run, verified.mark.round, source)
    elif round_number is not None:
        raise UsageError(f"--round is for a state folder or an invite, and {text} is neither: leave it out")
    else:
        fetcher.say("loading the model")
        opened = open_folder(text)
    opened.model.eval()
    if opened.run is not None and not opened.run.charter.model.tokenizer_digest:
        opened = replace(opened, tokenizer=fetcher.scratch / "bytes")
        write_tokenizer(opened.tokenizer, opened.longest or 0)
    if not tokenizer_files(opened.tokenizer):
        raise ModelError(f"{text} has no tokenizer: put its files beside the weights")
    return opened


def open_folder(text: str) -> LoadedModel:
    """The model of a folder or a Hugging Face id. Raises as `open_model`."""
    if text.endswith(".gguf") or (glob("*.gguf", root_dir=text) and not glob("*.safetensors", root_dir=text)):  # noqa: PTH207
        raise UsageError(f"{text} is a GGUF, which llama.cpp reads: give a folder of `tapestry export --format hf`")
    folder = resolve(text).folder
    parent = folder.absolute().parent
    state = parent if (parent / CHARTER_NAME).is_file() else None
    if folder.name == EXPORT and state is not None:
        run = read_run(state, None)
        return LoadedModel(_load(folder, run.charter.model, state), folder, run, None, state)
    if not (folder / CHARTER_COPY).is_file():
        return LoadedModel(load_model(folder), folder)
    place = read_card_position(folder)
    run = read_run_from_charter(folder / CHARTER_COPY, None if place is None else place.run_id)
    if run.charter.model.named_tensors and not (folder / hub.CONFIG_NAME).exists():
        raise ModelError(f"{text} holds its members' own model: load it with safetensors.torch.load_model")
    return LoadedModel(_load(folder, run.charter.model, state), folder, run, None if place is None else place.round)


def _load(folder: Path, model: Model, state: Path | None) -> Any:
    """The model of a run's folder, which may lie in a state folder."""
    if not model.is_adapter:
        return load_model(folder)
    if not (folder / ADAPTER_CONFIG_NAME).exists():
        return with_settings(load_frozen(folder), folder).eval()
    base_N = read_adapter(folder, model)
    if base_N is None:
        raise ModelError(f"the adapter in {folder} is damaged, or not that of the charter beside it: export it again")
    return load_adapted_base(model, base_N, _frozen_for(folder, model, state), folder)


def _frozen_for(folder: Path, model: Model, state: Path | None) -> Path:
    """The verified frozen weights for an adapter's folder."""
    if state is not None:
        with suppress(ModelError):
            return frozen_of(state, model)
    named = frozen_named_in(folder)
    try:
        # Unlike `Path.is_dir`, this takes a name that is too long as missing.
        return require_frozen(Path(named), model) if os.path.isdir(named) else frozen_of(None, model)  # noqa: PTH112
    except (ModelError, UsageError) as error:
        raise ModelError(
            f"the adapter needs its frozen model ({error}): write that model's folder as base_model_name_or_path "
            f"into {folder / ADAPTER_CONFIG_NAME}"
        ) from None


def _require_config(run: Run) -> None:
    if not run.charter.model.config_json:
        raise ModelError("this run's members bring the model themselves: `tapestry export` writes its weights for them")


def find_round_zero_loader(
    opened: LoadedModel, run: Run, given: str | None, fetcher: BaseFetcher
) -> Callable[[], None] | str:
    """A function that makes `opened.model` the model of round 0, or a sentence that says why that cannot be had.

    Args:
        given: the place that the user names.

    Raises:
        TapestryError: that place does not have round 0.
    """
    if run.charter.model.is_adapter:
        return _way_to_frozen(opened, run, given, fetcher)
    zero_N = _find(run, opened.source, fetcher) if given is None else _given(run, given, fetcher)
    return zero_N if isinstance(zero_N, str) else partial(_load_base, opened, zero_N)


def _load_base(opened: LoadedModel, base_N: Readable) -> None:
    try:
        load_vector(opened.model, base_N)
    except ValueError:
        raise ModelError("the model is not that of the charter beside it: export it again") from None


def _way_to_frozen(opened: LoadedModel, run: Run, given: str | None, fetcher: BaseFetcher) -> Callable[[], None] | str:
    """Round 0 of an adapter run is its frozen model, which an adapter of zeros leaves as it is."""
    model = run.charter.model
    zero_N = np.zeros(model.parameters, np.float32)
    if hasattr(opened.model, "peft_config"):
        if given is not None:
            raise UsageError(
                "round 0 of an adapter run is its frozen model, which is here: leave --initial-weights out"
            )
        return partial(_load_base, opened, zero_N)
    fetcher.say("looking for the frozen model, which is round 0")
    if given is None:
        try:
            frozen = frozen_of(None, model)
        except TapestryError as error:
            remedy = "give --initial-weights with the frozen model, a state folder or an invite"
            return f"round 0 is not scored ({error}): {remedy}"
    elif (source := read_source(given)) is None:
        frozen = require_frozen(locate.resolve(given).folder, model)
    else:
        try:
            verified = fetcher.base(source, None)
        except (NetworkError, StateError):  # any round leads to the frozen weights, and a bootstrap node has round 0
            verified = fetcher.base(source, 0)
        fetcher.frozen(source, verified)
        frozen = frozen_of(verified.state, model)

    def load() -> None:
        opened.model = load_adapted_base(model, zero_N, frozen, opened.tokenizer)

    return load


def _find(run: Run, source: Path | Invite | None, fetcher: BaseFetcher) -> Readable | str:
    """The base of round 0, float32 [N], or a sentence that says why it cannot be had."""
    causes: list[str] = []

    def check(place: tuple[str, Callable[[], Readable]]) -> Readable:
        name, get = place
        fetcher.say(f"taking round 0 from {name}")
        return _verified(run, get(), name)

    if (base_N := resolver.find(_places(run, source, fetcher), check, causes.append)) is not None:
        return base_N
    cause = "; ".join(causes) or "the run began with a model that is neither kept here nor on the hub"
    return f"round 0 is not scored ({cause}): {REMEDY}"


def _given(run: Run, text: str, fetcher: BaseFetcher) -> Readable:
    """The base of round 0 from the place that the user names, float32 [N]. Raises TapestryError."""
    file = next(filter(os.path.isfile, (Path(text), Path(text, _STATE0_NAME))), None)
    source = read_source(text)
    if file is not None:
        base_N = read_state_zero(file)
    elif source is not None:
        base_N = fetcher.base(source, 0).base_N
    else:
        base_N = _adopted(run, locate.resolve(text).folder, fetcher)
    return _verified(run, base_N, f"--initial-weights {text}")


def _places(
    run: Run, source: Path | Invite | None, fetcher: BaseFetcher
) -> Iterator[tuple[str, Callable[[], Readable]]]:
    """Ways to round 0 with their names, those without a download first."""
    model = run.charter.model
    if isinstance(source, Path) and 0 in snapshot_rounds(source):
        yield "the state folder", lambda: fetcher.base(source, 0).base_N
    if not (model.origin or model.checkpoint_digest):
        yield "the usual seed", lambda: _seeded(run, fetcher)
    is_on_hub = bool(hub_repository(model.origin))
    cached = hub.find_cached_snapshot(model.origin) if is_on_hub else None
    if cached is not None:
        yield model.origin, lambda: _adopted(run, cached, fetcher)
    if isinstance(source, Invite):
        yield "the run's nodes", lambda: fetcher.base(source, 0).base_N
    if is_on_hub and cached is None:
        yield model.origin, lambda: _adopted(run, locate.resolve(model.origin).folder, fetcher)
    if isinstance(source, Path):
        book = AddressBook(source / "addresses", PeerId(""), lambda text: None)
        book.open(run)
        if met := tuple(str(each) for addresses in in_turn(book.ways(), 0).values() for each in addresses):
            yield "the run's peers", lambda: fetcher.visit(Invite(run.id, met), 0).base_N


def _seeded(run: Run, fetcher: BaseFetcher) -> Readable:
    """In a file that loses its name at once: the model that is scored takes the memory."""
    charter = run.charter
    with create_initial_state_file(fetcher.scratch / _STATE0_NAME) as file:
        return initial_state(charter.model.config_json, 0, charter.outer, charter.reduce, file.room, fetcher.say).base


def _adopted(run: Run, folder: Path, fetcher: BaseFetcher) -> Readable:
    """In a file, as `_seeded`."""
    outline = outline_of(folder, shares_bias=run.charter.model.shares_bias)
    with create_initial_state_file(fetcher.scratch / _STATE0_NAME) as file:
        base_N, take = new_base(outline.parameters, file.room, fetcher.say)
        load_each(folder, outline, take)
    return base_N


def _verified(run: Run, base_N: Readable | None, place: str) -> Readable:
    if base_N is None or leaves_of_zero(run, base_N) is None:
        raise ModelError(f"{place} gives other weights than those that the run began with")
    return base_N
