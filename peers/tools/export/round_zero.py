"""Finds the weights that a run began with. Wherever they come from, they count only with the charter's digest."""

import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import numpy as np

from peers.models import hub, locate
from peers.models.adapter_folder import on_frozen
from peers.models.card import hub_repository
from peers.models.files import frozen_of
from peers.models.frozen_files import require_frozen
from peers.models.model import initial_state, load_vector, new_base
from peers.models.state0_file import new_state0
from peers.models.weights import load_each, outline_of
from peers.tools.export.opened import Opened
from peers.tools.export.source import Fetcher, read_source
from swarm.chain.run import Run
from swarm.errors import ModelError, TapestryError, UsageError
from swarm.identity.peer_id import PeerId
from swarm.net.invite import Invite
from swarm.node.discovery.address_book import AddressBook
from swarm.node.discovery.entry import in_turn
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.storage.resume import leaves_of_zero, read_state_zero
from swarm.storage.store import snapshot_rounds
from swarm.vector.grid import Readable

_STATE0_NAME = f"{Path(CHARTER_NAME).stem}.state0.safetensors"
"""In the folder that `tapestry found` makes."""
REMEDY = f"give --round0 with the run's invite, the adopted model, or the founder's {_STATE0_NAME}"


def way_to_round_zero(opened: Opened, run: Run, given: str | None, fetcher: Fetcher) -> Callable[[], None] | str:
    """A function that makes `opened.model` the model of round 0, or a sentence that says why that cannot be had.

    Args:
        given: the place that the user names.

    Raises:
        TapestryError: that place does not have round 0.
    """
    if run.charter.model.is_adapter:
        return _way_to_frozen(opened, run, given, fetcher)
    zero_N = _find(run, opened.source, fetcher) if given is None else _given(run, given, fetcher)
    return zero_N if isinstance(zero_N, str) else partial(_load, opened, zero_N)


def _load(opened: Opened, base_N: Readable) -> None:
    try:
        load_vector(opened.model, base_N)
    except ValueError:
        raise ModelError("the model is not that of the charter beside it: export it again") from None


def _way_to_frozen(opened: Opened, run: Run, given: str | None, fetcher: Fetcher) -> Callable[[], None] | str:
    """Round 0 of an adapter run is its frozen model, which an adapter of zeros leaves as it is."""
    model = run.charter.model
    zero_N = np.zeros(model.parameters, np.float32)
    if hasattr(opened.model, "peft_config"):
        if given is not None:
            raise UsageError("round 0 of an adapter run is its frozen model, which is here: leave --round0 out")
        return partial(_load, opened, zero_N)
    fetcher.say("looking for the frozen model, which is round 0")
    if given is None:
        try:
            frozen = frozen_of(None, model)
        except TapestryError as error:
            return f"round 0 is not scored ({error}): give --round0 with the frozen model, a state folder or an invite"
    elif (source := read_source(given)) is None:
        frozen = require_frozen(locate.resolve(given).folder, model)
    else:
        verified = fetcher.base(source, None)
        fetcher.frozen(source, verified)
        frozen = frozen_of(verified.state, model)

    def load() -> None:
        opened.model = on_frozen(model, zero_N, frozen, opened.tokenizer)

    return load


def _find(run: Run, source: Path | Invite | None, fetcher: Fetcher) -> Readable | str:
    """The base of round 0, float32 [N], or a sentence that says why it cannot be had."""
    causes: list[str] = []
    for place, get in _places(run, source, fetcher):
        fetcher.say(f"taking round 0 from {place}")
        try:
            return _verified(run, get(), place)
        except TapestryError as error:
            causes.append(str(error))
    cause = "; ".join(causes) or "the run began with a model that is neither kept here nor on the hub"
    return f"round 0 is not scored ({cause}): {REMEDY}"


def _given(run: Run, text: str, fetcher: Fetcher) -> Readable:
    """The base of round 0 from the place that the user names, float32 [N]. Raises TapestryError."""
    file = next(filter(os.path.isfile, (Path(text), Path(text, _STATE0_NAME))), None)
    source = read_source(text)
    if file is not None:
        base_N = read_state_zero(file)
    elif source is not None:
        base_N = fetcher.base(source, 0).base_N
    else:
        base_N = _adopted(locate.resolve(text).folder, fetcher)
    return _verified(run, base_N, f"--round0 {text}")


def _places(run: Run, source: Path | Invite | None, fetcher: Fetcher) -> Iterator[tuple[str, Callable[[], Readable]]]:
    """Ways to round 0 with their names, those without a download first."""
    model = run.charter.model
    if isinstance(source, Path) and 0 in snapshot_rounds(source):
        yield "the state folder", lambda: fetcher.base(source, 0).base_N
    if not (model.origin or model.checkpoint_digest):
        yield "the usual seed", lambda: _seeded(run, fetcher)
    is_on_hub = bool(hub_repository(model.origin))
    cached = hub.cached(model.origin) if is_on_hub else None
    if cached is not None:
        yield model.origin, lambda: _adopted(cached, fetcher)
    if isinstance(source, Invite):
        yield "the run's nodes", lambda: fetcher.base(source, 0).base_N
    if is_on_hub and cached is None:
        yield model.origin, lambda: _adopted(locate.resolve(model.origin).folder, fetcher)
    if isinstance(source, Path) and (met := _peers_met(run, source)).addresses:
        yield "the run's peers", lambda: fetcher.as_stranger(met, 0).base_N


def _seeded(run: Run, fetcher: Fetcher) -> Readable:
    """In a file that loses its name at once: the model that is scored takes the memory."""
    charter = run.charter
    with new_state0(fetcher.scratch / _STATE0_NAME) as file:
        return initial_state(charter.model.config_json, 0, charter.outer, charter.reduce, file.room, fetcher.say).base


def _adopted(folder: Path, fetcher: Fetcher) -> Readable:
    """In a file, as `_seeded`."""
    outline = outline_of(folder)
    with new_state0(fetcher.scratch / _STATE0_NAME) as file:
        base_N, take = new_base(outline.parameters, file.room, fetcher.say)
        load_each(folder, outline, take)
    return base_N


def _peers_met(run: Run, state: Path) -> Invite:
    book = AddressBook(state / "addresses", PeerId(""), lambda text: None)
    book.open(run)
    return Invite(run.id, tuple(str(each) for addresses in in_turn(book.ways(), 0).values() for each in addresses))


def _verified(run: Run, base_N: Readable | None, place: str) -> Readable:
    if base_N is None or leaves_of_zero(run, base_N) is None:
        raise ModelError(f"{place} gives other weights than those that the run began with")
    return base_N
