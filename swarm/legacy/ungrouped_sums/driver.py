"""Drives a secure sum that has no coordinator, and that fails as soon as any peer is lost.

No peer reveals its *self-mask*, the last mask on a sum, until the contributors of all masking groups are ready.
"""

from collections.abc import Iterable, Mapping

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.rules import SECURE_MEMBERS
from swarm.errors import ProtocolError
from swarm.legacy.ungrouped_sums.codes import WeightedCodes
from swarm.legacy.ungrouped_sums.receipts import ReceiptDigests
from swarm.net import wire
from swarm.net.transport import Buffer
from swarm.reduce.grouping import count_members
from swarm.reduce.plan import ReducePlan
from swarm.reduce.secure import phases
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.masking_groups import MaskingGroups, usable_groups
from swarm.reduce.secure.outboxes import Outbox, Outboxes, Statement
from swarm.reduce.secure.phases import Code
from swarm.vector.grid import Vector
from swarm.vector.masks import group_id
from swarm.vector.secure_codes import pack_ranges
from swarm.vector.threads import on_loop


def sums_stay_masked(run: Run) -> bool:
    """Return whether all peers mask together although regions sum first, so that only the root's owner unmasks."""
    assert run.secure is not None
    return run.secure.across_regions


class _WholeRoster(MaskingGroups):
    """A single masking group, whose parts the owners of all leaves add up."""

    def summed_by(self, neighbours: Iterable[int]) -> frozenset[int]:
        return self.contributors


def form_regional_groups(run: Run, roster: Roster, plan: ReducePlan, ranges_K: Vector) -> MaskingGroups:
    """Return a masking group for each region or cohort, or one for all. Raises as `form_masking_groups`."""
    contributors = frozenset(index for index, entry in enumerate(roster.participants) if entry.contributes)
    candidates = [leaf & contributors for leaf in plan.summing_groups]
    if sums_stay_masked(run):
        candidates = [frozenset[int]().union(*candidates)]
    large_enough = [group for group in candidates if count_members(roster, group) >= SECURE_MEMBERS]

    groups = usable_groups(run, roster, large_enough, SECURE_MEMBERS, WeightedCodes)
    sum_id = group_id(run.id, roster.round, roster.digest, pack_ranges(ranges_K))
    return _WholeRoster(sum_id, groups) if sums_stay_masked(run) else MaskingGroups(sum_id, groups)


class _FloodingOutboxes(Outboxes):
    """The queues of a peer that passes on every statement. A self-mask goes only to the owners that need it."""

    def __init__(self, plan: ReducePlan, index: int, *, across_regions: bool) -> None:
        super().__init__(plan, index, dropouts=None)
        self._across_regions = across_regions

    def _passes_on(self, recipient: int, author: int, statement: Statement) -> bool:
        is_self_mask = isinstance(statement, wire.SelfMaskIs)
        return self._across_regions or recipient in self._plan.neighbours(author) or not is_self_mask


class UngroupedDriver(SecureSumDriver):
    """One peer's part in the secure sum of one attempt. `SecureSumDriver` describes the methods."""

    _codes_type = WeightedCodes

    def __post_init__(self) -> None:
        super().__post_init__()
        self._receipts = ReceiptDigests(self.plan, self.run.grid.chunks, self.index)

    def _create_outboxes(self) -> Outboxes:
        return _FloodingOutboxes(self.plan, self.index, across_regions=sums_stay_masked(self.run))

    def _create_coordination(self) -> None:
        return None

    def _initial_phases(self) -> phases.Phases:
        contributors = self.masking_groups.contributors
        if self.index not in contributors:
            return phases.Phases(index=None, contributors=contributors, awaited_receipts=frozenset())

        owners = {self.plan.upstream(self.index, chunk, frozenset()) for chunk in range(self.run.grid.chunks)}
        awaited = frozenset(owner for owner in owners if owner is not None and self.needs_receipts(owner))
        return phases.Phases(index=self.index, contributors=contributors, awaited_receipts=awaited)

    def _pair_seed(self, other: int, secret: bytes, earlier: Mapping[int, bytes]) -> bytes | None:
        return None if secret in earlier.values() else secret

    @property
    def _takes_part(self) -> bool:
        return self.contributes

    @property
    def needs_parts(self) -> bool:
        return True

    @property
    def has_other_groups(self) -> bool:
        return False

    def note_lost(self, index: int, reason: str) -> None:
        self.fail(Code.MEMBER_LOST, reason)

    def _refuse_replay(self, sender: int, author: int, sum_id: bytes) -> None:
        """Let a statement about another sum fail this one, as the end of its sender's lane would."""

    # --- receipts -----------------------------------------------------------------------------------------------------

    def needs_receipts(self, other: int) -> bool:
        """Return whether what this peer exchanges with another is masked, instead of being a region's plain mean."""
        return sums_stay_masked(self.run) or other in self.plan.neighbours(self.index)

    def note_sent(self, owner: int, chunk: int, data: Buffer) -> None:
        """Hash a masked part or sum that goes to an owner, so that its receipt can be checked. May run in a thread."""
        self._receipts.note_sent(owner, chunk, data)

    def note_received(self, sender: int, chunk: int, data: Buffer, outbox: Outbox) -> None:
        """Hash a sender's masked part or sum, and after its last one queue a receipt for all. May run in a thread."""
        digest = self._receipts.note_received(sender, chunk, data)
        if digest is not None and not self.is_over:
            receipt = wire.PartsKept(self.run.id, self.masking_groups.sum_id, self.roster.peers[sender], digest)
            on_loop(outbox.put_nowait, wire.KeptIs(self.seal(receipt)))

    def _receive_receipt(self, owner: int, sealed: wire.Sealed) -> None:
        receipt = wire.unseal(sealed, wire.PartsKept)
        is_from_owner = self.roster.index.get(sealed.author) == owner
        is_for_this_peer = receipt.run_id == self.run.id and receipt.sender == self.roster.peers[self.index]
        if not is_from_owner or not is_for_this_peer:
            raise ProtocolError("a receipt of or for somebody else")
        if not self._check_sum_id(owner, receipt.group):
            return

        if self._receipts.digest_of_sent(owner) != receipt.digest:
            self.fail(Code.BAD_RECEIPT, f"{self.roster.peers[owner]} signed for other parts than it was sent")
            return
        self._apply(phases.advance(self._phases, phases.OwnerReceipt(owner)))
