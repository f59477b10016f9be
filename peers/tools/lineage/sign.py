"""Signs the lineage of a run's Shared Base, from a state folder.

Every fact in the statement was checked right before. Records are verified from the charter on, and means and
checkpoints are replayed as far as they are here. The model's weights are compared with the base bit for bit.
"""

import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from peers.data.tokenizer import has_tokenizer
from peers.models.card import CardPosition
from peers.privacy.account import ACCOUNT, accountant_name, epsilon_of, read_charges
from peers.provenance import dsse, statement
from peers.provenance.statement import (
    STATE_DIGEST,
    DataSource,
    Lineage,
    Measure,
    Parent,
    PrivacySpent,
    Statement,
    code,
    source_of,
)
from peers.provenance.subjects import STATEMENT_NAME, subjects_of
from peers.tools.lineage.base import prove_base, put_byte_tokenizer
from peers.tools.lineage.history import base_at, read_run, spans_of
from peers.tools.lineage.measures import vote_measures
from peers.tools.lineage.replay import replay
from peers.tools.lineage.weights import frozen_relation, has_buffers, holds_base, write_model
from swarm.chain.run import Run
from swarm.errors import LineageError, StateError, UsageError
from swarm.identity.key import Identity
from swarm.node.training.spending import WATERMARK_FILE, SpentMark
from swarm.sovereignty.entry import Tier
from swarm.sovereignty.ledger import LEDGER_NAME
from swarm.storage.disk import read_file, replace_file
from swarm.storage.past_rounds import read_trail
from swarm.storage.shared_base import EXPORT, set_aside
from swarm.sync.folder import VerifiedRound, end_of, verify_folder
from swarm.vector.grid import Readable

Measuring = Callable[[Run, Readable, Path], tuple[Measure, ...]]
"""Scores a base, float32 [N], with its model folder."""
NO_ACCOUNTANT = "the node's own mark"


@dataclass(frozen=True)
class SignedStatement:
    """A signed statement and its file."""

    file: Path
    statement: Statement


def sign_state(
    state: Path,
    identity: Identity,
    *,
    tier: Tier,
    at: float,
    folder: Path | None = None,
    measure: Measuring | None = None,
) -> SignedStatement:
    """Signs the Shared Base at a state folder's head. Writes the base as a model folder first, if it is not there.

    Args:
        at: Unix seconds.
        folder: the model folder; by default the state folder's own.
        measure: scores the base.

    Raises:
        UsageError: this is no state folder.
        LineageError: the chain is broken, or nothing here leads to its last state.
        ModelError: the charter names a tokenizer, and the state folder does not hold it.
        StateError: a file cannot be read or written.
    """
    run = read_run(state, None)
    steps = verify_folder(run, state)
    base_N = replay(run, state, steps).base_N
    if base_N is None:
        raise LineageError(
            f"no checkpoint and no means in {state} lead to round {len(steps)}, the last on record: "
            "start the peer once, and it fetches them"
        )
    folder = folder or state / EXPORT
    if not _is_written(run, base_N, state, folder):
        # An older folder is set aside once the new one is whole.
        beside = folder.with_name(f"{folder.name}.new")
        shutil.rmtree(beside, ignore_errors=True)
        write_model(run, base_N, state, beside)
        put_byte_tokenizer(run, beside)
        set_aside(folder)
        beside.rename(folder)
    measured = () if measure is None else measure(run, base_N, folder)
    return write_statement(folder, _lineage(run, state, folder, steps, measured, tier, at), identity)


def sign_export(
    folder: Path,
    place: CardPosition,
    state: Path,
    identity: Identity,
    *,
    tier: Tier,
    at: float,
    measure: Measuring | None,
) -> SignedStatement:
    """Signs a folder of `tapestry export`, in any dtype. `place` is from its card. Raises as `sign_state`."""
    if not any(folder.glob("*.safetensors")):
        raise LineageError(f"{folder} has no safetensors to compare with the base: sign one of `export --format hf`")
    run = read_run(state, place.run_id)
    steps, base_N = prove_base(run, state, place.round)
    if not _is_written(run, base_N, state, folder):
        raise LineageError(f"the model in {folder} is not the base of round {place.round}: export it again")
    measured = () if measure is None else measure(run, base_N, folder)
    return write_statement(folder, _lineage(run, state, folder, steps, measured, tier, at), identity)


def _lineage(
    run: Run,
    state: Path,
    folder: Path,
    steps: list[VerifiedRound],
    measured: tuple[Measure, ...],
    tier: Tier,
    at: float,
) -> Lineage:
    """The checked lineage of the base that these rounds lead to."""
    name, digest = f"state 0 of run {run.charter.run.name}", {STATE_DIGEST: run.genesis.charter.model.state_digest}
    zero = Parent(relation="shared-base", domain="shared", name=name, digest=digest)
    lineage = Lineage(
        kind="shared-base",
        made_at=at,
        tier=tier,
        parents=(zero,),
        base=base_at(run, end_of(run, steps)),
        frozen_relation=frozen_relation(folder, run),
        rounds=spans_of(run, steps),
        data=data_of(state, tier),
        privacy=privacy_of(run, state),
        evaluation=(*vote_measures(run, steps), *measured),
        code=code(),
    )
    statement.check_rules(lineage)
    statement.check_private_data(lineage, run)
    return lineage


def write_statement(folder: Path, lineage: Lineage, identity: Identity) -> SignedStatement:
    """Signs the files of a model folder, and writes the statement beside them.

    Raises LineageError, UsageError or StateError.
    """
    made = Statement(subject=subjects_of(folder), predicate=lineage)
    file = folder / STATEMENT_NAME
    replace_file(file, [dsse.seal(statement.encode(made), identity)])
    return SignedStatement(file, made)


def _is_written(run: Run, base_N: Readable, state: Path, folder: Path) -> bool:
    """Whether a model folder holds this base, with the run's tokenizer and buffers."""
    if not (folder.is_dir() and holds_base(folder, run, base_N, state)):
        return False
    return has_tokenizer(folder, run.charter.model.tokenizer_digest) and has_buffers(folder, run, state)


def data_of(state: Path, tier: Tier) -> tuple[DataSource, ...]:
    """Every data set of the sessions in a state folder's records, once.

    Raises:
        LineageError: the records of training differ from the ledger.
        StateError: a file cannot be read.
    """
    if not (state / LEDGER_NAME).exists():
        return ()
    trail = read_trail(state)
    if trail.faults:
        raise LineageError(trail.faults[0])
    found = {artefact.artifact_id: artefact for session in trail.sessions for artefact in session.data}
    return tuple(source_of(artefact, tier) for _, artefact in sorted(found.items()))


def privacy_of(run: Run, state: Path) -> PrivacySpent | None:
    """The cost of differential privacy for this peer's records; None if nothing was charged. Raises StateError.

    Epsilon comes from the account, over everything that the peer has trained, and is never below the node's own mark.
    """
    charges = read_charges(state / "trainer" / ACCOUNT)
    try:
        mark = (
            None if (data := read_file(state / WATERMARK_FILE)) is None else msgspec.json.decode(data, type=SpentMark)
        )
    except msgspec.DecodeError:
        raise StateError(f"{state / WATERMARK_FILE} is damaged: what privacy was spent is unknown") from None
    if not charges and mark is None:
        return None
    delta = run.charter.privacy.delta
    epsilon, accountant = 0.0, NO_ACCOUNTANT
    if charges:
        with suppress(UsageError, ModuleNotFoundError):  # without Opacus only the mark can be stated
            epsilon, accountant = epsilon_of(charges, delta), accountant_name()
    return PrivacySpent(
        epsilon=max(epsilon, 0.0 if mark is None else mark.epsilon),
        delta=delta,
        steps=max(sum(charge.steps for charge in charges), 0 if mark is None else mark.steps),
        noise_multipliers=tuple(sorted({charge.noise_multiplier for charge in charges})),
        accountant=accountant,
    )
