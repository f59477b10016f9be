"""Signs a statement of where a run's Shared Base comes from, using the evidence in a peer's state folder.

Every fact in the statement is checked first. The records are verified from the charter on, the rounds are replayed as
far as the folder has their means and checkpoints, and the model's weights are compared with the base bit for bit.

The statement also lists the data sets that this peer trained on, as far as its `tier` of readers may see them, and the
data that any member has withdrawn. N is the number of elements in the base.
"""

from collections.abc import Callable, Sequence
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
    source_of,
)
from peers.provenance.subjects import STATEMENT_NAME, subjects_of
from peers.provenance.withdrawn import AssessedWithdrawal
from peers.tools.lineage.affected import assess_lineage, assess_model
from peers.tools.lineage.base import prove_base, put_byte_tokenizer
from peers.tools.lineage.history import base_at, read_run, spans_of
from peers.tools.lineage.measures import vote_measures
from peers.tools.lineage.newest_round import save_newest_round
from peers.tools.lineage.notices import describe_withdrawn, update_card
from peers.tools.lineage.replay import replay
from peers.tools.lineage.weights import frozen_relation, has_buffers, holds_base, write_model
from peers.tools.lineage.withdrawal_evidence import (
    EVIDENCE_NAME,
    Evidence,
    collect_evidence,
    read_evidence,
    write_evidence,
)
from swarm.chain.run import Run
from swarm.errors import LineageError, StateError, UsageError
from swarm.identity.key import Identity
from swarm.node.training.spending import WATERMARK_FILE, SpentMark
from swarm.platform.files import remove_file, remove_tree, rename_path
from swarm.sovereignty.entry import Tier
from swarm.sovereignty.ledger import LEDGER_NAME
from swarm.storage.disk import disk_errors, read_file, replace_file
from swarm.storage.past_rounds import read_trail
from swarm.storage.shared_base import EXPORT, set_aside
from swarm.sync.folder import VerifiedRound, end_of, verify_folder
from swarm.vector.grid import Readable

BaseScorer = Callable[[Run, Readable, Path], tuple[Measure, ...]]
"""A function that scores a base, given as a float32 vector and as a model folder."""
WATERMARK_ACCOUNTANT = "the node's own mark"
"""The accountant that a statement names if epsilon comes only from the node's watermark (`_read_privacy_spent`)."""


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
    measure: BaseScorer | None = None,
    with_records: bool = True,
) -> SignedStatement:
    """Sign the newest Shared Base of a state folder, after writing it as a model folder if that is missing or old.

    Args:
        at: the time of the signature, in Unix seconds.
        folder: the model folder; by default the one inside the state folder.
        measure: adds held-out scores to the statement.
        with_records: whether the model gets the run's records if data was withdrawn (`withdrawal_evidence.py`).

    Raises:
        UsageError: this is no state folder.
        LineageError: the chain is broken, or nothing here leads to its last state.
        ModelError: the charter names a tokenizer, and the state folder does not hold it.
        StateError: a file cannot be read or written.
    """
    run = read_run(state, None)
    verified_rounds = verify_folder(run, state, save_newest_round(run, state))
    replayed = replay(run, state, verified_rounds)
    base_N = replayed.base_N
    if base_N is None:
        raise LineageError(
            f"no checkpoint and no means in {state} lead to round {len(verified_rounds)}, the last on record: "
            "start the peer once, and it fetches them"
        )

    folder = folder or state / EXPORT
    if not _contains_model(run, base_N, state, folder):
        # The older folder is set aside only once the new one is complete.
        staging = folder.with_name(f"{folder.name}.new")
        remove_tree(staging, ignore_errors=True)
        write_model(run, base_N, state, staging)
        put_byte_tokenizer(run, staging)
        set_aside(folder)
        rename_path(staging, folder)

    scores = () if measure is None else measure(run, base_N, folder)
    lineage = _make_lineage(run, state, folder, verified_rounds, scores, tier, at)
    lineage = add_withdrawals(folder, lineage, collect_evidence(run, state), replayed.leaves, with_records=with_records)
    return write_statement(folder, lineage, identity)


def sign_export(
    folder: Path,
    origin: CardPosition,
    state: Path,
    identity: Identity,
    *,
    tier: Tier,
    at: float,
    measure: BaseScorer | None,
    with_records: bool = True,
) -> SignedStatement:
    """Sign a folder that `tapestry export` wrote, in any dtype. Raises as `sign_state`.

    Args:
        origin: the run and round that the folder's model card names.
    """
    if not any(folder.glob("*.safetensors")):
        raise LineageError(f"{folder} has no safetensors to compare with the base: sign one of `export --format hf`")
    run = read_run(state, origin.run_id)
    evidence = collect_evidence(run, state)
    refuse_rolled_back(folder, assess_model(evidence, origin.round, origin.state_digest))
    verified_rounds, base = prove_base(run, state, origin.round)
    if not _contains_model(run, base.base_N, state, folder):
        raise LineageError(f"the model in {folder} is not the base of round {origin.round}: export it again")
    scores = () if measure is None else measure(run, base.base_N, folder)
    lineage = _make_lineage(run, state, folder, verified_rounds, scores, tier, at)
    lineage = add_withdrawals(folder, lineage, base.evidence, base.leaves, with_records=with_records)
    return write_statement(folder, lineage, identity)


def refuse_rolled_back(model: Path, withdrawals: Sequence[AssessedWithdrawal]) -> None:
    """Raise a LineageError that names the withdrawal if a model's base was given up with withdrawn data."""
    for entry in withdrawals:
        if entry.effect == "rolled-back":
            raise LineageError(
                f"{model} cannot be signed: {describe_withdrawn(entry)} Make it again from the retrained Shared Base, "
                "or sign it with a state folder that has its round"
            )


def add_withdrawals(
    folder: Path, lineage: Lineage, evidence: Evidence | None, state_leaves: Sequence[bytes], *, with_records: bool
) -> Lineage:
    """Return a lineage with the run's withdrawals, after writing them and their evidence into the model's folder.

    Raises:
        LineageError: the folder has evidence of a withdrawal that `evidence` lacks.
        StateError: a file cannot be read or written.
    """
    withdrawals = assess_lineage(evidence, lineage)
    known = {entry.withdrawal for entry in withdrawals}
    earlier = read_evidence(folder, lineage.base.run_id)
    if earlier is not None and any(traced.withdrawal not in known for traced in earlier.withdrawals):
        raise LineageError(
            f"{folder} has a withdrawal of data that the state folder does not know: "
            "use the folder of a peer that has caught up"
        )

    update_card(folder, withdrawals)
    has_records = evidence is not None and with_records and write_evidence(folder, evidence, state_leaves)
    if not has_records:
        with disk_errors(folder):
            remove_file(folder / EVIDENCE_NAME, missing_ok=True)
    return msgspec.structs.replace(lineage, withdrawals=withdrawals, data=_counted_data(lineage, withdrawals))


def _counted_data(lineage: Lineage, withdrawals: Sequence[AssessedWithdrawal]) -> tuple[DataSource, ...]:
    """Return a lineage's data sets, without the withdrawn ones that no round of its Shared Base has counted."""
    if lineage.kind != "shared-base":
        return lineage.data  # These are the data sets of a build's own stages.
    absent: set[str] = set()
    for entry in withdrawals:
        if not entry.affects_model:
            absent.update(entry.withdrawal.artefacts)
    return tuple(source for source in lineage.data if source.artifact_id not in absent)


def _make_lineage(
    run: Run,
    state: Path,
    folder: Path,
    verified_rounds: list[VerifiedRound],
    scores: tuple[Measure, ...],
    tier: Tier,
    at: float,
) -> Lineage:
    """Describe the base that these rounds lead to, and check the description against the rules for statements."""
    initial_weights = Parent(
        relation="shared-base",
        domain="shared",
        name=f"state 0 of run {run.charter.run.name}",  # signed statements keep this wording
        digest={STATE_DIGEST: run.genesis.charter.model.state_digest},
    )
    lineage = Lineage(
        kind="shared-base",
        made_at=at,
        tier=tier,
        parents=(initial_weights,),
        base=base_at(run, end_of(run, verified_rounds)),
        frozen_relation=frozen_relation(folder, run),
        rounds=spans_of(run, verified_rounds),
        data=_read_data_sources(state, tier),
        privacy=_read_privacy_spent(run, state),
        evaluation=(*vote_measures(run, verified_rounds), *scores),
        code=statement.installed_code(),
    )
    statement.check_rules(lineage)
    statement.check_private_data(lineage, run)
    return lineage


def write_statement(folder: Path, lineage: Lineage, identity: Identity) -> SignedStatement:
    """Sign the files of a model folder with their lineage, and write the statement beside them.

    Raises LineageError, UsageError or StateError.
    """
    content = Statement(subject=subjects_of(folder), predicate=lineage)
    file = folder / STATEMENT_NAME
    replace_file(file, [dsse.seal(statement.encode(content), identity)])
    return SignedStatement(file, content)


def _contains_model(run: Run, base_N: Readable, state: Path, folder: Path) -> bool:
    """Return whether a model folder contains this base, with the run's tokenizer and buffers."""
    if not folder.is_dir() or not holds_base(folder, run, base_N, state):
        return False
    return has_tokenizer(folder, run.charter.model.tokenizer_digest) and has_buffers(folder, run, state)


def _read_data_sources(state: Path, tier: Tier) -> tuple[DataSource, ...]:
    """List every data set on which the folder's peer has trained.

    Raises:
        LineageError: the log of training sessions differs from the ledger.
        StateError: a file cannot be read.
    """
    if not (state / LEDGER_NAME).exists():
        return ()
    trail = read_trail(state)
    if trail.faults:
        raise LineageError(trail.faults[0])
    by_id = {artefact.artifact_id: artefact for session in trail.sessions for artefact in session.data}
    return tuple(source_of(artefact, tier) for _, artefact in sorted(by_id.items()))


def _read_privacy_spent(run: Run, state: Path) -> PrivacySpent | None:
    """Return the differential privacy that this peer has spent, or None if it has spent none. Raises StateError.

    Epsilon comes from the trainer's account, which lists its noisy steps as `charges`. The node separately notes the
    highest spending so far, its *watermark*, and the result is never below that.
    """
    charges = read_charges(state / "trainer" / ACCOUNT)
    watermark = _read_watermark(state)
    if not charges and watermark is None:
        return None

    delta = run.charter.privacy.delta
    epsilon = 0.0
    accountant = WATERMARK_ACCOUNTANT
    if charges:
        # Without Opacus, only the node's figure can be stated.
        with suppress(UsageError, ModuleNotFoundError):
            account_epsilon = epsilon_of(charges, delta)
            accountant = accountant_name()
            epsilon = account_epsilon
    return PrivacySpent(
        epsilon=max(epsilon, 0.0 if watermark is None else watermark.epsilon),
        delta=delta,
        steps=max(sum(charge.steps for charge in charges), 0 if watermark is None else watermark.steps),
        noise_multipliers=tuple(sorted({charge.noise_multiplier for charge in charges})),
        accountant=accountant,
    )


def _read_watermark(state: Path) -> SpentMark | None:
    data = read_file(state / WATERMARK_FILE)
    if data is None:
        return None
    try:
        return msgspec.json.decode(data, type=SpentMark)
    except msgspec.DecodeError:
        raise StateError(f"{state / WATERMARK_FILE} is damaged: what privacy was spent is unknown") from None
