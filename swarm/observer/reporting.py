"""Turns charters, remarks and a peer's events into values for the projection (swarm.telemetry). Loads no network."""

from collections.abc import Callable

from swarm import events
from swarm.charter.manifest import Charter
from swarm.clock import WallClock
from swarm.telemetry.seen import Logged, Remark, RunSeen, Seen


def run_seen(run_id: str, charter: Charter, at: float) -> RunSeen:
    return RunSeen(
        at=at,
        run_id=run_id,
        name=charter.run.name,
        admission=charter.admission.kind,
        min_contributors=charter.reduce.min_members,
        parameters=charter.model.parameters,
        frozen_parameters=charter.model.adapter.frozen_parameters,
        regions={region.name: region.jurisdictions for region in charter.regions},
    )


def make_remarker(take: Callable[[Seen], None], wall_clock: WallClock) -> Callable[[str, str], None]:
    """A function of a subject and a text, which hands on a remark only when the text has changed."""
    said: dict[str, str] = {}

    def remark(subject: str, text: str) -> None:
        if said.get(subject, "") != text:
            said[subject] = text
            take(Remark(subject=subject, at=wall_clock(), text=text))

    return remark


class PeerEvents:
    """Hands on one peer's events under its id. The earliest wait until `NodeStarted` names it."""

    def __init__(self, take: Callable[[Seen], None]) -> None:
        self._take = take
        self._peer = ""
        self._waiting: list[events.Stamped] = []

    def see(self, stamped: events.Stamped) -> None:
        if isinstance(stamped.event, events.NodeStarted):
            self._peer = stamped.event.peer
        self._waiting.append(stamped)
        if self._peer:
            for each in self._waiting:
                self._take(Logged(peer=self._peer, at=each.at, event=each.event))
            self._waiting.clear()
