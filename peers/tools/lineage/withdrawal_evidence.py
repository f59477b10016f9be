"""Collects the signed evidence of a run's withdrawals of data, and stores it beside a model for strangers to verify.

The evidence is the charter, every commit record, and the governance documents that no record carries yet. All of it is
signed, so a reader needs to trust only the run id, and not whoever wrote the file. The records may go beyond the
model's round, because a later one may carry the withdrawal.

Records name each round's peers and their figures, so a model gets the file only if some data has been withdrawn.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import msgspec

from peers.tools.lineage.history import find_round
from swarm.chain.position import ChainPosition, stored_end
from swarm.chain.run import Run
from swarm.chain.withdrawals import TracedWithdrawal, trace_records
from swarm.charter import files
from swarm.charter.log import MAX_DOCUMENTS, apply_in_order
from swarm.charter.signing import verify_charter
from swarm.compat.lost_decisions import FormerLog, find_lost
from swarm.errors import CharterError, LineageError, ProtocolError
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.storage.disk import disk_errors, replace_file
from swarm.storage.documents import DocumentStore, read_documents
from swarm.storage.past_rounds import record_reader
from swarm.sync.folder import VerifiedRound, end_of, verify_folder
from swarm.versioning import serialization

EVIDENCE_NAME = "tapestry-records.msgpack"
MAX_EVIDENCE_BYTES = 2**31
"""The file is verified in memory. A longer history is not written, and has to be verified from a state folder."""


class EvidenceFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The content of the file beside a model. Nothing in it can be trusted until `read_evidence` has verified it."""

    charter: bytes
    records: tuple[bytes, ...]
    """The commit records, from round 1 on."""
    documents: tuple[bytes, ...]
    """The governance documents that none of the records carries."""
    optimizer_leaves: tuple[bytes, ...]
    """The Merkle leaves of the outer optimizer's state in the model's round (`exact_weights.py`), if they are known."""
    former_logs: tuple[FormerLog, ...] = ()
    """The logs that prove the withdrawals which a restart has lost."""


@dataclass(frozen=True)
class Evidence:
    """A run's verified history, from which follows how its withdrawals affect any of its models."""

    run: Run
    charter: bytes
    """The signed charter, as its file has it."""
    rounds: Sequence[VerifiedRound]
    documents: tuple[bytes, ...]
    """The valid governance documents that none of the records carries."""
    optimizer_leaves: tuple[bytes, ...] = ()
    former_logs: tuple[FormerLog, ...] = ()
    """The logs that prove the withdrawals which a restart has lost. `withdrawals` ignores their invalid entries."""

    @cached_property
    def withdrawals(self) -> list[TracedWithdrawal]:
        """The withdrawals in the records and in the documents, each with its effect on the last round."""
        rules, _ = apply_in_order(end_of(self.run, self.rounds).rules, self.documents)
        lost = find_lost(self.run.genesis.rules, self.former_logs, rules)
        unrecorded = (*rules.revoked.withdrawals, *(entry.withdrawal for entry in lost if entry.withdrawal))
        return trace_records((verified.decided for verified in self.rounds), unrecorded)

    def locate(self, round_number: int, state: str) -> int | None:
        """Return the round of a model with this hex state digest, or None if this history does not lead to it.

        Rounds without updates keep the state, so it may also belong to another round than the one that the model names.
        """
        position = end_of(self.run, self.rounds[:round_number])
        if position.state_digest.hex() == state:
            return position.round
        return find_round(self.run, self.rounds, state)


def collect_evidence(run: Run, state: Path) -> Evidence | None:
    """Return the verified history in a state folder, or None if the folder knows of no withdrawal.

    Raises:
        LineageError: a record is missing, or its quorum did not sign it.
        StateError: a file cannot be read.
    """
    documents = read_documents(run.genesis.rules, state)
    # Most runs have no withdrawal, which the last few records show without verifying all others.
    on_record = stored_end(run, record_reader(state)).rules
    former_logs = tuple(dict.fromkeys(lost.source for lost in documents.lost if lost.withdrawal))
    if not (documents.newest_after(on_record).revoked.withdrawals or former_logs):
        return None

    rounds = verify_folder(run, state)
    with disk_errors(state / CHARTER_NAME, "read"):
        charter = (state / CHARTER_NAME).read_bytes()
    _, unrecorded = apply_in_order(end_of(run, rounds).rules, documents.held)
    return Evidence(run, charter, rounds, unrecorded, former_logs=former_logs)


def write_evidence(folder: Path, evidence: Evidence, state_leaves: Sequence[bytes] = ()) -> bool:
    """Write the evidence into a model folder unless it is too long, and return whether it was. Raises StateError.

    Args:
        state_leaves: all Merkle leaves of the model's state, if the model is a Shared Base and they are known.
    """
    content = EvidenceFile(
        charter=evidence.charter,
        records=tuple(verified.decided.record for verified in evidence.rounds),
        documents=evidence.documents,
        optimizer_leaves=tuple(state_leaves[evidence.run.grid.chunks :]),
        former_logs=evidence.former_logs,
    )
    data = serialization.to_msgpack(content)
    if len(data) > MAX_EVIDENCE_BYTES:
        return False
    replace_file(folder / EVIDENCE_NAME, [data])
    return True


def read_evidence(folder: Path, run_id: str) -> Evidence | None:
    """Verify and return the evidence in a model folder, or None if it has none.

    Raises:
        LineageError: the file is damaged or of another run, or a signature in it does not verify.
        StateError: it cannot be read.
    """
    path = folder / EVIDENCE_NAME
    if not path.is_file():
        return None
    content = _decode(path)
    try:
        run = Run(verify_charter(files.decode_bytes(content.charter)))
    except CharterError as error:
        raise LineageError(f"{path}: {error}") from None
    if run.id != run_id:
        raise LineageError(f"{path} has the records of run {run.id}, not of {run_id}")

    rounds: list[VerifiedRound] = []
    for record in content.records:
        before = end_of(run, rounds)
        try:
            decided = before.verify(run, record)
        except ProtocolError as error:
            raise LineageError(f"{path}, round {before.round + 1}: {error}") from None
        rounds.append(VerifiedRound(decided, before, ChainPosition.after(run, decided)))

    documents = DocumentStore(run.rules)
    documents.record([data for verified in rounds for data in verified.decided.value.documents])
    if documents.take_unordered(content.documents):
        raise LineageError(f"{path} has a withdrawal or another document that its members did not sign")
    return Evidence(run, content.charter, rounds, documents.requests, content.optimizer_leaves, content.former_logs)


def _decode(path: Path) -> EvidenceFile:
    with disk_errors(path, "read"):
        if path.stat().st_size > MAX_EVIDENCE_BYTES:
            raise LineageError(f"{path} is longer than {MAX_EVIDENCE_BYTES} bytes, so Tapestry has not written it")
        data = path.read_bytes()
    try:
        content = msgspec.msgpack.decode(data, type=EvidenceFile)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise LineageError(f"{path} is damaged ({error}): get the model again") from None
    if len(content.documents) + sum(len(former.documents) for former in content.former_logs) > MAX_DOCUMENTS:
        raise LineageError(f"{path} has more than {MAX_DOCUMENTS} documents, so Tapestry has not written it")
    return content
