"""Signs a second record for a committed round with the keys of simulated peers, as dishonest voters could."""

from collections.abc import Iterable

from swarm.chain.records import Record, value_digest
from swarm.net import wire
from tests.simulation import Simulation, peer_identity


def sign_other_record(sim: Simulation, round_number: int, signers: Iterable[int]) -> bytes:
    """Return a record of the same ballot as peer 0's, but with another state and with these peers' votes."""
    record = wire.decode(sim.decided(0, round_number).record, Record)
    ballot = wire.unseal(record.votes[0], wire.Vote).ballot
    value = wire.with_fields(record.value, state_digest=bytes(32))
    vote = wire.Vote(sim.run_info.id, round_number, ballot, value_digest(value))
    votes = tuple(wire.seal(peer_identity(number), vote) for number in signers)
    return wire.encode(Record(value, votes, record.restarts))


def signers_of(sim: Simulation, round_number: int) -> set[int]:
    """Return the peers whose votes are in peer 0's record of a round."""
    authors = {vote.author for vote in wire.decode(sim.decided(0, round_number).record, Record).votes}
    return {number for number, peer in sim.peers.items() if peer.id in authors}
