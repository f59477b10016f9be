"""Finds the frozen weights that a bootstrap node gives. The node neither copies nor loads them."""

from collections.abc import Callable
from pathlib import Path

from peers.data.places import noted_place
from peers.data.progress import shown_reading
from peers.models import hub, resolver
from peers.models.locate import resolve
from swarm.charter.manifest import Model
from swarm.corpora import frozen, model_files
from swarm.errors import UsageError


def point_to_frozen(charter: Path, model: Model, typed: Path | None, state: Path, say: Callable[[str], None]) -> bool:
    """Links the weights into a state folder. Returns whether the node has them all.

    Raises:
        UsageError: a folder was typed, and the run has no frozen weights.
        ModelError: the typed folder has other weights.
    """
    if not model.is_adapter:
        if typed is not None:
            raise UsageError("--adopt is for the frozen weights of an adapter run, and this run has none: leave it out")
        return False
    state0 = charter.with_suffix(".state0.safetensors")
    if not (model_files.verified(state, model.files_digest) or model_files.unpack(state0, model.files_digest, state)):
        say(f"this node cannot check frozen weights without {state0}: put it there, and start the node again")
        return False
    folder = frozen.folder_in(state, model.adapter)
    adopted = typed and resolve(typed).folder
    for source in filter(None, (adopted, noted_place(charter, folder.digest), resolver.in_cache(model))):
        # The typed folder replaces an earlier one, whose files may have changed.
        numbers = resolver.not_from(source, folder) if source is adopted else frozen.lacking(folder)
        with shown_reading(source) as progress:
            faults = resolver.point_to(source, folder, numbers, progress)
        if faults and source is adopted:
            raise resolver.other_weights(faults[0], model)
        if faults:
            say(f"frozen weights: {faults[0]}")
    if frozen.lacking(folder):
        effect = "peers depend on Hugging Face" if hub.pinned(model.origin) else "peers may wait for them"
        wanted = model.origin if hub.pinned(model.origin) else f"with the folder of {model.origin}"
        say(f"the frozen weights are not here, so {effect}: give --adopt {wanted}")
    return not frozen.lacking(folder)
