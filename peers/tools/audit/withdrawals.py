"""Words the data that was withdrawn on a machine, and whether the newest model on file still depends on it.

That is known from the member's signed *statement* in the run's records. Without one, the ledger can at least show
which of this machine's own updates were made from the data.
"""

from functools import cached_property
from pathlib import Path

from peers.tools.audit.decisions import Event
from peers.tools.lineage.folder_history import read_history
from swarm.chain.run import Run
from swarm.chain.withdrawals import TracedWithdrawal, trace_withdrawals
from swarm.charter.withdrawal import describe_kind
from swarm.sovereignty.artefacts import Artefact
from swarm.sovereignty.auditing.withdrawal import Base, Round, assess_impact
from swarm.sovereignty.entry import Entry
from swarm.sovereignty.withdrawn import WITHDRAWAL_ENTRY, WithdrawnData, read_withdrawn
from swarm.storage.past_rounds import read_trail, record_reader

_NO_EVIDENCE = "No record on file shows that the run's model is free of it."


class Withdrawals:
    """The withdrawals among the ledger's entries that have been passed to `add`, and in the list beside the ledger."""

    def __init__(self, state: Path | None) -> None:
        """`state` is the folder with the ledger, whose list names the data. An export has none."""
        self._state = state
        self._confirmed_at_s: dict[str, float] = {}
        """The time of each withdrawal's entry, by its id."""

    def add(self, entry: Entry) -> None:
        if entry.permit.startswith(WITHDRAWAL_ENTRY):
            self._confirmed_at_s.setdefault(entry.permit.removeprefix(WITHDRAWAL_ENTRY), entry.at)

    def events(self, run: Run | None) -> list[Event]:
        """Return an event for each withdrawal. Raises StateError."""
        state = self._state
        listed = {} if state is None else {data.id: data for data in read_withdrawn(state)}
        # A stopped peer writes the ledger's entry only at its next start.
        times_s = self._confirmed_at_s | {data.id: data.at for data in listed.values()}
        records = None if state is None or run is None else _Records(state, run)

        events: list[Event] = []
        for withdrawal_id, at in times_s.items():
            data = listed.get(withdrawal_id)
            name = "data"
            if data is not None and not data.is_acknowledgement:
                name = f'the {describe_kind(data.kind)} "{data.name}"'
            is_confirmed = withdrawal_id in self._confirmed_at_s
            training = "This machine trains on it no more." if is_confirmed else "The ledger does not confirm this yet."
            model = _NO_EVIDENCE if records is None else records.describe_model(withdrawal_id, data)
            text = f"The member withdrew {name}. {training} {model} Copies of earlier models cannot be recalled."
            events.append(Event(kind="withdrawal", first_s=at, last_s=at, text=text))
        return events


class _Records:
    """The commit records in a state folder. They are verified only when they are needed, which may take minutes."""

    def __init__(self, state: Path, run: Run) -> None:
        self._state = state
        self._run = run

    @cached_property
    def _statements(self) -> dict[str, TracedWithdrawal]:
        return {each.withdrawal.id: each for each in trace_withdrawals(self._run, record_reader(self._state))}

    @cached_property
    def _rounds(self) -> list[Round]:
        return read_history(self._run, self._state).rounds

    def describe_model(self, withdrawal_id: str, data: WithdrawnData | None) -> str:
        """Say whether the newest model depends on the data of a withdrawal."""
        if withdrawal_id in self._statements:
            return describe_effect(self._statements[withdrawal_id])
        if data is None or data.is_acknowledgement or not self._rounds:
            return _NO_EVIDENCE

        def has_data(artefact: Artefact) -> bool:
            return data.may_be_in(artefact.source, artefact.version)

        trail = read_trail(self._state)
        initial_base = Base(0, "", self._run.charter.model.state_digest)
        impact = assess_impact(data.name, [trail], self._rounds, initial_base, has_data=has_data, withdrawal_id=data.id)
        updates = impact.contributions
        proven_rounds = [update.round for update in updates if not update.is_assumed]
        if proven_rounds:
            return _describe_dependence(min(proven_rounds))
        if updates or trail.faults:
            return _NO_EVIDENCE
        return (
            "By this ledger, the newest model on file has no update that this machine made from it. No signed "
            "statement on file says so for the member's other machines."
        )


def describe_effect(traced: TracedWithdrawal) -> str:
    """Say whether the newest model on file depends on the data of a member's statement."""
    if traced.first_affected:
        return _describe_dependence(traced.first_affected)
    if traced.withdrawal.first_round:
        return (
            "The run has since gone back before the first round that used it, so by the member's signed statement "
            "the newest model on file is free of it."
        )
    return "By the member's signed statement, the newest model on file is free of it."


def _describe_dependence(first_round: int) -> str:
    return (
        f"The newest model on file still depends on it, from round {first_round:,} on, because the run has not gone "
        "back before that round."
    )
