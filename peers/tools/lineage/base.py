"""Reads a Shared Base from a state folder, proves that the run agreed on it, and writes it as a model folder.

Builds and exports get their base here. The proof starts at the founders' signatures on the charter, follows the commit
records, and ends at a checkpoint with the signed digest. A folder of weights alone proves nothing, so it is accepted
only inside a state folder that proves exactly the same base.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from peers.data.digests import refuse_pickles, weights_digest
from peers.models.files import files_of, put_stop_tokens
from peers.models.lora.frozen_sources import frozen_of
from peers.provenance.withdrawn import AssessedWithdrawal
from peers.tools.lineage.affected import assess_model
from peers.tools.lineage.history import read_run
from peers.tools.lineage.newest_round import save_newest_round
from peers.tools.lineage.replay import restore
from peers.tools.lineage.weights import holds_base, write_model
from peers.tools.lineage.withdrawal_evidence import Evidence, collect_evidence
from swarm.chain.position import ChainPosition
from swarm.chain.run import Run
from swarm.charter.model import Dtype, context_of
from swarm.errors import LineageError, ModelError, StateError, UsageError
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.storage.shared_base import EXPORT
from swarm.storage.store import snapshot_rounds
from swarm.sync.folder import VerifiedRound, end_of, last_record, verify_folder
from swarm.vector.grid import Readable

_MAX_TRIES = 20
_SUGGESTED_CHECKPOINTS = 3


@dataclass(frozen=True)
class VerifiedBase:
    """A Shared Base that the signed records of its run prove."""

    run: Run
    position: ChainPosition
    """The point in the run's chain of records at which this was the Shared Base."""
    base_N: Readable
    """The N parameters as one float32 vector."""
    state: Path
    """The state folder that proves it, or the folder into which the charter and the model's files were downloaded."""
    leaves: tuple[bytes, ...] = ()
    """The Merkle leaves of the state, if they are known."""
    evidence: Evidence | None = None
    """The run's history, if a member has withdrawn data from it."""

    @property
    def withdrawals(self) -> tuple[AssessedWithdrawal, ...]:
        """The data that members have withdrawn from the run, each with its effect on this base."""
        return assess_model(self.evidence, self.position.round, self.position.state_digest.hex())


def verify_base(
    source: Path, round_number: int | None, report: Callable[[str], None] = lambda text: None
) -> VerifiedBase:
    """Return the verified base of a state folder.

    Args:
        source: a state folder, or the model folder inside one.
        round_number: the round after which the base is wanted, or None for the last round on record.
        report: receives progress messages.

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
    # A state folder itself may contain pickles, because only proven weights are read from it.
    if is_export or not is_state:
        refuse_pickles(source)
    if not is_state:
        raise StateError(
            f"{source} is not verified: nothing there proves that a run has agreed on it. "
            "Give the state folder of a peer, which holds the charter and the signed records"
        )

    run = read_run(state, None)
    _, verified = prove_base(run, state, round_number, report)
    if is_export and not holds_base(source, run, verified.base_N, state):
        raise ModelError(
            f"the weights in {source} are not the Shared Base of round {verified.position.round}: "
            f"build on {state} instead"
        )
    return verified


def prove_base(
    run: Run, state: Path, round_number: int | None, report: Callable[[str], None] = lambda text: None
) -> tuple[list[VerifiedRound], VerifiedBase]:
    """Verify the rounds up to `round_number`, and return them with the resulting base. Raises as `verify_base`.

    A running peer may remove files meanwhile, so a failure counts only if the folder has not changed.
    """
    if round_number is None:
        round_number = save_newest_round(run, state, report)
    elif round_number == last_record(state):
        save_newest_round(run, state, report)

    # The last try's rounds stay referenced here. That keeps them in a weak cache, so no record is verified twice.
    verified_rounds: list[VerifiedRound] = []
    for tries_left in reversed(range(_MAX_TRIES)):
        last_round = last_record(state)
        checkpoints = snapshot_rounds(state)
        wanted = last_round if round_number is None else round_number
        if wanted > last_round:
            raise StateError(f"the records in {state} end at round {last_round}")
        try:
            verified_rounds = verify_folder(run, state, wanted)
            restored = restore(run, state, verified_rounds, report)
            if restored is None or restored.base_N is None:
                remedy = _remedy(checkpoints)
                if wanted == last_round:
                    remedy += ". Or let this folder's peer run until it has fetched the model from the others"
                raise StateError(f"no checkpoint in {state} leads to round {wanted}: {remedy}")
            position = end_of(run, verified_rounds)
            evidence = collect_evidence(run, state)
            return verified_rounds, VerifiedBase(run, position, restored.base_N, state, restored.leaves, evidence)
        except LineageError, StateError:
            if not tries_left or (last_round, checkpoints) == (last_record(state), snapshot_rounds(state)):
                raise
    raise AssertionError("the last try returns or raises")


def _remedy(checkpoints: Sequence[int]) -> str:
    if not checkpoints:
        return "give the folder of a peer that has the model"
    rounds = " or ".join(map(str, checkpoints[:_SUGGESTED_CHECKPOINTS]))
    return f"take round {rounds}, or the folder of a peer that votes, such as the run's server"


def write_base(verified: VerifiedBase, folder: Path) -> str:
    """Write the model folder that a build starts from, and return its `weights_digest`.

    The weights are float32, except that an adapter is merged into its frozen weights, which keep their dtype.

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
    verified: VerifiedBase, folder: Path, dtype: Dtype, report: Callable[[str], None] = lambda text: None
) -> None:
    """Write a model folder that needs nothing else: an adapter is merged, and byte tokens get a tokenizer."""
    model = verified.run.charter.model
    state = verified.state
    if model.is_adapter:
        from peers.models.lora.merge import save_merged

        report("checking the frozen weights")
        save_merged(model, verified.base_N, frozen_of(state, model), files_of(state, model), folder, dtype, report)
    else:
        write_model(verified.run, verified.base_N, state, folder, dtype, report)
    put_byte_tokenizer(verified.run, folder)


def put_byte_tokenizer(run: Run, folder: Path) -> None:
    """Add a tokenizer to a model folder if the run's tokens are plain bytes, in which case the run has none."""
    from peers.models.reading import write_tokenizer

    model = run.charter.model
    if not model.config_json or model.tokenizer_digest:
        return
    context_length = context_of(json.loads(model.config_json)) if model.is_adapter else read_context_length(folder)
    write_tokenizer(folder, context_length or run.charter.training.sequence_length)
    put_stop_tokens(folder, model.config_json)


def read_context_length(folder: Path) -> int | None:
    """Return the context length of the model in a folder, or None if its config has none. Raises ModelError."""
    path = folder / "config.json"
    try:
        return context_of(msgspec.json.decode(path.read_bytes(), type=dict[str, object]))
    except (OSError, msgspec.DecodeError) as error:
        raise ModelError(f"{path} cannot be read: {error}") from None
