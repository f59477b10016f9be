"""Finds the rounds that counted data which a peer has withdrawn, although the run's records do not say so.

That is the case after `tapestry audit withdraw` alone, for a volunteer, and in a run that admits releases before 0.11.
Only that peer's own state folder then shows which models are affected.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path

from peers.provenance.withdrawn import AssessedWithdrawal
from peers.tools.lineage.folder_history import read_history
from peers.tools.lineage.history import read_run
from swarm.sovereignty.artefacts import Artefact
from swarm.sovereignty.auditing.withdrawal import Base, Round, Trail, assess_impact
from swarm.sovereignty.withdrawn import WithdrawnData, read_withdrawn
from swarm.storage.past_rounds import read_trail


def first_unstated_round(state: Path, stated: Sequence[AssessedWithdrawal], until: int) -> int:
    """Return the first round up to `until` in which the folder's ledger shows such data, or 0 if there is none.

    Rounds that the ledger does not explain are left out, because no later retraining could ever explain them. Those
    in which a loop or a job may have read the data do count, since a retraining replaces them.

    Raises:
        StateError: The folder cannot be read.
    """
    stated_ids = {entry.withdrawal.id for entry in stated}
    unstated = [data for data in read_withdrawn(state) if data.id not in stated_ids and not data.is_acknowledgement]
    if not unstated:
        return 0

    run = read_run(state, None)
    rounds = read_history(run, state).rounds[:until]
    initial_base = Base(0, "", run.charter.model.state_digest)
    trail = read_trail(state)
    return min((number for data in unstated for number in _rounds_with(data, trail, rounds, initial_base)), default=0)


def _rounds_with(data: WithdrawnData, trail: Trail, rounds: Sequence[Round], initial_base: Base) -> Iterator[int]:
    """Yield the rounds in which the trail shows the data, or a loop or a job that may have read it."""

    def has_data(artefact: Artefact) -> bool:
        return data.may_be_in(artefact.source, artefact.version)

    impact = assess_impact(data.name, [trail], rounds, initial_base, has_data=has_data, withdrawal_id=data.id)
    for update in impact.contributions:
        if update.is_text_unread or not update.is_assumed:
            yield update.round
