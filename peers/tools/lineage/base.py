"""Verifies the Shared Base that a build begins with, from the charter's signatures on, and writes it as a model folder.

A build never begins with an unverified base. A state folder proves its base by its records and checkpoints. A folder of
weights alone proves nothing: it is accepted only inside a state folder that proves exactly the same base.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import msgspec

from peers.data.digests import refuse_pickles, weights_digest
from peers.models.files import files_of, put_stop_tokens
from peers.models.lora.frozen_sources import frozen_of
from peers.tools.lineage.history import read_run
from peers.tools.lineage.replay import restore
from peers.tools.lineage.weights import holds_base, write_model
from swarm.chain.position import ChainPosition
from swarm.chain.run import Run
from swarm.charter.model import Dtype, context_of
from swarm.errors import LineageError, ModelError, StateError, UsageError
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.storage.shared_base import EXPORT
from swarm.storage.store import snapshot_rounds
from swarm.sync.folder import VerifiedRound, end_of, last_record, verify_folder
from swarm.vector.grid import Readable

_TRIES = 20


@dataclass(frozen=True)
class VerifiedBase:
    """A Shared Base that the signed records of its run prove."""

    run: Run
    mark: ChainPosition
    base_N: Readable
    """Float32 [N]."""
    state: Path
    """The state folder that proves it, or the folder with the charter and the files from a visit."""


def verify_base(source: Path, round_number: int | None, say: Callable[[str], None] = lambda text: None) -> VerifiedBase:
    """The base of a state folder, or of the model folder in it, after a round (None: the last round on record).

    Raises:
        UsageError: `source` does not exist.
        StateError: `source` has no records of a run, or they do not lead to the base of that round.
        LineageError: a charter, record or checkpoint differs from the signed one.
        ModelError: the folder has pickle files, or weights that are not the base.
    """
    if not source.is_dir():
        raise UsageError(f"{source} does not exist, or is no folder")
    is_export = source.name == EXPORT and (source.parent / CHARTER_NAME).is_file()
    state = source.parent if is_export else source
    is_state = (state / CHARTER_NAME).is_file()
    if is_export or not is_state:  # in a state folder only proven weights are read
        refuse_pickles(source)
    if not is_state:
        raise StateError(
            f"{source} is not verified: nothing there proves that a run has agreed on it. "
            "Give the state folder of a peer, which holds the charter and the signed records"
        )
    run = read_run(state, None)
    steps, base_N = prove_base(run, state, round_number, say)
    mark = end_of(run, steps)
    if is_export and not holds_base(source, run, base_N, state):
        raise ModelError(
            f"the weights in {source} are not the Shared Base of round {mark.round}: build on {state} instead"
        )
    return VerifiedBase(run, mark, base_N, state)


def prove_base(
    run: Run, state: Path, round_number: int | None, say: Callable[[str], None] = lambda text: None
) -> tuple[list[VerifiedRound], Readable]:
    """The verified rounds up to one (None: the last), and their base, float32 [N]. Raises as `verify_base`.

    A running peer removes files meanwhile. So a failure counts only if the folder has not changed.
    """
    steps: list[VerifiedRound] = []  # held between the tries, so that `walk` verifies each record once
    for tries_left in reversed(range(_TRIES)):
        last, checkpoints = last_record(state), snapshot_rounds(state)
        wanted = last if round_number is None else round_number
        if wanted > last:
            raise StateError(f"the records in {state} end at round {last}")
        try:
            steps = verify_folder(run, state, wanted)
            base_N = restore(run, state, steps, say)
            if base_N is None:
                others = f"take round {' or '.join(map(str, checkpoints[:3]))}, or another peer's folder"
                remedy = others if checkpoints else "give the folder of a peer that has the model"
                raise StateError(f"no checkpoint in {state} leads to round {wanted}: {remedy}")
            return steps, base_N
        except (LineageError, StateError):
            if not tries_left or (last, checkpoints) == (last_record(state), snapshot_rounds(state)):
                raise
    raise AssertionError("the last try returns or raises")


def write_base(verified: VerifiedBase, folder: Path) -> str:
    """Makes the model folder with its tokenizer, and returns its `weights_digest`.

    An adapter is merged into its frozen weights, which keep their dtype.

    Raises:
        ModelError: the charter has no `transformers` config, since its members bring the model themselves; or the state
            folder lacks the charter's tokenizer or frozen weights.
        StateError, OSError: the folder cannot be written.
    """
    model = verified.run.charter.model
    if not model.config_json:
        raise ModelError("the run's charter has no model config, so transformers cannot load its base")
    write_loadable(verified, folder, model.dtype if model.is_adapter else "float32")
    return weights_digest(folder)


def write_loadable(
    verified: VerifiedBase, folder: Path, dtype: Dtype, say: Callable[[str], None] = lambda text: None
) -> None:
    """As `write_model`, but an adapter is merged into its frozen weights, and bytes get a tokenizer too."""
    model, state = verified.run.charter.model, verified.state
    if model.is_adapter:
        from peers.models.lora.merge import save_merged

        say("checking the frozen weights")
        save_merged(model, verified.base_N, frozen_of(state, model), files_of(state, model), folder, dtype, say)
    else:
        write_model(verified.run, verified.base_N, state, folder, dtype, say)
    put_byte_tokenizer(verified.run, folder)


def put_byte_tokenizer(run: Run, folder: Path) -> None:
    """Gives a model folder a tokenizer if the run's tokens are bytes."""
    from peers.models.reading import write_tokenizer

    model = run.charter.model
    if model.config_json and not model.tokenizer_digest:
        longest = context_of(json.loads(model.config_json)) if model.is_adapter else read_context_length(folder)
        write_tokenizer(folder, longest or run.charter.training.sequence_length)
        put_stop_tokens(folder, model.config_json)


def read_context_length(folder: Path) -> int | None:
    """The context length of the model in a folder, in tokens; None if its config has none. Raises ModelError."""
    path = folder / "config.json"
    try:
        return context_of(msgspec.json.decode(path.read_bytes(), type=dict[str, object]))
    except (OSError, msgspec.DecodeError) as error:
        raise ModelError(f"{path} cannot be read: {error}") from None
