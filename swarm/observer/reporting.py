"""Turns charters, remarks and a peer's events into observations, the input of `swarm.telemetry`.

This module imports no networking code, so that displays of local logs can use it too.
"""

from collections.abc import Callable

from swarm import events
from swarm.charter.manifest import Charter
from swarm.clock import WallClock
from swarm.telemetry.seen import LoggedEvent, Remark, RunSeen, Seen


def run_seen(run_id: str, charter: Charter, at: float) -> RunSeen:
    """Return the observation of a charter that is in force since `at`, in Unix seconds."""
    return RunSeen(
        at=at,
        run_id=run_id,
        name=charter.run.name,
        admission=charter.admission.kind,
        min_contributors=charter.reduce.min_members,
        parameters=charter.model.parameters,
        frozen_parameters=charter.model.adapter.frozen_parameters,
        regions={region.name: region.jurisdictions for region in charter.regions},
        members=tuple(member.name for member in charter.members),
        longest_round_s=charter.training.longest_round_s,
    )


def make_remarker(on_observation: Callable[[Seen], None], wall_clock: WallClock) -> Callable[[str, str], None]:
    """Return a function that passes a subject and a text on as a `Remark`, but only if the text has changed."""
    last_texts: dict[str, str] = {}

    def remark(subject: str, text: str) -> None:
        if last_texts.get(subject, "") != text:
            last_texts[subject] = text
            on_observation(Remark(subject=subject, at=wall_clock(), text=text))

    return remark


class PeerEvents:
    """An adapter that labels one peer's events with its id, and passes them on as observations."""

    def __init__(self, on_observation: Callable[[Seen], None]) -> None:
        self._on_observation = on_observation
        self._peer = ""
        self._pending: list[events.Stamped] = []

    def see(self, stamped: events.Stamped) -> None:
        """Pass an event on. The earliest ones are held back until `NodeStarted` has revealed the peer's id."""
        if isinstance(stamped.event, events.NodeStarted):
            self._peer = stamped.event.peer
        self._pending.append(stamped)
        if self._peer:
            for pending in self._pending:
                self._on_observation(LoggedEvent(peer=self._peer, at=pending.at, event=pending.event))
            self._pending.clear()
