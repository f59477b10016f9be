"""Checks the protocol's invariants on a simulated swarm at any instant, by reading the peers' disks and memories.

Rounds are decided by Paxos. Each attempt at a round has a *ballot*. A voter first *promises* not to vote in any lower
ballot, and then votes for the *value* (the round's outcome) that the ballot's leader proposes. A quorum of votes for
one value makes the round's *record*.
"""

from collections.abc import Iterator, Set
from fractions import Fraction
from typing import TYPE_CHECKING, NamedTuple

from swarm import events
from swarm.chain.position import ChainPosition
from swarm.chain.records import NO_RECORD, Decided, VoterSet, value_digest, verify_record
from swarm.net import wire
from swarm.round.votes.acceptor import AcceptorState
from swarm.sync.pinned_states import MAX_PINNED_STATES
from swarm.vector.digest import state_digest

if TYPE_CHECKING:
    from tests.simulation import SimPeer, Simulation

_MAX_STATES = 3 + MAX_PINNED_STATES
"""The head, its successor or the head before it, a checkpoint, and the states pinned for downloads."""


class Vote(NamedTuple):
    round: int
    ballot: wire.Ballot
    value_digest: bytes


def check_all(sim: "Simulation") -> None:
    """Raise AssertionError if an invariant is broken."""
    check_bugs(sim)
    check_heads(sim)
    chain = check_records(sim)
    check_replay(sim, chain)
    check_promises(sim)
    check_agreement(sim, chain)


def check_bugs(sim: "Simulation") -> None:
    """Check that no task of any peer has died of an exception."""
    for error in sim.network.errors:
        raise AssertionError(f"a task that served a stream died: {error!r}") from error
    for error in sim.errors:
        raise AssertionError(f"a peer died: {error!r}") from error


def check_heads(sim: "Simulation") -> None:
    """Check that each peer holds the state that it claims, and that no round has two states."""
    digests_by_round: dict[int, set[str]] = {}
    for peer in sim.peers.values():
        for event in peer.events_of(events.RoundCommitted) + peer.events_of(events.RoundRejected):
            digests_by_round.setdefault(event.round, set()).add(event.state_digest)
        if peer.engine is None or peer.engine.ctx is None:
            continue
        head = peer.engine.ctx.head
        digests_by_round.setdefault(head.round, set()).add(head.state_digest.hex())
        if peer.number not in sim.flipped:
            actual = state_digest(sim.run_info.grid, head.base_N, head.outer_VN)
            assert actual == head.state_digest, f"peer {peer.number} does not hold what it says it holds"

    forks = {number: digests for number, digests in digests_by_round.items() if len(digests) > 1}
    assert not forks, f"rounds with more than one committed state: {forks}"


def check_slots(sim: "Simulation") -> None:
    """Check that no live peer leaves versions of its state to the garbage collector, or piles them up.

    A *slot* is the space for one chunk. This is not part of `check_all`, because some tests' trainers never release
    their base.
    """
    slots_per_state = sim.run_info.grid.chunks * (1 + sim.run_info.outer_optimizer.vectors)
    for peer in sim.peers.values():
        if peer.mount is not None and sim.is_alive(peer.number):
            stores = peer.mount.chunks
            assert not any(store.forgotten for store in stores.of_state), f"peer {peer.number} forgot a release"
            assert stores.used_slots <= _MAX_STATES * slots_per_state, f"peer {peer.number} piles up states"


def check_records(sim: "Simulation") -> list[Decided]:
    """Check that all disks hold the same valid chain of records, as far as each goes, and return that chain."""
    longest: list[Decided] = []
    for peer in sim.peers.values():
        chain = _verify_chain(sim, peer)
        for own, other in zip(chain, longest, strict=False):
            assert own.digest == other.digest, f"two records of round {own.value.round}"
        longest = max(longest, chain, key=len)

    for peer in sim.peers.values():
        if sim.committed(peer.number):
            assert peer.engine is not None
            head = peer.engine.head
            assert head.round <= len(longest), f"peer {peer.number} acts on round {head.round}: no record"
            assert head.record_digest == longest[head.round - 1].digest
            assert head.state_digest == longest[head.round - 1].value.state_digest
    return longest


def _verify_chain(sim: "Simulation", peer: "SimPeer") -> list[Decided]:
    """Verify the records on a peer's disk, starting from the charter, and return them."""
    run = sim.run_info
    voter_set = VoterSet.genesis(run)
    previous = NO_RECORD
    base_digest = bytes.fromhex(run.charter.model.state_digest)
    chain: list[Decided] = []
    while True:
        number = len(chain) + 1
        data = peer.store.load_record(number)
        if data is None:
            return chain
        decided = verify_record(data, run, voter_set, round_number=number, previous=previous, base_digest=base_digest)
        chain.append(decided)

        assert decided.rules is not None, "a verified record says under which rules it was made"
        run = run.under(decided.rules)
        voter_set = VoterSet.after(run, decided.roster, decided.voters, decided.value.service, decided.value.absent)
        previous = decided.digest
        base_digest = decided.value.state_digest


def stored_results(sim: "Simulation") -> dict[bytes, tuple[bytes, ...]]:
    """Return all results that were ever on a disk, by the digest of their value."""
    return {digest: chunks for peer in sim.peers.values() for digest, chunks in peer.disk.results.items()}


def check_replay(sim: "Simulation", chain: list[Decided]) -> None:
    """Check that applying the stored results to the initial weights gives exactly the states in the records."""
    run = sim.run_info
    base_N = sim.initial_weights()
    outer_VN = tuple(run.outer_optimizer.zero_state(run.grid.elements))
    results_by_value = stored_results(sim)

    for decided in chain:
        value = decided.value
        if value.keeps_base:
            assert value.state_digest == value.base_digest
            continue
        results = results_by_value.get(decided.digest)
        assert results is not None, f"round {value.round} is committed and its results are on no disk"

        chunks = run.fragments.chunks(run.fragments.of_round(value.round))
        outer_steps = (value.round - 1) // run.fragments.count + 1
        for chunk, data, peers in zip(chunks, results, decided.effective_peers, strict=True):
            bounds = run.grid.bounds(chunk)
            mean_n = run.result_codec.decode(data, run.grid.length(chunk))
            outer_Vn = tuple(vector_N[bounds] for vector_N in outer_VN)
            rule = run.outer_optimizer.from_element(bounds.start)
            rule.step(base_N[bounds], outer_Vn, mean_n, outer_steps, peers=peers, scheduled=value.step)
        assert state_digest(run.grid, base_N, outer_VN) == value.state_digest, f"round {value.round} does not replay"


def check_promises(sim: "Simulation") -> None:
    """Check that no voter ever took a promise back, voted below one, or voted for two values in one ballot."""
    for peer in sim.peers.values():
        promise_by_round: dict[int, wire.Ballot] = {}
        voted_values: dict[tuple[int, wire.Ballot], bytes] = {}
        for state in _acceptor_states(peer):
            if state.promised is not None:
                earlier = promise_by_round.get(state.round)
                assert earlier is None or earlier <= state.promised, f"peer {peer.number} took a promise back"
                promise_by_round[state.round] = state.promised

            vote = state.accepted
            if vote is None:
                continue
            if (state.round, vote.ballot) not in voted_values:
                complaint = f"peer {peer.number} voted below its promise in round {state.round}"
                assert state.promised is not None, complaint
                assert vote.ballot >= promise_by_round[state.round], complaint
                voted_values[state.round, vote.ballot] = vote.value
            assert voted_values[state.round, vote.ballot] == vote.value, f"peer {peer.number} voted twice in one ballot"


def _acceptor_states(peer: "SimPeer") -> Iterator[AcceptorState]:
    """Yield every promise and vote that was ever on a peer's disk."""
    for state in peer.disk.promises:
        if state.before is not None:
            yield state.before
        yield state


def is_quorum(voter_set: VoterSet, peers: Set[str]) -> bool:
    """Return whether `peers` are a quorum, by a count that is independent of the protocol's own.

    Each member has one vote, which its peers share, and each witness has one. If there is only one member, each peer
    has a vote. A quorum grows by half a vote for each tolerated fault.
    """
    member_of = dict(voter_set.members)
    peers_by_vote: dict[str, set[str]] = {}
    for peer in voter_set.peers - voter_set.witnesses:
        peers_by_vote.setdefault(member_of.get(peer, peer), set()).add(peer)
    if len(peers_by_vote) == 1:
        peers_by_vote = {peer: {peer} for peer in voter_set.peers}
    for witness in voter_set.witnesses:
        peers_by_vote[witness] = {witness}

    votes = sum(Fraction(len(sharers & peers), len(sharers)) for sharers in peers_by_vote.values())
    faults = min(voter_set.max_faults, (len(peers_by_vote) - 1) // 3)
    return 2 * votes > len(peers_by_vote) + faults


def check_agreement(sim: "Simulation", chain: list[Decided], faulty: Set[str] = frozenset()) -> None:
    """Check that once a quorum has voted for a value, no record and no higher ballot of that round has another.

    The `faulty` peers, whose disks prove nothing, count as having voted for everything.
    """
    voters_by_vote = _collect_votes(sim)

    # Each ballot has one value.
    value_by_ballot: dict[tuple[int, wire.Ballot], bytes] = {}
    for vote in voters_by_vote:
        first_value = value_by_ballot.setdefault((vote.round, vote.ballot), vote.value_digest)
        assert first_value == vote.value_digest, f"two values in one ballot of round {vote.round}"

    # Every vote with a quorum is for the value in the round's record.
    voter_sets = voter_sets_by_round(sim, chain)
    recorded = {decided.value.round: decided.digest for decided in chain}
    decisions: dict[int, Vote] = {}
    for vote, voters in sorted(voters_by_vote.items()):
        if vote.round not in voter_sets or not is_quorum(voter_sets[vote.round], voters | faulty):
            continue
        decisions.setdefault(vote.round, vote)
        if vote.round in recorded:
            complaint = f"round {vote.round} has a record and a quorum for something else"
            assert recorded[vote.round] == vote.value_digest, complaint

    # Higher ballots repeat the first decision.
    for vote in voters_by_vote:
        decision = decisions.get(vote.round)
        if decision is not None and vote.ballot >= decision.ballot:
            complaint = f"round {vote.round} was decided and then voted on differently"
            assert vote.value_digest == decision.value_digest, complaint

    for round_number in recorded:
        assert round_number in decisions, f"round {round_number} has no quorum of votes on disks"


def _collect_votes(sim: "Simulation") -> dict[Vote, set[str]]:
    """Return each vote that was ever cast, with the ids of the peers that cast it."""
    voters_by_vote: dict[Vote, set[str]] = {}
    for peer in sim.peers.values():
        for state in _acceptor_states(peer):
            if state.accepted is not None:
                vote = Vote(state.round, state.accepted.ballot, value_digest(state.accepted.value))
                voters_by_vote.setdefault(vote, set()).add(peer.id)
    return voters_by_vote


def voter_sets_by_round(sim: "Simulation", chain: list[Decided]) -> dict[int, VoterSet]:
    """Return the voters of each round in a chain, and of the round after it."""
    voter_sets = {1: VoterSet.genesis(sim.run_info)}
    for decided in chain:
        number = decided.value.round
        if decided.voters is not None:
            voter_sets[number] = decided.voters
        voter_sets[number + 1] = ChainPosition.after(sim.run_info, decided).voter_set
    return voter_sets
