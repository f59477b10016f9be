"""Reads which chunks a peer owned, and what the others reported about it."""

from swarm import events
from swarm.reduce.mean_limiting import rms_of
from swarm.storage.stored_chain import Archive
from tests.simulated.swarm_helpers import round_context
from tests.simulation import Simulation


def refused_owners(sim: Simulation, number: int) -> set[str]:
    return {event.peer for event in sim.peers[number].events_of(events.OwnerRefused)}


def has_warned(sim: Simulation, number: int, words: str) -> bool:
    return any(note.is_warning and words in note.text for note in sim.peers[number].events_of(events.Note))


def result_lengths(sim: Simulation, number: int, round_number: int) -> list[float]:
    decided = sim.decided(number, round_number)
    run = sim.run_info.of_round(round_number)
    archive = Archive(run, sim.peers[number].store)
    chunks = range(len(decided.value.chunk_digests))
    results = [data for chunk in chunks if (data := archive.result(decided.value, decided.digest, chunk))]
    return [rms_of(run.result_codec.decode(data, run.grid.length(chunk))) for chunk, data in enumerate(results)]


def count_owned_chunks(sim: Simulation, number: int) -> int:
    reduction = round_context(sim, number).aggregator.reduction
    assert reduction is not None
    return reduction.plan.root.owned[reduction.index]
