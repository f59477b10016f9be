"""Builds the report on a ledger or an export. The field names of these types are the keys of its JSON form."""

from dataclasses import dataclass
from pathlib import Path

from peers.tools.audit.decisions import DataSet, Decisions, Event
from peers.tools.audit.kinds import Content, describe_kind
from peers.tools.audit.recipients import Parties, Role
from peers.tools.audit.run_changes import RoundTimes, RunChange, read_run_changes
from peers.tools.audit.traffic import Traffic
from peers.tools.audit.withdrawals import Withdrawals
from swarm.sovereignty.auditing.audit import Recognise
from swarm.sovereignty.entry import Entry
from swarm.sovereignty.permit import Kind


@dataclass(frozen=True, kw_only=True)
class Recipient:
    """One recipient, and all that was sent to it. Times are Unix seconds on the sender's clock."""

    id: str
    role: Role
    member: str
    """Empty if no signed document names one."""
    countries: tuple[str, ...]
    """ISO 3166 codes, or none if no signed document names a country."""
    basis: str
    """Where the member and the country come from, in words."""
    first_s: float
    last_s: float
    bytes: dict[str, int]
    """The bytes by `KindSent.kind`."""


@dataclass(frozen=True, kw_only=True)
class KindSent:
    """One kind of message, and how much of it was sent."""

    kind: str
    name: str
    meaning: str
    content: Content
    messages: int
    bytes: int
    first_s: float
    last_s: float


@dataclass(frozen=True, kw_only=True)
class Report:
    """Who received what from one peer, and when."""

    run: str
    """The run's name. Like `run_id`, it is empty if its charter is not beside the ledger."""
    run_id: str
    member: str
    countries: tuple[str, ...]
    """The member and the countries of the peer itself."""
    first_s: float | None
    last_s: float | None
    """The times of the first and the last message, or None if there is none."""
    recipients: tuple[Recipient, ...]
    kinds: tuple[KindSent, ...]
    data: tuple[DataSet, ...]
    events: tuple[Event, ...]
    changes: tuple[RunChange, ...]


class ReportBuilder:
    """Collects a ledger's entries while they are verified, and then builds the report."""

    def __init__(self, state: Path | None, recognise: Recognise | None = None) -> None:
        """`state` is the folder with the ledger. An export has none, so its recipients stay unknown."""
        self._state = state
        self._traffic = Traffic(recognise)
        self._decisions = Decisions(state)
        self._withdrawals = Withdrawals(state)
        self._round_times = RoundTimes()

    def add(self, entry: Entry) -> None:
        self._round_times.add(entry)
        if entry.kind is Kind.DECISION:
            self._decisions.add(entry)
            self._withdrawals.add(entry)
        else:
            self._traffic.add(entry)

    def build(self, owner: str | None) -> Report:
        """Return the report on the entries so far, which the peer `owner` has written. Raises StateError."""
        parties = Parties(self._state)
        run = parties.run
        own = parties.identify(owner or "")
        kinds = self._kinds(is_masked=None if run is None else run.secure is not None)
        events = [*self._decisions.events(), *self._withdrawals.events(run)]
        return Report(
            run="" if run is None else run.charter.run.name,
            run_id="" if run is None else run.id,
            member=own.member,
            countries=own.countries,
            first_s=min((kind.first_s for kind in kinds), default=None),
            last_s=max((kind.last_s for kind in kinds), default=None),
            recipients=self._recipients(parties),
            kinds=kinds,
            data=self._decisions.data_sets(),
            events=tuple(sorted(events, key=lambda event: event.first_s)),
            changes=self._changes(parties),
        )

    def _changes(self, parties: Parties) -> tuple[RunChange, ...]:
        if self._state is None or parties.run is None or parties.rules is None:
            return ()
        revoked = parties.rules.revoked
        if not (parties.has_restarted or revoked.key_changes or revoked.withdrawals or parties.lost_withdrawals):
            return ()  # Verifying all records of a long run takes minutes.
        return read_run_changes(self._state, parties.run, parties.rules, self._round_times, parties.lost_withdrawals)

    def _recipients(self, parties: Parties) -> tuple[Recipient, ...]:
        recipients: list[Recipient] = []
        for recipient_id, total in self._traffic.by_recipient.items():
            party = parties.identify(recipient_id)
            recipient = Recipient(
                id=recipient_id,
                role=party.role,
                member=party.member,
                countries=party.countries,
                basis=party.basis,
                first_s=total.first_s,
                last_s=total.last_s,
                bytes=dict(total.bytes_by_kind),
            )
            recipients.append(recipient)
        return tuple(sorted(recipients, key=lambda recipient: -sum(recipient.bytes.values())))

    def _kinds(self, *, is_masked: bool | None) -> tuple[KindSent, ...]:
        kinds: list[KindSent] = []
        for kind, total in self._traffic.by_kind.items():
            name, meaning, content = describe_kind(kind, is_masked=is_masked)
            sent = KindSent(
                kind=kind,
                name=name,
                meaning=meaning,
                content=content,
                messages=total.messages,
                bytes=total.bytes_by_kind[kind],
                first_s=total.first_s,
                last_s=total.last_s,
            )
            kinds.append(sent)
        order = list(Content)
        return tuple(sorted(kinds, key=lambda sent: (order.index(sent.content), -sent.bytes)))
