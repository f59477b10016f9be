"""Turns the updates of one masking group into weighted integer codes, and their masked sum back into numbers.

A sum of one byte has no room for a peer to multiply its codes by its weight. A peer therefore scales its update by its
share of the group's largest weight, which is the same as widening its ranges.

An owner and the voters that check it open a sum with this same code, and so get the same bits.

Shape letters: n elements of a chunk, k blocks of it.
"""

from collections.abc import Collection, Mapping, Set
from dataclasses import replace

import numpy as np

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.vector import masks
from swarm.vector.grid import Vector
from swarm.vector.secure_codes import Codes

MAX_GROUP_CONTRIBUTORS = 64
"""The limit for a group that has had to exceed `aggregation.group_size`. Each of its peers has three levels."""


class GroupCodes:
    """The codes of one masking group, whose peers are identified by their indices in the roster."""

    def __init__(self, run: Run, roster: Roster, group: Set[int]) -> None:
        self._group = group
        self._weights = roster.weights
        self.codes = replace(run.secure_codes, group_peers=len(group)) if group else run.secure_codes
        self._unit_weight = max((roster.weights[index] for index in group), default=1)
        """The weight in the mean that a code stands for."""

    def check_fit(self) -> None:
        """Raise ProtocolError if the sum of the whole group's codes could wrap around."""
        peers = len(self._group)
        if peers > MAX_GROUP_CONTRIBUTORS or not self.codes.fits(peers):
            raise ProtocolError(
                f"a secure sum takes {MAX_GROUP_CONTRIBUTORS} peers at most, and {peers} cannot be divided into "
                "groups that each have three members and a dialable peer: let each member run fewer peers"
            )

    def _count_codes(self, indices: Collection[int]) -> int:
        """Return how many codes are in each element of these peers' sum."""
        return len(indices)

    def ranges_of_peer(self, index: int, ranges_k: Vector) -> Vector:
        """Return the ranges to which a peer clips its update, given the public ones."""
        return ranges_k * np.float32(self._unit_weight / max(1, self._weights[index]))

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

        total = self._count_codes(self_masks)
        if not self.codes.is_sum(sum_n, total):
            return False
        self.codes.decode_sum(sum_n, ranges_k * np.float32(self._unit_weight), total, out_n)
        return True
