"""Decides what happens next in a soak: pure, from a random stream and the state of all peers.

Six times in ten a peer joins, otherwise one is killed. A join into a full swarm becomes a kill, and a kill that would
leave the last roster without a quorum becomes a join: losing a majority is one event of its own, not an accident.
Elders are never killed: growth over time can only be seen in a process that lives on. Votes are weighted as in the
swarm (`swarm.chain.voter_set`): a member has the same weight, however many peers it brings.
"""

import random
from collections import Counter
from collections.abc import Mapping, Set
from dataclasses import dataclass

from swarm.chain.vote_weights import assign_vote_weights
from swarm.identity.peer_id import PeerId

JOIN_SHARE = 0.6
SHORTEST_PAUSE_S = 0.5
LONGEST_PAUSE_S = 2.0
RETURN_SHARE = 0.5
"""Share of the joins that are returns: a peer with the same identity and the rest of its disk."""
WHOLE_SHARE = 0.7
"""Share of the kills that end a whole peer. The others end one of its processes, and the rest must follow by itself."""
PARTS = ("node", "trainer", "daemon")
WITNESS = PeerId("the bootstrap node")


@dataclass(frozen=True)
class SwarmState:
    """The state of all peers, by name."""

    alive: Set[str]
    dead: Set[str]
    """Peers that were here before and can come back."""
    elders: Set[str]
    voting_peers: Set[str]
    """Peers of the last committed roster."""
    ready: Set[str]
    """Living peers that hold a verified state."""
    members: Mapping[str, str]
    """The member of each peer."""
    max_peers: int
    """Most peers at a time."""

    @property
    def unneeded(self) -> Set[str]:
        """The living peers, voting or not, whose death alone leaves a quorum."""
        left = self.voting_peers & self.alive & self.ready
        return {name for name in self.alive if name not in self.voting_peers or self.has_quorum(left - {name})}

    @property
    def is_thin(self) -> bool:
        """Whether no voting peer can be spared."""
        return not self.unneeded & self.voting_peers & self.ready

    def has_quorum(self, left: Set[str]) -> bool:
        """Whether these voting peers can commit, with the witness that is always there."""
        peers = [PeerId(name) for name in self.voting_peers]
        counted = assign_vote_weights(peers, [WITNESS], {PeerId(name): member for name, member in self.members.items()})
        return counted.is_majority({*(PeerId(name) for name in left), WITNESS})


@dataclass(frozen=True)
class Join:
    name: str | None
    """The peer that comes back; None for a new one."""


@dataclass(frozen=True)
class Kill:
    name: str
    part: str | None
    """One of PARTS, or None for the whole peer."""


def pause_s(draw: random.Random) -> float:
    return draw.uniform(SHORTEST_PAUSE_S, LONGEST_PAUSE_S)


def decide(draw: random.Random, state: SwarmState) -> Join | Kill | None:
    """The next thing to happen; None if nobody can join and nobody can be spared."""
    wants_join = draw.random() < JOIN_SHARE
    # Drawn in any case, so that later values of the stream do not depend on what is possible now.
    who = draw.random()
    how = draw.random()
    part = draw.choice(PARTS)
    can_join = len(state.alive) < state.max_peers
    victims = state.unneeded - state.elders
    if can_join and (wants_join or not victims):
        back = _pick(state.dead & state.voting_peers if state.is_thin else state.dead, who)
        must_return = state.is_thin and back is not None
        return Join(back if must_return or how < RETURN_SHARE else None)
    if not victims:
        return None
    victim = _pick(victims, who)
    assert victim is not None
    # A node that loses its daemon while both come up starts another one, and lives. So only peers that are up lose
    # parts.
    return Kill(victim, None if how < WHOLE_SHARE or victim not in state.ready else part)


def pick_majority(draw: random.Random, state: SwarmState) -> list[str] | None:
    """Return a minimal set of voting peers whose death leaves no quorum, or None if an elder would have to die."""
    left = state.voting_peers & state.alive
    if not state.has_quorum(left):
        return None
    order = sorted(left - state.elders)
    draw.shuffle(order)
    doomed: list[str] = []
    while order and state.has_quorum(left - set(doomed)):
        doomed.append(order.pop())
    if state.has_quorum(left - set(doomed)):
        return None
    for name in tuple(doomed):
        if not state.has_quorum(left - (set(doomed) - {name})):
            doomed.remove(name)
    return doomed


def pick_replaceable_peer(state: SwarmState) -> str | None:
    """A peer that can be spared, is no elder, and whose member has most peers; None if no peer can be spared."""
    sizes = Counter(state.members[name] for name in state.alive)
    return max(state.unneeded - state.elders, key=lambda name: (sizes[state.members[name]], name), default=None)


def _pick(names: Set[str], share: float) -> str | None:
    ordered = sorted(names)
    return ordered[int(share * len(ordered))] if ordered else None
