"""Turns the updates of one masking group into weighted integer codes, and their masked sum back into numbers.

A sum of one byte has 127 steps on each side of zero. Each *party* of the group (`swarm.chain.roster`) gets equally many
of them, and divides them among its peers. All peers then round in steps of the same size in the sum, which has no room
for a peer to multiply its codes by its weight. A peer of little weight therefore rounds its update more coarsely.

An owner and the voters that check it open a sum with this same code, and so get the same bits.

Shape letters: n elements of a chunk, k blocks of it.
"""

from collections.abc import Mapping, Set
from dataclasses import replace
from functools import cached_property

import numpy as np

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.vector import masks
from swarm.vector.grid import Vector
from swarm.vector.secure_codes import MAX_BYTE_STEPS, Codes, SecureCodes

MAX_GROUP_CONTRIBUTORS = 64
"""The most parties in a group that has had to exceed `aggregation.group_size`. Each of them has three levels."""


class GroupCodes:
    """The codes of one masking group, whose peers are identified by their indices in the roster."""

    def __init__(self, run: Run, roster: Roster, group: Set[int]) -> None:
        self._run = run
        self._group = group
        self._weights = roster.weights
        self._parties = roster.by_party(sorted(group))
        self._passes = roster.round // run.fragments.count
        self._unit_weight = max(roster.weights_by_party(group).values(), default=1)
        """The weight in the mean that a party's steps stand for."""

    @cached_property
    def _party_steps(self) -> int:
        """The most steps on each side of zero that every party can have, or 0 if the group has too many peers."""
        equal_shares = replace(self._run.secure_codes, group_peers=len(self._parties))
        for steps in range(equal_shares.zero, 0, -1):
            if sum(self._divide_steps(steps).values()) <= MAX_BYTE_STEPS:
                return steps
        return 0

    @cached_property
    def _peer_steps(self) -> dict[int, int]:
        return self._divide_steps(self._party_steps)

    def _divide_steps(self, party_steps: int) -> dict[int, int]:
        """Return each peer's share of its party's steps. The shares differ by at most one, and none is zero."""
        peer_steps: dict[int, int] = {}
        for party in self._parties:
            # A smaller share means a narrower range, so a party's peers take turns at having one.
            for position, index in enumerate(party, start=self._passes):
                peer_steps[index] = max(1, (party_steps + position % len(party)) // len(party))
        return peer_steps

    def check_fit(self) -> None:
        """Raise ProtocolError if the sum of the whole group's codes could wrap around."""
        if len(self._parties) > MAX_GROUP_CONTRIBUTORS or self._party_steps == 0:
            raise ProtocolError(
                f"{len(self._group)} peers are too many for one secure sum, and cannot be divided into groups that "
                "each have three members and a dialable peer: open the ports of more members, or run fewer peers"
            )

    def codes_of_peer(self, index: int) -> SecureCodes:
        """Return the codes to which a peer rounds its update."""
        return self._run.secure_codes.with_steps(self._peer_steps[index])

    def ranges_of_peer(self, index: int, ranges_k: Vector) -> Vector:
        """Return the ranges to which a peer clips its update, given the public ones."""
        share_of_steps = self._peer_steps[index] / self._party_steps
        return ranges_k * np.float32(self._unit_weight / max(1, self._weights[index]) * share_of_steps)

    def open_sum(
        self, chunk: int, sum_n: Codes, self_masks: Mapping[int, wire.SelfMask], ranges_k: Vector, out_n: Vector
    ) -> bool:
        """Unmask a sum in place, and write the weighted sum of its updates to `out_n`.

        Args:
            sum_n: The sum of the masked parts of exactly the peers in `self_masks`.
            self_masks: What each of those peers has revealed.

        Returns:
            False if the unmasked values cannot be a sum of updates.
        """
        own_keys: dict[int, bytes] = {}
        pair_keys: list[tuple[int, int, bytes]] = []
        for index, self_mask in self_masks.items():
            own_keys[index] = masks.chunk_key(self_mask.seed, self_mask.group, "self", chunk)
            for other, seed in self_mask.pair_seeds:
                pair_keys.append((index, other, masks.chunk_key(seed, self_mask.group, "pair", chunk)))
        masks.unmask(sum_n, own_keys, pair_keys)

        return self._decode(sum_n, self_masks.keys(), ranges_k, out_n)

    def _decode(self, sum_n: Codes, indices: Set[int], ranges_k: Vector, out_n: Vector) -> bool:
        """Decode the unmasked sum of these peers' codes, unless it cannot be one. Return whether it is."""
        party_codes = self._run.secure_codes.with_steps(self._party_steps)
        step_k = party_codes.steps(ranges_k * np.float32(self._unit_weight))

        # A code with L steps on each side is worth as much as L codes with a single step, whose range is that step.
        single_step = party_codes.with_steps(1)
        total_steps = sum(self._peer_steps[index] for index in indices)
        if not single_step.is_sum(sum_n, total_steps):
            return False
        single_step.decode_sum(sum_n, step_k, total_steps, out_n)
        return True
