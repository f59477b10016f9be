"""Chooses the owners of a large region's cohorts, and counts the auxiliary peers that a swarm needs. Pure.

For charters with `round_seconds`. An owner *carries* as many peers as its link can send all results to in half a
round. The other half is for forming, voting, late peers, and the cohort of an owner that is lost.

The fastest owners are taken until they carry all peers. A server gets a cohort of its own, and home PCs share one. So
most peers open one lane, and volunteers own nothing while servers suffice.

All numbers are integers, so that all peers agree.
"""

from collections.abc import Mapping

from swarm.chain.run import Run

SERVER_BPS = 940_000_000
"""TCP's rate on a link of 1 Gbit/s. An auxiliary peer counts as so fast until a round has measured it."""
MAX_COHORT_PEERS = 256
"""The most peers that one owner is meant to carry. Each takes a lane, and memory for a window of parts."""
_UNITS = 1000
"""Loads are in thousandths of a peer."""

Loads = dict[int, int]
"""By seat, the peers that an owner carries."""


def auxiliary_peers_needed(run: Run, trainers: int, server_bps: int = SERVER_BPS) -> int:
    """The auxiliary peers that carry so many trainers, even if none of these can be dialled."""
    trainers_each = max(1, _load(server_bps, run.of_round(1).peer_bps) // _UNITS - 1)
    return -(-trainers // trainers_each)


def choose_owners(proven: Mapping[int, int], unproven: Mapping[int, int], peers: int, each_bps: int) -> Loads:
    """The fewest owners that carry a region's peers, fastest first; all owners if they are too few.

    Args:
        proven, unproven: rates by seat. Unproven seats own only if the others would need over a whole round.
        each_bps: the result of `peer_bps`.
    """
    needed = peers * _UNITS
    first, second = (_fastest_first(rates_bps, each_bps) for rates_bps in (proven, unproven))
    if 2 * sum(first.values()) >= needed:
        second = {}
    if first:  # no parameter server: one owner takes over half only if the other proven ones cannot carry it
        fastest = next(iter(first))
        others = sum(first.values()) - first[fastest]
        first[fastest] = min(first[fastest], max(needed // 2, needed - others))
        first = {participant: min(load, first[fastest]) for participant, load in first.items()}
    chosen: Loads = {}
    for participant, load in (first | second).items():
        if needed <= 0:
            break
        chosen[participant] = load
        needed -= load
    return chosen


def form_teams(loads: Loads, peers: int, most_peers: int) -> list[Loads]:
    """Divides owners into one team for each cohort. Owners share a cohort only up to about `most_peers`."""
    total = sum(loads.values())
    alone = [participant for participant, load in loads.items() if 2 * load * peers >= most_peers * total]
    shared = [participant for participant in loads if participant not in alone]
    count = min(len(shared), -(-sum(loads[participant] for participant in shared) * peers // (most_peers * total)))
    found = [*([participant] for participant in sorted(alone)), *(shared[first::count] for first in range(count))]
    return [{participant: loads[participant] for participant in team} for team in found]


def _fastest_first(rates_bps: Mapping[int, int], each_bps: int) -> Loads:
    return {
        participant: _load(rates_bps[participant], each_bps)
        for participant in sorted(rates_bps, key=lambda participant: -rates_bps[participant])
    }


def _load(rate_bps: int, each_bps: int) -> int:
    """An owner's own update takes the rate of one peer. Measured rates may be below the link's, so half is left."""
    load = _UNITS * rate_bps // each_bps
    return min(max(load - _UNITS, load // 2, 1), MAX_COHORT_PEERS * _UNITS)
