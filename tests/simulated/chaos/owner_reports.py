"""Reads what a simulated swarm knows about owners, which are the peers that compute the means of chunks."""

from swarm import events
from swarm.reduce.mean_limiting import rms_of
from swarm.storage.stored_chain import Archive
from tests.simulated.swarm_helpers import round_context
from tests.simulation import Simulation


def refused_owners(sim: Simulation, number: int) -> set[str]:
    """Return the ids of the owners that a peer has reported for a wrong mean."""
    return {event.peer for event in sim.peers[number].events_of(events.OwnerRefused)}


def has_warned(sim: Simulation, number: int, text: str) -> bool:
    """Return whether a peer has shown a warning that contains `text`."""
    return any(note.is_warning and text in note.text for note in sim.peers[number].events_of(events.Note))


def result_lengths(sim: Simulation, number: int, round_number: int) -> list[float]:
    """Return the root mean square of each chunk's committed mean in a round, from a peer's disk."""
    decided = sim.decided(number, round_number)
    run = sim.run_info.of_round(round_number)
    archive = Archive(run, sim.peers[number].store)
    lengths = []
    for chunk in range(len(decided.value.chunk_digests)):
        data = archive.result(decided.value, decided.digest, chunk)
        if data:
            lengths.append(rms_of(run.result_codec.decode(data, run.grid.length(chunk))))
    return lengths


def count_owned_chunks(sim: Simulation, number: int) -> int:
    """Return how many chunks a peer owned in its latest all-reduce."""
    reduction = round_context(sim, number).aggregator.reduction
    assert reduction is not None
    return reduction.plan.root.owned[reduction.index]
