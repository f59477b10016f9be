"""Keeps what voters need to recompute this peer's means, for as long as they may ask (`reduce.verified`).

As an owner, a peer keeps the signed inputs of every mean that it has made, in memory or in a file
(`swarm.storage.input_space`). As a voter, it keeps what it has itself sent for the chunks that it is going to check, so
that their owners need not send that back.
"""

from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass, replace

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.reduce.exact_mean import SignedInput, data_digest, in_roster_order
from swarm.reduce.input_lists import VerifiedList, sign_part
from swarm.vector.digest import chunk_digest
from swarm.vector.grid import Buffer
from swarm.vector.threads import on_loop


@dataclass(frozen=True)
class Derivation:
    """How an owner has made one mean."""

    inputs: tuple[SignedInput, ...] = ()
    carried_error: Buffer = b""
    """The encoded error from earlier rounds that an auxiliary peer has added."""
    scale: float = 1.0
    self_masks: bytes = b""
    """The encoded `wire.SelfMasks` with which the inputs were unmasked."""


@dataclass(frozen=True)
class MeanInputs:
    """The list of one mean's inputs, together with their bytes."""

    encoded_list: bytes
    verified: VerifiedList
    data: Mapping[bytes, Buffer]
    """The bytes for each of `verified.digests`, or none if they are not kept, or this peer may not read them."""


class KeptInputs:
    """The inputs that one peer keeps in one attempt. `sign_part`, `copy` and `keep_mean` may run in threads.

    Args:
        hold: Returns a lasting copy of an input, or raises StateError if the disk refuses it.
        sample: The chunks that this peer is going to check.
    """

    def __init__(
        self, run: Run, roster: Roster, identity: Identity, hold: Callable[[Buffer], Buffer], sample: Set[int]
    ) -> None:
        self._run = run
        self._roster = roster
        self._identity = identity
        self._hold = hold
        self._refused_bytes = 0
        """The size of the inputs that the disk has refused, which are in memory instead."""
        self._sample = sample
        self._means: dict[tuple[int, bytes], MeanInputs] = {}
        """This peer's means, by their chunk and the digest of their list."""
        self._sent: dict[int, dict[bytes, Buffer]] = {}
        """For each sampled chunk, the parts and sums that this peer has sent, by their digests."""

    def sign_part(self, chunk: int, data: Buffer) -> SignedInput:
        """Return this peer's encoded part with its signature."""
        return sign_part(self._identity, self._run, self._roster, chunk, data)

    def copy(self, signed_input: SignedInput) -> SignedInput:
        """Return an input whose bytes outlive the frame that they came in."""
        return replace(signed_input, data=self._copy(signed_input.data))

    def _copy(self, data: Buffer) -> Buffer:
        try:
            return self._hold(data)
        except StateError:
            self._refused_bytes += len(data)
            return bytes(data)  # the full disk shows when this peer saves its results

    def keep_sent(self, chunk: int, signed_input: SignedInput) -> None:
        """Keep a part or sum that this peer sends, if it is going to check that chunk."""
        if chunk in self._sample:
            self._sent.setdefault(chunk, {})[signed_input.digest] = signed_input.data

    def sent(self, chunk: int) -> Mapping[bytes, Buffer]:
        """Return what `keep_sent` has kept of a chunk, by digest."""
        return self._sent.get(chunk, {})

    def keep_mean(self, chunk: int, derivation: Derivation, *, is_sum: bool) -> bytes:
        """Keep the inputs of a mean that this peer has made, and return the digest of their list."""
        inputs = tuple(in_roster_order(derivation.inputs))
        data = {signed_input.digest: signed_input.data for signed_input in inputs}
        carried_error = _add_by_digest(data, derivation.carried_error)
        self_masks = _add_by_digest(data, derivation.self_masks)
        entries = tuple(signed_input.listed() for signed_input in inputs)
        encoded_list = wire.encode(wire.InputList(entries, carried_error, derivation.scale, self_masks))

        without_data = tuple(replace(signed_input, data=b"") for signed_input in inputs)
        verified = VerifiedList(without_data, carried_error, derivation.scale, self_masks)
        list_digest = chunk_digest(encoded_list)

        # Nobody checks a sum of only its author's update, because the author could have chosen any update.
        only_own = frozenset({self._roster.index[self._identity.peer_id]})
        if is_sum and verified.indices == only_own:
            return list_digest
        # With a full disk, it is better to lose the chunks for not showing their inputs than to run out of memory.
        if self._refused_bytes > self._run.part_bytes_total:
            return list_digest

        # The other inputs were copied when they arrived.
        own_digests = [entry.digest for entry in inputs if not entry.is_sum and entry.indices == only_own]
        for digest in (*own_digests, carried_error):
            if digest:
                data[digest] = self._copy(data[digest])
        on_loop(self._means.__setitem__, (chunk, list_digest), MeanInputs(encoded_list, verified, data))
        return list_digest

    def of_mean(self, chunk: int, list_digest: bytes) -> MeanInputs | None:
        """Return the inputs of one of this peer's means, or None if they are not kept."""
        return self._means.get((chunk, list_digest))

    def release(self) -> None:
        """Drop everything, so that the next attempt can reuse the memory."""
        self._means.clear()
        self._sent.clear()


def _add_by_digest(data: dict[bytes, Buffer], extra: Buffer) -> bytes:
    """Add some bytes to `data` and return their digest, or return an empty digest if there are none."""
    if not len(extra):
        return b""
    digest = data_digest(extra)
    data[digest] = extra
    return digest
