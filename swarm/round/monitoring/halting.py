"""Stops a peer that has proof that the run has gone wrong, and keeps it stopped until people have decided what to do.

Call `Replica.halt` from any task. A *halted* peer makes no promise, casts no vote, sends no update and adopts no
record, and its trainer pauses. It stays online and serves its records and its state, because the founders need both to
repair the run.

The halt is saved as a marker beside its evidence, so restarting the process does not end it. Only two things do:

  - The founders sign a restart or a rollback, which begins a higher *term* than the one in which the peer has halted.
  - The peer's operator moves the evidence away. The marker stays, so the same evidence does not halt the peer again.
"""

from contextlib import suppress

import msgspec

from swarm import events
from swarm.clock import monotonic_s
from swarm.errors import StateError
from swarm.net.tasks import run_uninterrupted
from swarm.storage.evidence_folder import check_evidence_name
from swarm.storage.store import Store
from swarm.versioning import serialization

HALTED = "halted"
"""The phase in the status and the announcement of a halted peer."""
REVIEW_EVERY_S = 5.0
"""How often a halted peer looks whether its evidence is still there."""
_REMIND_EVERY_S = 6 * 3600.0
"""A halt is reported again this often, because `tapestry status` reads only the end of the event log."""


class HaltMarker(msgspec.Struct, frozen=True):
    """The content of the file that keeps a peer halted."""

    term: int
    round: int
    """The first round that cannot be trusted."""
    reason: str


def find_halt(store: Store, term: int) -> tuple[str, HaltMarker] | None:
    """Return the name of the evidence that halts a peer in this term and its marker, or None if there is none.

    Raises:
        StateError: A marker is damaged.
    """
    evidence_names = store.evidence_names()
    for name, data in store.load_halt_markers().items():
        if name not in evidence_names:
            continue
        try:
            marker = msgspec.json.decode(data, type=HaltMarker)
        except msgspec.DecodeError, UnicodeDecodeError:
            raise StateError(
                f"evidence/{name}.halt in the state folder is corrupted: this peer was halted because of "
                f"evidence/{name}. If the founders have repaired the run, move both files away"
            ) from None
        if marker.term >= term:
            return name, marker
    return None


class Halting:
    """Knows whether this peer is halted, and reports when that changes."""

    def __init__(self, store: Store, sink: events.Sink, term: int) -> None:
        """Resume the halt of an earlier process, unless `term` has ended it. Raises as `find_halt` does."""
        self._store = store
        self._sink = sink
        self._halt = find_halt(store, term)
        self._unsaved_evidence: bytes | None = None
        """The evidence of the current halt, until it is on disk."""
        self._is_saving = False
        self._reported_s: float | None = None

    @property
    def evidence_name(self) -> str | None:
        """The name of the evidence that halts this peer, or None if it is not halted."""
        return None if self._halt is None else self._halt[0]

    def begin(self, name: str, evidence: bytes, marker: HaltMarker) -> bool:
        """Halt in memory, and return True, unless this peer is halted or has been halted by this evidence before."""
        check_evidence_name(name)
        if self._halt is not None or name in self._store.load_halt_markers():
            return False
        self._halt = (name, marker)
        self._unsaved_evidence = evidence
        return True

    async def save_and_report(self) -> None:
        """Save the halt if that is still to do, and report it if that is due. Cancelling the caller stops neither."""
        await run_uninterrupted(self._save_and_report())

    async def _save_and_report(self) -> None:
        if self._is_saving:
            return
        await self._save()
        is_due = self._reported_s is None or monotonic_s() - self._reported_s >= _REMIND_EVERY_S
        if self._halt is None or not is_due:
            return

        name, marker = self._halt
        self._reported_s = monotonic_s()
        self._sink(events.RunHalted(round=marker.round, reason=marker.reason, evidence=name))
        if self._unsaved_evidence is not None:
            text = "the disk refuses the evidence: make room before you stop this peer, or it forgets that it is halted"
            self._sink(events.Note(text=text, is_warning=True))

    async def _save(self) -> None:
        if self._halt is None or self._unsaved_evidence is None:
            return
        name, marker = self._halt
        self._is_saving = True
        try:
            # A full disk must not end the process, whose successor would not be halted. `review` tries again.
            with suppress(StateError):
                await self._store.save_halt(name, self._unsaved_evidence, serialization.to_json(marker))
                if self.evidence_name == name:
                    self._unsaved_evidence = None
        finally:
            self._is_saving = False

    async def review(self) -> None:
        """End the halt if the operator has moved its evidence away. A halted peer calls this periodically."""
        is_saved = self._halt is not None and self._unsaved_evidence is None
        if is_saved and self.evidence_name not in self._store.evidence_names():
            self._end("its evidence was moved away")
        await self.save_and_report()

    def enter_term(self, term: int) -> None:
        """End the halt if this term is later than the one in which it began."""
        if self._halt is None:
            return
        _, marker = self._halt
        if term > marker.term:
            self._end("the founders have restarted the run")

    def _end(self, reason: str) -> None:
        if self._reported_s is not None:
            self._sink(events.HaltEnded(reason=reason))
        self._halt = None
        self._unsaved_evidence = None
        self._reported_s = None
