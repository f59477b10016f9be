"""Chooses the owners of a large region's cohorts, and computes how many auxiliary peers a swarm needs.

If the charter sets `round_seconds`, `group_tree.py` divides a large region into groups called *cohorts*, sized by their
owners' links. An owner's *capacity* is the number of peers to which its link can send all results in half a round. The
other half is reserved for forming the roster, voting, late peers, and taking over the cohort of an owner that fails.

The fastest owners are chosen until their capacities cover all peers. A server gets a cohort of its own, whereas home
PCs share one as a *team*. As a result, most peers talk to a single owner, and volunteers own nothing while the servers
suffice.

All functions are pure and use only integers, so that all peers reach the same result.
"""

from collections.abc import Iterable, Mapping

from swarm.chain.run import Run

SERVER_BPS = 940_000_000
"""TCP's rate on a link of 1 Gbit/s, which is assumed for an auxiliary peer until a round has measured it."""
MAX_COHORT_PEERS = 256
"""The maximum capacity of one owner, for which every peer costs a stream and the memory for its pending chunks."""
_UNITS_PER_PEER = 1000

Capacities = dict[int, int]
"""Each owner's capacity in thousandths of a peer, by roster index."""


def auxiliary_peers_needed(run: Run, trainers: int, server_bps: int = SERVER_BPS) -> int:
    """Return how many auxiliary peers can serve this many trainers, even if none of the trainers is dialable."""
    capacity = _capacity(server_bps, run.of_round(1).owner_bps_per_peer)
    trainers_per_server = max(1, capacity // _UNITS_PER_PEER - 1)
    return -(-trainers // trainers_per_server)


def can_serve(rates_bps: Iterable[int], peers: int, peer_bps: int) -> bool:
    """Return whether owners with these rates together have the capacity for this many peers."""
    return sum(_capacity(rate, peer_bps) for rate in rates_bps) >= peers * _UNITS_PER_PEER


def choose_owners(proven: Mapping[int, int], unproven: Mapping[int, int], peers: int, peer_bps: int) -> Capacities:
    """Return the fewest owners that can serve a region, fastest first, or all of them if even they are too few.

    Args:
        proven: The rates of the candidates that have helped in enough rounds to be trusted, by roster index.
        unproven: The rates of the others, which are chosen only if the proven ones would need more than a whole round.
        peers: The number of peers in the region.
        peer_bps: The rate that an owner needs for each peer that it serves (`Run.owner_bps_per_peer`).
    """
    needed = peers * _UNITS_PER_PEER
    preferred = _capacities_fastest_first(proven, peer_bps)
    reserve = _capacities_fastest_first(unproven, peer_bps)
    if 2 * sum(preferred.values()) >= needed:
        reserve = {}

    if preferred:
        # To avoid a parameter server, one owner serves more than half only if the other proven owners cannot.
        fastest_capacity, *other_capacities = preferred.values()
        cap = min(fastest_capacity, max(needed // 2, needed - sum(other_capacities)))
        preferred = {index: min(capacity, cap) for index, capacity in preferred.items()}

    chosen: Capacities = {}
    for index, capacity in (preferred | reserve).items():
        if needed <= 0:
            break
        chosen[index] = capacity
        needed -= capacity
    return chosen


def in_equal_halves(first: Capacities, second: Capacities) -> Capacities:
    """Join two sets of owners, with their capacities scaled so that each set gets half of the peers."""
    first_total = sum(first.values())
    second_total = sum(second.values())
    scaled_first = {index: capacity * second_total for index, capacity in first.items()}
    scaled_second = {index: capacity * first_total for index, capacity in second.items()}
    return scaled_first | scaled_second


def form_teams(capacities: Capacities, peers: int, max_peers: int) -> list[Capacities]:
    """Divide the owners of a region with `peers` peers into one team for each cohort.

    An owner whose share of the region is at least half of `max_peers` gets a cohort of its own. The others share
    cohorts of up to about `max_peers` peers.
    """
    total = sum(capacities.values())
    # An owner's share of the region is capacity / total x peers. The comparison is multiplied out to stay in integers.
    large_owners = [index for index, capacity in capacities.items() if 2 * capacity * peers >= max_peers * total]
    small_owners = [index for index in capacities if index not in large_owners]

    small_capacity = sum(capacities[index] for index in small_owners)
    cohorts_needed = -(-small_capacity * peers // (max_peers * total))
    shared_cohorts = min(len(small_owners), cohorts_needed)

    owner_teams = [{index: capacities[index]} for index in sorted(large_owners)]
    for start in range(shared_cohorts):
        owner_teams.append({index: capacities[index] for index in small_owners[start::shared_cohorts]})
    return owner_teams


def _capacities_fastest_first(rates_bps: Mapping[int, int], peer_bps: int) -> Capacities:
    fastest_first = sorted(rates_bps, key=lambda index: -rates_bps[index])
    return {index: _capacity(rates_bps[index], peer_bps) for index in fastest_first}


def _capacity(rate_bps: int, peer_bps: int) -> int:
    """Return the capacity of an owner with this rate, in thousandths of a peer."""
    gross = _UNITS_PER_PEER * rate_bps // peer_bps
    # The owner's own update uses the rate of one peer. That takes at most half of the capacity, however, because a
    # measured rate may be below what the link can do.
    net = max(gross - _UNITS_PER_PEER, gross // 2, 1)
    return min(net, MAX_COHORT_PEERS * _UNITS_PER_PEER)
