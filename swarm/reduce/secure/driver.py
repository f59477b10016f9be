"""Drives the state machine of `phases.py` in one attempt, and holds the attempt's secrets.

A contributor hides each *part* (one chunk of its update) under pairwise masks, which cancel in the sum of its *masking
group*, and under a *self-mask* that only it knows. It reveals the self-mask once the owners have everybody's parts. Its
update is then *spent*, and must not enter another sum.

The machine's events and actions travel as *statements* on the *lanes*, the streams that also carry the parts.
`statements.py` verifies them before they count or are passed on, and `outboxes.py` queues them for sending.

If a sum cannot be completed, the driver ends the attempt with all its lanes. Only if the roster has other groups does
this peer stay, to receive their results and to average the chunks that it owns for them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import ClassVar

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from swarm import events
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError
from swarm.net import wire
from swarm.reduce.grouping import divide_roster
from swarm.reduce.plan import ReducePlan
from swarm.reduce.secure import phases
from swarm.reduce.secure.coordination import Coordination, Message
from swarm.reduce.secure.dropouts import Decision, Dropouts
from swarm.reduce.secure.group_codes import GroupCodes
from swarm.reduce.secure.masking_groups import MaskingGroups
from swarm.reduce.secure.outboxes import Outboxes, Statement
from swarm.reduce.secure.phases import Code
from swarm.reduce.secure.statements import StatementReader
from swarm.vector.grid import Vector
from swarm.vector.masks import KEY_BYTES, SEED_BYTES, chunk_key, pair_secret, pair_seed

Random = Callable[[int], bytes]
"""Returns this many secret random bytes. It is the operating system's generator, except in tests."""
_REASONS = {
    Code.BAD_MASK: "a peer has revealed two different self-masks",
    Code.OTHER_LIST: "the peers of this group have signed different lists of who is in the sum",
    Code.DROPPED_OUT: "this peer's group continues without it",
}
"""Describes the failures that the state machine finds by itself."""


@dataclass(frozen=True)
class Secrets:
    """The secrets that one peer draws for one attempt."""

    private: X25519PrivateKey
    """The key from which the pairwise masks are derived. It is never sent."""
    seed: bytes
    """The seed of the self-mask, which is revealed in the last phase."""
    rounding: bytes
    """The seed of stochastic rounding. It is never sent, because it would reveal the digits that were rounded away."""

    @classmethod
    def fresh(cls, random: Random) -> Secrets:
        """Draw new secrets."""
        private = X25519PrivateKey.from_private_bytes(random(KEY_BYTES))
        return cls(private, seed=random(SEED_BYTES), rounding=random(SEED_BYTES))

    @property
    def mask_key(self) -> bytes:
        """The public key, which the other peers learn from the roster."""
        return self.private.public_key().public_bytes_raw()


@dataclass(frozen=True)
class Opening:
    """All that the peers in a sum have revealed, by their indices. It is what an owner unmasks their sum with."""

    self_masks: Mapping[int, wire.SelfMask]
    encoded: bytes
    """The same as signed `wire.SelfMasks`, with which a voter can unmask the sum again."""


@dataclass(kw_only=True, eq=False, repr=False)  # a repr would show the secrets
class SecureSumDriver:
    """One peer's part in the secure sum of one attempt."""

    run: Run
    roster: Roster
    plan: ReducePlan
    index: int
    """This peer's index in the roster."""
    masking_groups: MaskingGroups
    ranges_K: Vector
    """For each of the vector's K blocks, the public range to which its values are clipped."""
    secrets: Secrets | None
    """None if this peer contributes nothing, and after `close`."""
    seal: Callable[[wire.Frame], wire.Sealed]
    """Signs a statement with this peer's key."""
    spend: Callable[[], Awaitable[None]]
    """Saves durably that this peer's update is spent."""
    sink: events.Sink

    _codes_type: ClassVar[type[GroupCodes]] = GroupCodes

    def __post_init__(self) -> None:
        self.masking_group = self.masking_groups.summed_by(self.plan.neighbours(self.index))
        """The peers whose masked parts this peer adds up as an owner, and with which it masks its own."""
        self.group_codes = self._codes_type(self.run, self.roster, self.masking_group)
        self.on_change: Callable[[], None] = lambda: None
        """Called whenever an owner may be able to close its sums."""
        self.on_missing: Callable[[int], None] = lambda index: None
        """Called with each peer that the group's coordinator declares missing."""
        self.on_end: Callable[[str], None] = lambda reason: None
        """Called once, if this peer has to leave the attempt."""
        self.opening: Opening | None = None
        """None until all peers in the sum have revealed their self-masks, and again if the sum fails."""
        self.missing = frozenset[int]()
        """The peers of this peer's group that are declared missing, including owners without an update."""
        self.blamed = frozenset[int]()
        """The peers for lack of which the sum has failed, as far as this peer can tell."""
        self.has_left = False
        """Whether this peer has left the attempt, because the sum has failed."""
        self.rounding = b"" if self.secrets is None else self.secrets.rounding
        """The rounding seed. It outlives the masks, because a part's error may be recomputed after the commit."""

        self._pair_secrets: dict[int, bytes] = {}
        self._signed_self_masks: dict[int, wire.Sealed] = {}
        """The first self-mask of each peer, which is the one that this peer unmasks with."""
        self._reveal_task: asyncio.Task[None] | None = None
        self._opening_limit_s = 0.0
        self._opening_timer: asyncio.TimerHandle | None = None
        self._coordination = self._create_coordination()
        self._phases = self._initial_phases()
        signers = self._phases.contributors
        self._reader = StatementReader(self.run.id, self.roster, signers, self.masking_group)
        self.outboxes = self._create_outboxes()

    def _create_outboxes(self) -> Outboxes:
        return Outboxes(self.plan, self.index, None if self._coordination is None else self._coordination.dropouts)

    def _create_coordination(self) -> Coordination | None:
        if not self.masking_group:
            return None
        return Coordination(
            dropouts=Dropouts(self.roster, self.plan, self.index, self.masking_group),
            index=self.index,
            peers=self.plan.neighbours(self.index),
            sum_id=self.masking_groups.sum_id,
            send=lambda message: self.outboxes.broadcast(self.index, message),
            on_decision=self._follow_decision,
            on_stalled=lambda: self.fail(Code.TOO_LATE, "no coordinator has listed in time who is in the sum"),
        )

    def _initial_phases(self) -> phases.Phases:
        index = self.index if self.index in self.masking_group else None
        return phases.Phases(index, self.masking_group, awaited_receipts=frozenset(), missing=None)

    def start(self) -> None:
        """Derive the secret that this peer shares with each other peer of its group, and take the first actions."""
        if self.secrets is not None and self.contributes:
            self._derive_pair_secrets(self.secrets)
        if not self.is_over:
            self._apply(phases.begin(self._phases))

    def _derive_pair_secrets(self, secrets: Secrets) -> None:
        if secrets.mask_key != self.roster.participants[self.index].mask_key:
            # This peer has joined the attempt twice. Its masks would not cancel, and spoil the sum.
            self.leave(Code.BAD_KEY, "the roster has an earlier join of this peer, whose secrets are gone")
            return

        pair_secrets: dict[int, bytes] = {}
        for other in sorted(self.masking_group - {self.index}):
            peer = self.roster.peers[other]
            try:
                secret = pair_secret(secrets.private, self.roster.participants[other].mask_key)
            except ProtocolError:
                self.leave(Code.BAD_KEY, f"the mask key of {peer} gives no secret", {other})
                return
            seed = self._pair_seed(other, secret, pair_secrets)
            if seed is None:
                self.leave(Code.BAD_KEY, f"the mask key of {peer} gives the same secret as another peer's")
                return
            pair_secrets[other] = seed
        self._pair_secrets = pair_secrets

    def _pair_seed(self, other: int, secret: bytes, earlier: Mapping[int, bytes]) -> bytes | None:
        """Return the seed of the masks that this peer shares with another, or None if it repeats an earlier seed.

        A peer may copy another's key, and two equal masks could cancel within this peer's own parts. These seeds are
        bound to both peers' indices, so they never repeat.
        """
        return pair_seed(secret, self.masking_groups.sum_id, self.index, other)

    def watch_for_dropouts(self, *, parts_limit_s: float, answer_limit_s: float, opening_limit_s: float) -> None:
        """Begin the group's agreement on dropouts, if there is one. `Attempt` describes the limits."""
        self._opening_limit_s = opening_limit_s
        if self._coordination is not None and not self.is_over:
            self._coordination.start(parts_limit_s, answer_limit_s)

    def fail(self, code: Code, reason: str, blamed: Iterable[int] = ()) -> None:
        """End this peer's secure sum. Only the first failure has any effect."""
        if not self.is_over:
            self.blamed = frozenset(blamed)
        self._apply(phases.advance(self._phases, phases.Failure(code)), reason)

    def leave(self, code: Code, reason: str, blamed: Iterable[int] = ()) -> None:
        """End this peer's secure sum and its part in the attempt, even if other groups continue."""
        self.fail(code, reason, blamed)
        self._leave_attempt(code, reason)

    def end_attempt(self) -> None:
        """Note that this peer's attempt has ended, so that it reveals its self-mask either by now or never.

        An unspent update may next enter another attempt or the residual, which a late signature must not change.
        """
        is_open = self.opening is not None or self.has_revealed
        if self._takes_part and not is_open and not self.is_over:
            leader = self.roster.index.get(self.roster.ballot.leader)
            blamed = () if leader is None else (leader,)
            self.leave(Code.MEMBER_LOST, "the attempt has ended before the sum was complete", blamed)

    def close(self) -> None:
        """Forget the secrets, so that a self-mask that has not been revealed yet never will be."""
        # The order matters, because a thread may be masking a part. It reads the pair secrets first and the self-mask
        # second. If it finds no pair secrets, it must find no self-mask either, or it would omit the pairwise masks.
        self.secrets = None
        self._pair_secrets = {}
        self._stop_tasks()

    def _stop_tasks(self) -> None:
        if self._reveal_task is not None:
            self._reveal_task.cancel()
        if self._opening_timer is not None:
            self._opening_timer.cancel()
        if self._coordination is not None:
            self._coordination.close()

    @property
    def contributes(self) -> bool:
        """Whether the other peers count on this peer's parts."""
        return self._phases.index is not None

    @property
    def _takes_part(self) -> bool:
        return bool(self.masking_group)

    @property
    def is_over(self) -> bool:
        """Whether the sum has failed."""
        return self._phases.ended is not None

    @property
    def has_revealed(self) -> bool:
        """Whether this peer has revealed its self-mask, or is about to."""
        return self._phases.is_revealed

    @property
    def awaits_list(self) -> bool:
        """Whether this peer's group has yet to list who is in its sum."""
        return self._coordination is not None and self._phases.missing is None and not self.is_over

    @property
    def needs_parts(self) -> bool:
        """Whether a part that this peer sends now can still count. Once a group has its list, none is lacking."""
        return self.awaits_list

    @property
    def has_other_groups(self) -> bool:
        """Whether the attempt has sums that can succeed without that of this peer's group."""
        return len(self.masking_groups.groups) > 1

    # --- dropouts -----------------------------------------------------------------------------------------------------

    def note_part(self, sender: int, chunk: int) -> None:
        """Note that this peer has added another's part to a chunk's sum."""
        if self._coordination is not None:
            self._coordination.note_part(sender, chunk)

    def note_lost(self, index: int, reason: str) -> None:
        """Handle the loss of a peer."""
        if self._coordination is None or index not in self.plan.neighbours(self.index):
            return
        if not self.awaits_list:
            if index in self.unrevealed:
                self.fail(Code.MEMBER_LOST, reason, {index})
        elif self.roster.peers[index] == self.roster.ballot.leader:
            # Nobody would propose the sum, so opening it would waste the updates.
            self.leave(Code.MEMBER_LOST, reason, {index})
        else:
            self._coordination.note_lost(index)

    def _follow_decision(self, decision: Decision) -> None:
        newly_missing = decision.missing - self.missing
        self.missing |= decision.missing
        survivors = self.masking_group - decision.missing
        # The coordinator may lie, so this check is what keeps a sum from having too few members.
        has_enough_members = divide_roster(self.run, self.roster).may_open(self.masking_group, survivors)
        if self.index in decision.missing or (not has_enough_members and self._may_be_cut_off):
            self.leave(Code.DROPPED_OUT, _REASONS[Code.DROPPED_OUT])
            return
        leader = self.roster.ballot.leader
        if self.roster.index[leader] in decision.missing:
            self.leave(Code.MEMBER_LOST, f"the leader {leader} has dropped out", {self.roster.index[leader]})
            return

        if not has_enough_members:
            reason = f"too few members remain without {self._names(decision.missing)}"
            self.fail(Code.TOO_FEW, reason, decision.missing)
        if not self.has_left:
            for index in sorted(newly_missing):
                self.on_missing(index)

        if decision.is_final and not self.is_over:
            self._opening_timer = asyncio.get_running_loop().call_later(self._opening_limit_s, self._give_up_opening)
            self._apply(phases.advance(self._phases, phases.Listed(self.masking_group - survivors)))

    @property
    def _may_be_cut_off(self) -> bool:
        """Whether the group may be completing its sum without this peer, which has lost their coordinator.

        If this peer then stayed in the attempt, other groups would take its empty sums instead of those of its heirs.
        """
        if self._coordination is None:
            return False
        dropouts = self._coordination.dropouts
        return dropouts.coordinator == self.index and dropouts.members_reporting_it_missing > 0

    def _give_up_opening(self) -> None:
        unsigned = self._phases.survivors - self._phases.acks.keys()
        awaited = unsigned or self.unrevealed
        lacking = "signatures" if unsigned else "self-masks"
        reason = f"after {self._opening_limit_s:.1f} s {lacking} are missing: {self._names(awaited)}"
        self.fail(Code.TOO_LATE, reason, awaited)

    def _names(self, indices: Iterable[int]) -> str:
        return ", ".join(self.roster.peers[index] for index in sorted(indices))

    # --- ranges and keys ----------------------------------------------------------------------------------------------

    def ranges(self, chunk: int) -> Vector:
        """Return the clipping ranges of a chunk's blocks."""
        return self.run.secure_codes.ranges_of(self.ranges_K, self.run.grid.bounds(chunk))

    def pair_keys(self, chunk: int) -> Mapping[int, bytes]:
        """Return the keys of this peer's pairwise masks for a chunk, by the other peer's index."""
        sum_id = self.masking_groups.sum_id
        return {other: chunk_key(secret, sum_id, "pair", chunk) for other, secret in self._pair_secrets.items()}

    def own_key(self, chunk: int) -> bytes:
        """Return the key of this peer's self-mask for a chunk.

        Raises:
            ProtocolError: The secure sum has ended, so no more parts may be masked.
        """
        secrets = self.secrets  # read once, because the event loop may clear it while a thread is here
        if secrets is None:
            raise ProtocolError("the secure sum is over")
        return chunk_key(secrets.seed, self.masking_groups.sum_id, "self", chunk)

    @property
    def unrevealed(self) -> frozenset[int]:
        """The peers in the sum of this peer's masking group whose self-masks it does not know yet."""
        return (self.masking_group & self._phases.survivors) - self._phases.seeds.keys()

    # --- incoming statements ------------------------------------------------------------------------------------------

    def receive(self, sender: int, statement: Statement) -> None:
        """Verify and apply a statement that arrived on the lane from `sender`.

        Raises:
            ProtocolError: The statement's signature is invalid, or its author may not make it.
        """
        match statement:
            case wire.KeptIs(receipt):
                self._receive_receipt(sender, receipt)
            case wire.AllKeptIs(ack):
                self._receive_ack(sender, ack)
            case wire.SelfMaskIs(self_mask):
                self._receive_self_mask(sender, self_mask)
            case wire.PartsReport() | wire.PeersMissing():
                self._receive_about_dropouts(sender, statement)

    def _receive_about_dropouts(self, sender: int, message: Message) -> None:
        if self._coordination is None or sender not in self._coordination.peers:
            raise ProtocolError("a message about dropouts, from a peer that shares no group with this one")
        if message.group != self.masking_groups.sum_id:
            # This ends only its lane, so that the group can drop the sender and continue.
            raise ProtocolError("a message about the dropouts of another roster")
        self._coordination.receive(sender, message)

    def _receive_receipt(self, owner: int, sealed: wire.Sealed) -> None:
        raise ProtocolError("a receipt, although groups report to a coordinator instead")

    def _receive_ack(self, sender: int, sealed: wire.Sealed) -> None:
        ack, sum_id = self._reader.read_ack(sealed)
        self._refuse_replay(sender, ack.index, sum_id)
        if self._check_sum_id(ack.index, sum_id) and ack.index not in self._phases.acks:
            self.outboxes.broadcast(ack.index, wire.AllKeptIs(sealed))
            self._apply(phases.advance(self._phases, ack))

    def _receive_self_mask(self, sender: int, sealed: wire.Sealed) -> None:
        seed, sum_id = self._reader.read_self_mask(sealed)
        self._refuse_replay(sender, seed.index, sum_id)
        # A repeated seed is ignored. A second, different seed is queued for the lanes, and then ends the sum.
        if self._check_sum_id(seed.index, sum_id) and self._phases.seeds.get(seed.index) != seed:
            self._signed_self_masks.setdefault(seed.index, sealed)
            self.outboxes.broadcast(seed.index, wire.SelfMaskIs(sealed))
            self._apply(phases.advance(self._phases, seed))

    def _refuse_replay(self, sender: int, author: int, sum_id: bytes) -> None:
        """Raise ProtocolError if a peer of a group passes on another's statement about a different sum.

        This ends only the sender's lane. If it ended the sum, a member that is left out could still stop every attempt
        with the statements that it has kept from earlier ones.
        """
        if sender != author and sum_id != self.masking_groups.sum_id:
            raise ProtocolError("another peer's statement about another secure sum")

    def _check_sum_id(self, author: int, sum_id: bytes) -> bool:
        """Fail the sum if a statement is about another roster or other ranges. Return whether the sum is still alive.

        Acknowledgements are checked in this way, so no peer reveals its self-mask unless all contributors agree on who
        is in the sum.
        """
        if sum_id != self.masking_groups.sum_id:
            reason = f"{self.roster.peers[author]} is in another roster, or goes by other ranges, in the same attempt"
            self.fail(Code.OTHER_GROUP, reason, {author})
        return not self.is_over

    # --- actions ------------------------------------------------------------------------------------------------------

    def _apply(self, transition: tuple[phases.Phases, tuple[phases.Action, ...]], reason: str = "") -> None:
        """Adopt the machine's new state, and carry out its actions. `reason` describes a failure."""
        self._phases, actions = transition
        for action in actions:
            match action:
                case phases.SendAck():
                    ack = wire.AllKept(self.run.id, self.masking_groups.sum_id, self._listed_as_missing)
                    self.outboxes.broadcast(self.index, wire.AllKeptIs(self.seal(ack)))
                case phases.Reveal():
                    self._reveal_task = asyncio.create_task(self._reveal())
                case phases.End(code, is_spent):
                    self._end(code, reason, is_spent=is_spent)
        self._open_if_revealed()
        self.on_change()

    @property
    def _listed_as_missing(self) -> tuple[int, ...]:
        return tuple(sorted(self._phases.contributors - self._phases.survivors))

    def _open_if_revealed(self) -> None:
        if self.opening is not None or self._phases.missing is None or self.is_over or self.unrevealed:
            return
        signed = {
            index: self._signed_self_masks[index] for index in sorted(self.masking_group & self._phases.survivors)
        }
        self_masks = {index: wire.decode(sealed.payload, wire.SelfMask) for index, sealed in signed.items()}
        self.opening = Opening(self_masks, wire.encode(wire.SelfMasks(tuple(signed.values()))))
        if self._opening_timer is not None:
            self._opening_timer.cancel()

    async def _reveal(self) -> None:
        assert self.secrets is not None
        # The disk must know first. Otherwise, after a crash, the same update could enter a second readable sum.
        try:
            await self.spend()
        except StateError as error:
            self.fail(Code.TOO_LATE, f"this peer cannot note that its update is spent: {error}")
            return
        if self.is_over:
            return  # the sum failed during the write

        seed = self.secrets.seed
        missing = self._listed_as_missing
        pair_seeds = tuple((other, self._pair_secrets[other]) for other in missing)
        self_mask = self.seal(wire.SelfMask(self.run.id, self.masking_groups.sum_id, seed, pair_seeds))
        self._signed_self_masks[self.index] = self_mask
        self.outboxes.broadcast(self.index, wire.SelfMaskIs(self_mask))
        self._apply(phases.advance(self._phases, phases.Seed(self.index, seed, frozenset(missing))))

    def _end(self, code: Code, reason: str, *, is_spent: bool) -> None:
        reason = reason or _REASONS[code]
        self.opening = None
        self._stop_tasks()
        event = events.SecureSumEnded(
            round=self.roster.round, attempt=self.roster.ballot.attempt, code=code, reason=reason, is_spent=is_spent
        )
        self.sink(event)
        if not self.has_other_groups:
            self._leave_attempt(code, reason)

    def _leave_attempt(self, code: Code, reason: str) -> None:
        if not self.has_left:
            self.has_left = True
            self.close()
            self.on_end(f"the secure sum failed ({code}): {reason}")
