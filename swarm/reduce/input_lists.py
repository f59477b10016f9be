"""Signs and verifies the inputs of means, and decides who may read them (`reduce.verified`).

An *input* is a *part*, which is a chunk of one update, or a *sum*, which is the mean of another group. An owner
commits to the *list* of a mean's inputs when it signs that mean (`wire.InputList`). The list has only signatures and
digests, so any peer of the roster may see it. The inputs' values obey the rules on borders.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from swarm.chain.owner_statements import read_statement
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.reduce.exact_mean import SignedInput, data_digest
from swarm.reduce.group_tree import MAX_GROUP_PEERS
from swarm.vector.grid import Buffer

_MAX_PART_STATEMENT_BYTES = 256
_MAX_LISTED_BYTES = 1536
"""The size of one entry in a list, apart from its bitmap."""


def sign_part(identity: Identity, run: Run, roster: Roster, chunk: int, data: Buffer) -> SignedInput:
    """Return this peer's encoded part of a chunk with its signature."""
    digest = data_digest(data)
    statement = wire.seal(identity, wire.PartSent(run.id, roster.digest, chunk, digest))
    return SignedInput(statement, frozenset({roster.index[identity.peer_id]}), b"", digest, data)


def verify_part(run: Run, roster: Roster, sender: int, part: wire.Part) -> SignedInput:
    """Return a part as an input, whose bytes are still borrowed from the frame.

    Raises:
        ProtocolError: Its sender has not signed these bytes. An owner that counted them would look like a forger.
    """
    if part.sent is None or part.sent.author != roster.peers[sender]:
        raise ProtocolError("a part without its sender's signature")
    digest = _read_part_statement(part.sent, run, roster, part.chunk)
    if digest != data_digest(part.data):
        raise ProtocolError("a part that is not the one that its sender has signed")
    return SignedInput(part.sent, frozenset({sender}), b"", digest, part.data)


def _read_part_statement(signed: wire.Sealed, run: Run, roster: Roster, chunk: int) -> bytes:
    """Return the digest that a sender has signed for a chunk. Raises ProtocolError if it has signed anything else."""
    if len(signed.payload) > _MAX_PART_STATEMENT_BYTES:
        raise ProtocolError(f"a part's statement of more than {_MAX_PART_STATEMENT_BYTES} bytes")
    statement = wire.unseal(signed, wire.PartSent)
    if (statement.run_id, statement.roster, statement.chunk) != (run.id, roster.digest, chunk):
        raise ProtocolError("a part that was signed for another roster or chunk")
    return statement.digest


def sum_as_input(indices: frozenset[int], group_sum: wire.Sum) -> SignedInput:
    """Return a sum as an input. The inspector must have verified its signature."""
    assert group_sum.made is not None
    digest = wire.decode(group_sum.made.payload, wire.MeanMade).digest
    return SignedInput(group_sum.made, indices, group_sum.contributors, digest, group_sum.data)


def max_list_bytes(roster: Roster) -> int:
    """Return the size of the longest list that an honest owner makes."""
    return (len(roster.participants) + 1) * (_MAX_LISTED_BYTES + roster.bitmap_bytes)


@dataclass(frozen=True)
class VerifiedList:
    """A list whose inputs are all signed by peers that may supply them. Their `data` is still empty."""

    inputs: tuple[SignedInput, ...] = ()
    carried_error: bytes = b""
    scale: float = 1.0
    self_masks: bytes = b""

    @property
    def indices(self) -> frozenset[int]:
        """The contributors to the mean."""
        return frozenset[int]().union(*(signed_input.indices for signed_input in self.inputs))

    @property
    def digests(self) -> list[bytes]:
        """The digests of all bytes from which the mean follows, in the order in which they are sent."""
        extras = [digest for digest in (self.carried_error, self.self_masks) if digest]
        return [*(signed_input.digest for signed_input in self.inputs), *extras]

    def fewest_members(self, roster: Roster) -> int:
        """Return the number of members in the smallest input, by which the gate judges who may read them all."""
        return min((roster.members_in(entry.bitmap) if entry.is_sum else 1 for entry in self.inputs), default=0)


CheckSums = Callable[[Sequence[SignedInput], Run, Roster, int], None]
"""Gets a list's inputs and its owner's index. It raises ProtocolError if a sum is by a peer that may not make it."""


def verify_list(data: bytes, run: Run, roster: Roster, chunk: int, owner: int, check_sums: CheckSums) -> VerifiedList:
    """Decode an owner's list of inputs for a chunk, and verify everything that needs no values.

    Raises:
        ProtocolError: No honest owner makes such a list.
    """
    listed = wire.decode(data, wire.InputList)
    if len(listed.inputs) > len(roster.participants):
        raise ProtocolError("more inputs than there are peers")
    inputs = tuple(_verify_input(entry, run, roster, chunk) for entry in listed.inputs)

    counts = Counter(index for signed_input in inputs for index in signed_input.indices)
    if any(count > 1 for count in counts.values()):
        raise ProtocolError("an update that counts twice")
    own_sums = [entry for entry in inputs if entry.is_sum and entry.statement.author == roster.peers[owner]]
    if len(own_sums) > 1:
        raise ProtocolError("several sums of the same owner")
    check_sums(inputs, run, roster, owner)

    # The comparisons are written so that a NaN fails them.
    factors = [signed_input.factor for signed_input in inputs]
    if not all(0 <= factor <= 1 for factor in (*factors, listed.scale)):
        raise ProtocolError("a factor that lengthens or reverses an update")
    if not run.is_guarded and any(factor != 1 for factor in factors):
        raise ProtocolError("a scaled update, in a run without guards")
    if run.secure is not None and (listed.scale != 1 or listed.carried_error):
        raise ProtocolError("a secure sum that its owner has adjusted")
    if listed.carried_error and not (inputs and roster.participants[owner].is_auxiliary):
        raise ProtocolError("a carried error, from a peer that has an update to carry it in")
    return VerifiedList(inputs, listed.carried_error, listed.scale, listed.self_masks)


def _verify_input(entry: wire.ListedInput, run: Run, roster: Roster, chunk: int) -> SignedInput:
    author = roster.index.get(entry.statement.author)
    if author is None:
        raise ProtocolError("an input from a peer outside the roster")

    if not entry.contributors:
        if not roster.participants[author].contributes:
            raise ProtocolError("a part from a peer without an update")
        digest = _read_part_statement(entry.statement, run, roster, chunk)
        return SignedInput(entry.statement, frozenset({author}), b"", digest, b"", entry.factor)

    statement = read_statement(entry.statement, run.id)
    indices = frozenset(roster.contributors(entry.contributors))
    if (statement.roster, statement.chunk, statement.is_sum) != (roster.digest, chunk, True) or not indices:
        raise ProtocolError("a sum that is empty, or was signed for another roster or chunk")
    return SignedInput(entry.statement, indices, entry.contributors, statement.digest, b"", entry.factor)


def check_sums_of_regions(inputs: Sequence[SignedInput], run: Run, roster: Roster, owner: int) -> None:
    """Check that no sum could hide parts from the voters that may read them, or from the limits on a mean's inputs."""
    owners_region = _region_of(run, roster, owner)
    owners_region_size = sum(_region_of(run, roster, index) == owners_region for index in roster.index.values())
    for signed_input in inputs:
        if not signed_input.is_sum:
            continue
        author = roster.index[signed_input.statement.author]
        region = _region_of(run, roster, author)
        if any(_region_of(run, roster, index) != region for index in signed_input.indices):
            raise ProtocolError("a sum of updates from another region than its author's")

        if author == owner:
            # An owner that takes over from the one above it starts with its own sum, which has all its group's parts.
            if not all(other.is_sum for other in inputs):
                raise ProtocolError("parts beside a sum of the same owner")
        elif region == owners_region and owners_region_size <= MAX_GROUP_PEERS:
            raise ProtocolError("a sum from the owner's own group")


def _region_of(run: Run, roster: Roster, index: int) -> str:
    """Return the region in which a peer averages first. With a single level, all peers have the same."""
    return roster.participants[index].region if run.charter.reduce.levels > 1 else ""


def may_read_parts(run: Run, roster: Roster, reader: int, owner: int) -> bool:
    """Return whether a peer may read an owner's parts: if it is in the same region, or if parts may cross borders."""
    return run.min_members <= 1 or roster.participants[reader].region == roster.participants[owner].region


def may_read_inputs(run: Run, roster: Roster, reader: int, owner: int, verified: VerifiedList) -> bool:
    """Return whether a peer may read all inputs of a mean. Sums of enough members may cross any border."""
    has_small_input = 0 < verified.fewest_members(roster) < run.min_members
    return not has_small_input or may_read_parts(run, roster, reader, owner)
