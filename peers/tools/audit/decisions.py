"""Words the entries of a ledger that are no messages: the data that was trained on, refusals, and gaps."""

import re
from dataclasses import dataclass, replace
from pathlib import Path

from peers.terminal.figures import format_count, format_size
from swarm.sovereignty.entry import Entry
from swarm.sovereignty.gaps import read_gap
from swarm.sovereignty.permit import Decision, read_decision
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.sessions import POLICY_ENTRY, read_sessions_with_digests

_FILES_AND_BYTES = re.compile(r"(\d{1,20}) files, (\d{1,20}) bytes")
_HELD_BACK = {
    "update": "an update",
    "aggregate": "a sum",
    "verdict": "a vote",
    "figures": "statistics",
    "scores": "a score",
}
_REASONS = {
    Reason.PURPOSE_MISMATCH: "the data may not be used for this purpose",
    Reason.LICENCE_NOT_ACCEPTED: "the run does not accept the data's licence",
    Reason.ISOLATION_TOO_LOW: "the training program was less isolated than the policy demands",
    Reason.PRIVACY_MISSING: "a protection that the policy demands was not in force",
    Reason.PRIVACY_RECEIPT_MISSING: "the training program did not account for its privacy budget",
    Reason.PRIVACY_RECEIPT_WRONG: "the training program's account of its privacy budget was wrong",
    Reason.PRIVACY_BUDGET_EXCEEDED: "it would have exceeded the privacy budget",
    Reason.PRIVACY_BUDGET_SPENT: "the privacy budget was spent",
    Reason.DATA_WITHDRAWN: "its data had been withdrawn",
    Reason.PRIVATE_DATA: "the data is labelled private",
    Reason.OUT_OF_RANGE: "it had invalid numbers",
    Reason.NORM_BOUND: "its numbers were larger than the run allows",
    Reason.SINGLE_UPDATE_WOULD_CROSS: "it would have left its region in readable form",
    Reason.LABEL_FORBIDS_CROSSING: "the data's label does not let it leave its region",
    Reason.AGGREGATE_TOO_SMALL: "it combined too few members to leave its region",
    Reason.NOT_MASKED: "too few members were present to hide it in a sum",
    Reason.SCORE_NOT_ALLOWED: "the policy does not release it to the other members",
    Reason.SERVICE_NOT_NAMED: "the policy does not name that service",
}


@dataclass(frozen=True, kw_only=True)
class Event:
    """Something that the ledger records once, or repeatedly between two times."""

    kind: str
    """One of "denied", "withdrawal" and "gap"."""
    first_s: float
    last_s: float
    count: int = 1
    text: str


@dataclass(frozen=True, kw_only=True)
class DataSet:
    """One version of a data set that the peer has trained on."""

    name: str
    label: str
    countries: tuple[str, ...] | None
    """Where it may be used, or None for everywhere."""
    licences: tuple[str, ...]
    content: str
    """Its number of files and bytes, in words."""
    first_s: float
    """When the peer first started with it."""
    last_s: float
    """When the last update that was made from it was allowed to leave, or `first_s` if none was."""
    updates: int
    """The number of rounds for which such an update was allowed to leave."""


@dataclass
class _Session:
    """One start of the peer, with the updates that were allowed to leave until the next."""

    digest: str
    first_s: float
    last_s: float
    rounds: set[tuple[int, str]]
    """Each round as its number and the state before it, because numbers repeat after a rollback."""


class Decisions:
    """The summary of all decisions that have been passed to `add`, in the order of the ledger."""

    def __init__(self, state: Path | None) -> None:
        """`state` is the folder with the ledger, whose other files name the data. An export has none."""
        self._state = state
        self._sessions: list[_Session] = []
        self._events: dict[str, Event] = {}

    def add(self, entry: Entry) -> None:
        decision = read_decision(entry.permit)
        gap = read_gap(entry.permit)
        if decision is not None:
            self._add_decision(decision, entry.at)
        elif gap is not None:
            text = (
                f"The ledger has a gap, as after a restore from a backup. This report lacks {gap.description}. Only "
                "the ledger's owner says that the loss was an accident."
            )
            self._add_event("gap", entry.at, text)
        elif entry.permit.startswith(POLICY_ENTRY):
            self._sessions.append(_Session(entry.digest, entry.at, entry.at, set()))

    def _add_decision(self, decision: Decision, at: float) -> None:
        if decision.verdict == "denied":
            subject = _HELD_BACK.get(decision.subject, "a message")
            reason = _REASONS.get(decision.code, f"of the rule {decision.code}")
            self._add_event("denied", at, f"This machine held back {subject}, because {reason}.")
        elif decision.subject == "update" and self._sessions:
            base, _, _attempt = decision.basis.partition("@")
            self._sessions[-1].rounds.add((decision.round, base))
            self._sessions[-1].last_s = at

    def _add_event(self, kind: str, at: float, text: str) -> None:
        earlier = self._events.get(text)
        if earlier is None:
            self._events[text] = Event(kind=kind, first_s=at, last_s=at, text=text)
        else:
            self._events[text] = replace(earlier, last_s=at, count=earlier.count + 1)

    def events(self) -> list[Event]:
        """Return the refusals and the gaps."""
        return list(self._events.values())

    def data_sets(self) -> tuple[DataSet, ...]:
        """Return the data sets of the sessions whose descriptions the ledger vouches for. Raises StateError."""
        described = [] if self._state is None else read_sessions_with_digests(self._state)
        artefacts_by_digest = {digest: session.data for session, digest in described}

        data_sets: dict[object, DataSet] = {}
        for session in self._sessions:
            for artefact in artefacts_by_digest.get(session.digest, ()):
                new = DataSet(
                    name=artefact.source,
                    label=artefact.visibility.value,
                    countries=artefact.residency,
                    licences=artefact.rights,
                    content=_describe_content(artefact.provenance),
                    first_s=session.first_s,
                    last_s=session.last_s,
                    updates=len(session.rounds),
                )
                key = (artefact.artifact_id, new.label, new.countries, new.licences, artefact.replay_share)
                earlier = data_sets.get(key)
                if earlier is None:
                    data_sets[key] = new
                elif new.updates:
                    data_sets[key] = replace(earlier, last_s=new.last_s, updates=earlier.updates + new.updates)
        return tuple(data_sets.values())


def _describe_content(provenance: str) -> str:
    """Reword the exact size in a data set's description, if it has one."""
    match = _FILES_AND_BYTES.match(provenance)
    if match is None:
        return provenance
    return f"{format_count(int(match[1]), 'file')}, {format_size(int(match[2]))}"
