"""Verifies the signed statements of a secure sum, and turns them into events for its state machine (`phases.py`).

Each method also returns the id of the sum that the statement is about. Another id than this peer's does not make a
statement invalid, because a faulty leader may have shown its author another roster.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from swarm.chain.roster import Roster
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.secure import phases
from swarm.vector.masks import SEED_BYTES

_MAX_STATEMENT_BYTES = 256
"""The limit on an acknowledgement or a self-mask that names no missing peer."""
_BYTES_PER_MISSING_PEER = SEED_BYTES + 8
"""The size of one encoded entry in `wire.SelfMask.pair_seeds`."""


@dataclass(frozen=True)
class StatementReader:
    """Reads the statements that one peer receives in one attempt. Its methods raise ProtocolError for invalid ones."""

    run_id: str
    roster: Roster
    signers: frozenset[int]
    """The contributors that sign the same list as this peer."""
    masking_group: frozenset[int]

    def read_ack(self, sealed: wire.Sealed) -> tuple[phases.Ack, bytes]:
        """Return the list that a contributor has signed, and the sum's id."""
        ack = wire.unseal(sealed, wire.AllKept)
        author = self._read_author(sealed, ack.run_id)
        missing = self._read_missing(sealed, ack.missing)
        return phases.Ack(author, missing), ack.group

    def read_self_mask(self, sealed: wire.Sealed) -> tuple[phases.Seed, bytes]:
        """Return the seed that a contributor has revealed, and the sum's id."""
        self_mask = wire.unseal(sealed, wire.SelfMask)
        author = self._read_author(sealed, self_mask.run_id)
        seeds = (self_mask.seed, *(seed for _, seed in self_mask.pair_seeds))
        if author not in self.masking_group or any(len(seed) != SEED_BYTES for seed in seeds):
            raise ProtocolError("a self-mask that is malformed, or from another masking group")
        missing = self._read_missing(sealed, [other for other, _ in self_mask.pair_seeds])
        return phases.Seed(author, self_mask.seed, missing), self_mask.group

    def _read_author(self, sealed: wire.Sealed, run_id: str) -> int:
        author = self.roster.index.get(sealed.author)
        if author is None or author not in self.signers or run_id != self.run_id:
            raise ProtocolError("a statement of a secure sum by a peer that has no part in it")
        return author

    def _read_missing(self, sealed: wire.Sealed, indices: Sequence[int]) -> frozenset[int]:
        """Return the peers that a statement names as missing, and check that it is no longer than they justify."""
        missing = frozenset(indices)
        if len(missing) < len(indices) or not missing <= self.masking_group:
            raise ProtocolError("a statement that repeats a missing peer, or names one of another masking group")

        # An owner shows the self-masks to the voters, and would look as if it withheld them if they did not fit.
        max_bytes = _MAX_STATEMENT_BYTES + _BYTES_PER_MISSING_PEER * len(missing)
        if len(sealed.payload) > max_bytes:
            raise ProtocolError(f"a self-mask or acknowledgement of more than {max_bytes} bytes")
        return missing
