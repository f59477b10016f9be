"""Drives the state machine of `phases.py` in one attempt, and holds the attempt's secrets.

A contributor hides each *part* (one chunk of its update) under pairwise masks, which cancel in the sum of its *masking
group*, and under a *self-mask* that only it knows. It reveals the self-mask once the owners have everybody's parts. Its
update is then *spent*, and must not enter another sum.

The machine's events and actions travel as signed *statements* on the *lanes*, the streams that also carry the parts. A
receipt goes from an owner to one sender. Acknowledgements and self-masks are gossiped: each lane carries, once, those
of this peer and those that it has received from others. A self-mask that has reached one peer therefore reaches all
owners that need it, even if its author has died. Statements are verified before they count or are passed on.

If the sum cannot be completed, the driver forgets its secrets, and ends the attempt with all its lanes.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

import blake3
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from swarm import events
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError
from swarm.net import wire
from swarm.net.transport import Buffer
from swarm.reduce.plan import ReducePlan
from swarm.reduce.secure import phases
from swarm.reduce.secure.masking_groups import MaskingGroups
from swarm.reduce.secure.phases import Code
from swarm.vector.grid import Vector
from swarm.vector.masks import KEY_BYTES, SEED_BYTES, chunk_key, pair_secret
from swarm.vector.threads import on_loop

Statement = wire.KeptIs | wire.AllKeptIs | wire.SelfMaskIs
"""A signed receipt, acknowledgement or self-mask, which a lane carries in either direction."""
Random = Callable[[int], bytes]
"""Returns this many secret random bytes. It is the operating system's generator, except in tests."""
_MAX_SELF_MASK_BYTES = 256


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
    def fresh(cls, random: Random) -> "Secrets":
        """Draw new secrets."""
        private = X25519PrivateKey.from_private_bytes(random(KEY_BYTES))
        return cls(private, seed=random(SEED_BYTES), rounding=random(SEED_BYTES))

    @property
    def mask_key(self) -> bytes:
        """The public key, which the other peers learn from the roster."""
        return self.private.public_key().public_bytes_raw()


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
    """None if this peer contributes nothing, and after the sum has ended."""
    seal: Callable[[wire.Frame], wire.Sealed]
    """Signs a statement with this peer's key."""
    spend: Callable[[], Awaitable[None]]
    """Saves durably that this peer's update is spent."""
    sink: events.Sink

    def __post_init__(self) -> None:
        self.masking_group = self.masking_groups.summed_by(self.plan.neighbours(self.index))
        """The peers whose masked parts this peer adds up as an owner, and with which it masks its own."""
        self.on_change: Callable[[], None] = lambda: None
        """Called whenever another self-mask becomes known."""
        self.on_end: Callable[[str], None] = lambda reason: None
        """Called once, if the sum fails."""
        self.rounding = b"" if self.secrets is None else self.secrets.rounding
        """The rounding seed. It outlives the masks, because a part's error may be recomputed after the commit."""

        self._pair_secrets: dict[int, bytes] = {}
        self._gossip: list[tuple[int, Statement]] = []
        """The acknowledgements and self-masks so far, each with its author."""
        self._signed_self_masks: dict[int, wire.Sealed] = {}
        """The first self-mask of each peer, which is the one that this peer unmasks with."""
        self._outboxes: dict[asyncio.Queue[Statement], int] = {}
        """The queue of each open lane, with the peer at its other end."""
        self._sent_hashes: dict[int, blake3.blake3] = {}
        """For each owner, a running hash of the masked frames sent to it, which its receipt must match."""
        self._received_hashes: dict[int, tuple[blake3.blake3, int]] = {}
        """For each sender, a running hash of its masked frames, and the number of those still to come."""
        self._reveal_task: asyncio.Task[None] | None = None
        self._phases = self._initial_phases()

    def _initial_phases(self) -> phases.Phases:
        contributors = self.masking_groups.contributors
        if self.index not in contributors:
            return phases.Phases(index=None, contributors=contributors, awaited_receipts=frozenset())

        owners = {self.plan.upstream(self.index, chunk, frozenset()) for chunk in range(self.run.grid.chunks)}
        awaited = frozenset(owner for owner in owners if owner is not None and self._is_masked_between(owner))
        return phases.Phases(index=self.index, contributors=contributors, awaited_receipts=awaited)

    def start(self) -> None:
        """Derive the secret that this peer shares with each other peer of its group, and take the first actions."""
        if self.secrets is not None and self.contributes:
            for other in sorted(self.masking_group - {self.index}):
                public_key = self.roster.participants[other].mask_key
                try:
                    self._pair_secrets[other] = pair_secret(self.secrets.private, public_key)
                except ProtocolError:
                    self.fail(Code.BAD_KEY, f"the mask key of {self.roster.peers[other]} gives no secret")
                    return
        self._apply(phases.begin(self._phases))

    def fail(self, code: Code, reason: str) -> None:
        """End this secure sum, and with it the attempt. Only the first failure has any effect."""
        self._apply(phases.advance(self._phases, phases.Failure(code)), reason)

    def close(self) -> None:
        """Forget the secrets, so that a self-mask that has not been revealed yet never will be."""
        # The order matters, because a thread may be masking a part. It reads the pair secrets first and the self-mask
        # second. If it finds no pair secrets, it must find no self-mask either, or it would omit the pairwise masks.
        self.secrets = None
        self._pair_secrets = {}
        if self._reveal_task is not None:
            self._reveal_task.cancel()

    @property
    def contributes(self) -> bool:
        """Whether the other peers count on this peer's parts."""
        return self._phases.index is not None

    @property
    def is_over(self) -> bool:
        """Whether the sum has failed."""
        return self._phases.ended is not None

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

    def revealed_keys(self, chunk: int) -> Mapping[int, bytes]:
        """Return the keys for a chunk of the self-masks that have been revealed, by their peers' indices."""
        sum_id = self.masking_groups.sum_id
        return {index: chunk_key(seed, sum_id, "self", chunk) for index, seed in self._phases.seeds.items()}

    def encoded_self_masks(self) -> bytes:
        """Return the signed self-masks of the whole masking group, with which a voter can unmask a sum again."""
        return wire.encode(
            wire.SelfMasks(tuple(self._signed_self_masks[index] for index in sorted(self.masking_group)))
        )

    @property
    def unrevealed(self) -> frozenset[int]:
        """The peers of this peer's masking group whose self-masks it does not know yet."""
        return self.masking_group - self._phases.seeds.keys()

    # --- receipts -----------------------------------------------------------------------------------------------------

    def note_sent(self, owner: int, chunk: int, data: Buffer) -> None:
        """Hash a masked part or sum that goes to an owner, so that its receipt can be checked. May run in a thread."""
        if not self._is_masked_between(owner):
            return
        hasher = self._sent_hashes.setdefault(owner, blake3.blake3())
        hasher.update(chunk.to_bytes(8, "little"))
        hasher.update(data)

    def note_received(self, sender: int, chunk: int, data: Buffer, outbox: "asyncio.Queue[Statement]") -> None:
        """Hash a sender's masked part or sum, and after its last one queue a receipt for all. May run in a thread."""
        if not self._is_masked_between(sender):
            return
        if sender not in self._received_hashes:
            self._received_hashes[sender] = blake3.blake3(), self._count_chunks_from(sender)

        hasher, remaining = self._received_hashes[sender]
        hasher.update(chunk.to_bytes(8, "little"))
        hasher.update(data)
        remaining -= 1
        self._received_hashes[sender] = hasher, remaining

        if remaining == 0 and not self.is_over:
            peer = self.roster.peers[sender]
            receipt = wire.PartsKept(self.run.id, self.masking_groups.sum_id, peer, hasher.digest())
            on_loop(outbox.put_nowait, wire.KeptIs(self.seal(receipt)))

    def _is_masked_between(self, other: int) -> bool:
        """Return whether what this peer exchanges with another is masked, instead of being a group's plain mean."""
        return self.masking_groups.across_regions or other in self.plan.neighbours(self.index)

    def _count_chunks_from(self, sender: int) -> int:
        owners = [self.plan.upstream(sender, chunk, frozenset()) for chunk in range(self.run.grid.chunks)]
        return owners.count(self.index)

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
                self._receive_ack(ack)
            case wire.SelfMaskIs(self_mask):
                self._receive_self_mask(self_mask)

    def _receive_receipt(self, owner: int, sealed: wire.Sealed) -> None:
        receipt = wire.unseal(sealed, wire.PartsKept)
        author = self._check_author(sealed, receipt.run_id, must_contribute=False)
        if author != owner or receipt.sender != self.roster.peers[self.index]:
            raise ProtocolError("a receipt of or for somebody else")
        if not self._check_sum_id(owner, receipt.group):
            return

        hasher = self._sent_hashes.get(owner)
        if hasher is None or hasher.digest() != receipt.digest:
            self.fail(Code.BAD_RECEIPT, f"{self.roster.peers[owner]} signed for other parts than it was sent")
            return
        self._apply(phases.advance(self._phases, phases.OwnerReceipt(owner)))

    def _receive_ack(self, sealed: wire.Sealed) -> None:
        ack = wire.unseal(sealed, wire.AllKept)
        author = self._check_author(sealed, ack.run_id)
        if self._check_sum_id(author, ack.group) and author not in self._phases.acks:
            self._broadcast(author, wire.AllKeptIs(sealed))
            self._apply(phases.advance(self._phases, phases.Ack(author)))

    def _receive_self_mask(self, sealed: wire.Sealed) -> None:
        # An owner shows these statements to the voters, and would look as if it withheld them if they did not fit.
        if len(sealed.payload) > _MAX_SELF_MASK_BYTES:
            raise ProtocolError(f"a self-mask of more than {_MAX_SELF_MASK_BYTES} bytes")
        self_mask = wire.unseal(sealed, wire.SelfMask)
        author = self._check_author(sealed, self_mask.run_id)
        if author not in self.masking_group or len(self_mask.seed) != SEED_BYTES:
            raise ProtocolError("a self-mask that is malformed, or from another masking group")

        # A repeated seed is ignored. A second, different seed is queued for the lanes, and then ends the sum.
        if self._check_sum_id(author, self_mask.group) and self._phases.seeds.get(author) != self_mask.seed:
            self._signed_self_masks.setdefault(author, sealed)
            self._broadcast(author, wire.SelfMaskIs(sealed))
            self._apply(phases.advance(self._phases, phases.Seed(author, self_mask.seed)))
            self.on_change()

    def _check_author(self, sealed: wire.Sealed, run_id: str, *, must_contribute: bool = True) -> int:
        """Return the index of a statement's author, or raise ProtocolError if it has no part in this sum."""
        author = self.roster.index.get(sealed.author)
        has_role = not must_contribute or author in self.masking_groups.contributors
        if author is None or run_id != self.run.id or not has_role:
            raise ProtocolError("a statement of a secure sum by a peer that has no part in it")
        return author

    def _check_sum_id(self, author: int, sum_id: bytes) -> bool:
        """Fail the sum if a statement is about another roster or other ranges. Return whether the sum is still alive.

        Acknowledgements are checked in this way, so no peer reveals its self-mask unless all contributors agree on who
        is in the sum.
        """
        if sum_id != self.masking_groups.sum_id:
            peer = self.roster.peers[author]
            self.fail(Code.OTHER_GROUP, f"{peer} is in another roster, or goes by other ranges, in the same attempt")
        return not self.is_over

    # --- actions and outgoing statements ------------------------------------------------------------------------------

    def _apply(self, transition: tuple[phases.Phases, tuple[phases.Action, ...]], reason: str = "") -> None:
        """Adopt the machine's new state, and carry out its actions. `reason` describes a failure."""
        self._phases, actions = transition
        for action in actions:
            match action:
                case phases.SendAck():
                    ack = wire.AllKept(self.run.id, self.masking_groups.sum_id)
                    self._broadcast(self.index, wire.AllKeptIs(self.seal(ack)))
                case phases.Reveal():
                    self._reveal_task = asyncio.create_task(self._reveal())
                case phases.End(code, is_spent):
                    self._end(code, reason, is_spent=is_spent)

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
        self_mask = self.seal(wire.SelfMask(self.run.id, self.masking_groups.sum_id, seed))
        self._signed_self_masks[self.index] = self_mask
        self._broadcast(self.index, wire.SelfMaskIs(self_mask))
        self._apply(phases.advance(self._phases, phases.Seed(self.index, seed)))
        self.on_change()

    def _end(self, code: Code, reason: str, *, is_spent: bool) -> None:
        self.close()
        event = events.SecureSumEnded(
            round=self.roster.round, attempt=self.roster.ballot.attempt, code=code, reason=reason, is_spent=is_spent
        )
        self.sink(event)
        self.on_end(f"the secure sum failed ({code}): {reason}")

    def open_outbox(self, recipient: int) -> "asyncio.Queue[Statement]":
        """Return the queue of statements for a new lane, which gets all statements so far and then each new one."""
        outbox: asyncio.Queue[Statement] = asyncio.Queue()
        self._outboxes[outbox] = recipient
        for author, statement in self._gossip:
            self._enqueue(outbox, recipient, author, statement)
        return outbox

    def close_outbox(self, outbox: "asyncio.Queue[Statement]") -> None:
        """Stop queueing statements for a lane that has ended."""
        self._outboxes.pop(outbox, None)

    def _broadcast(self, author: int, statement: Statement) -> None:
        self._gossip.append((author, statement))
        for outbox, recipient in list(self._outboxes.items()):
            self._enqueue(outbox, recipient, author, statement)

    def _enqueue(self, outbox: "asyncio.Queue[Statement]", recipient: int, author: int, statement: Statement) -> None:
        """Queue a statement, unless the recipient is its author or it is a self-mask of another masking group."""
        if recipient == author:
            return
        sums_authors_parts = self.masking_groups.across_regions or recipient in self.plan.neighbours(author)
        if sums_authors_parts or not isinstance(statement, wire.SelfMaskIs):
            outbox.put_nowait(statement)
