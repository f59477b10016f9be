"""The largest model that a machine trains on each rung, as findings."""

from collections.abc import Sequence
from dataclasses import replace

from peers.machine.fit import Planned
from peers.machine.largest import largest
from peers.terminal.figures import in_bytes, in_words
from peers.tools.doctor.days import written_bytes_a_day
from peers.tools.doctor.finding import Finding, good, note
from swarm.charter.manifest import Charter
from swarm.storage.placement import IN_MEMORY


def rungs(runs: Sequence[Charter], planned: Planned) -> list[Finding]:
    """`runs` are in the order of their sizes. The link does not count: a run's founder plans for it."""
    planned, found = replace(planned, room=replace(planned.room, link_bps=None)), list[Finding]()
    for rung, run in largest(runs, planned).items():
        check = f"{rung} rung"
        if run is None:
            found.append(note(check, f"too little room for {in_words(runs[0].model.parameters)} parameters", ""))
            continue
        there = planned.on(rung)
        needs = there.needs(run)
        files = "" if needs.placement == IN_MEMORY else "vectors in files and "
        writes = f"{files}{in_bytes(written_bytes_a_day(run, there))} of writes a day"
        found.append(good(check, f"up to {in_words(needs.parameters)} parameters, with {writes}"))
    return found
