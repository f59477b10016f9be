"""The driver of a secure sum in one attempt: sends and takes statements on the attempt's own lanes.

Every lane carries this peer's statements and those that it has heard from others, each statement once. So a self-mask
that reached one peer reaches all owners that sum its author's parts, even if the author has died. Statements are
verified before they count or are passed on. If the sum cannot be completed, the attempt and all its lanes end.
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
from swarm.vector.turns import on_loop

Statement = wire.KeptIs | wire.AllKeptIs | wire.SelfMaskIs
"""Statements that a lane carries both ways, beside parts and results."""
Random = Callable[[int], bytes]
"""Bytes from the operating system's generator; tests may fix them."""


@dataclass(frozen=True)
class Secrets:
    """One peer's secrets, made for one attempt."""

    private: X25519PrivateKey
    seed: bytes
    """The self-mask, until it is revealed."""
    rounding: bytes
    """The seed of stochastic rounding. It is never sent, because it would reveal the digits that were rounded away."""

    @classmethod
    def fresh(cls, random: Random) -> "Secrets":
        return cls(X25519PrivateKey.from_private_bytes(random(KEY_BYTES)), random(SEED_BYTES), random(SEED_BYTES))

    @property
    def mask_key(self) -> bytes:
        return self.private.public_key().public_bytes_raw()


@dataclass(kw_only=True, eq=False, repr=False)  # a repr would show the secrets
class SecureSumDriver:
    """One peer's part in the secure sums of one attempt."""

    run: Run
    roster: Roster
    plan: ReducePlan
    index: int
    masking_groups: MaskingGroups
    ranges_K: Vector
    secrets: Secrets | None
    """None for a peer that gives nothing."""
    seal: Callable[[wire.Frame], wire.Sealed]
    spend: Callable[[], Awaitable[None]]
    """Saves durably that this peer's update is spent."""
    sink: events.Sink

    def __post_init__(self) -> None:
        self.circle = self.masking_groups.summed_by(self.plan.neighbours(self.index))
        self.on_change: Callable[[], None] = lambda: None
        """Called when a self-mask has come."""
        self.on_end: Callable[[str], None] = lambda reason: None
        """Called once, when the sum has failed."""
        self.rounding = b"" if self.secrets is None else self.secrets.rounding
        """Kept longer than the masks: a part's loss from quantising may be computed again after the commit."""
        self._pairs: dict[int, bytes] = {}
        self._said: list[tuple[int, Statement]] = []
        """The statements that every lane carries, each with its author's seat."""
        self._outboxes: dict[asyncio.Queue[Statement], int] = {}
        self._sent: dict[int, blake3.blake3] = {}
        self._held: dict[int, tuple[blake3.blake3, int]] = {}
        """By seat, a digest of all parts from it, and the number of chunks still to come."""
        self._revealing: asyncio.Task[None] | None = None
        participant, masking_groups, near = self.index, self.masking_groups, self.plan.neighbours(self.index)
        chunks = range(self.run.grid.chunks)
        due = {
            self.plan.upstream(participant, chunk, frozenset())
            for chunk in chunks
            if participant in masking_groups.contributors
        }
        self._phases = phases.Phases(
            index=participant if participant in masking_groups.contributors else None,
            contributors=masking_groups.contributors,
            due=frozenset(above for above in due if above is not None and (masking_groups.is_across or above in near)),
        )

    def start(self) -> None:
        """Derives the secrets of all pairs, and takes the first actions."""
        if self.secrets is not None and self._phases.index is not None:
            for other in sorted(self.circle - {self.index}):
                try:
                    self._pairs[other] = pair_secret(self.secrets.private, self.roster.participants[other].mask_key)
                except ProtocolError:
                    self.fail(Code.BAD_KEY, f"the mask key of {self.roster.peers[other]} gives no secret")
                    return
        self._do(phases.begin(self._phases))

    def ranges(self, chunk: int) -> Vector:
        """The ranges of a chunk's blocks, float32 [K]."""
        bounds, codes = self.run.grid.bounds(chunk), self.run.secure_codes
        begin = bounds.start // codes.block_elements
        return self.ranges_K[begin : begin + codes.blocks(bounds.stop - bounds.start)]

    # --- keys ---------------------------------------------------------------------------------------------------------

    @property
    def gives(self) -> bool:
        """Whether the others count on this peer's parts."""
        return self._phases.index is not None

    @property
    def is_over(self) -> bool:
        return self._phases.ended is not None

    def pair_keys(self, chunk: int) -> Mapping[int, bytes]:
        """The keys of a chunk's pairwise masks, by the other peer's seat."""
        return {
            other: chunk_key(secret, self.masking_groups.group, "pair", chunk) for other, secret in self._pairs.items()
        }

    def own_key(self, chunk: int) -> bytes:
        """The key of this peer's self-mask for a chunk. Raises ProtocolError after the secure sum has ended."""
        if (secrets := self.secrets) is None:
            raise ProtocolError("the secure sum is over")
        return chunk_key(secrets.seed, self.masking_groups.group, "self", chunk)

    def self_keys(self, chunk: int) -> Mapping[int, bytes]:
        """The keys of a chunk's known self-masks in the circle, by seat."""
        return {
            participant: chunk_key(seed, self.masking_groups.group, "self", chunk)
            for participant, seed in self._phases.seeds.items()
        }

    @property
    def unknown(self) -> frozenset[int]:
        """Seats of the circle whose self-mask has yet to come."""
        return self.circle - self._phases.seeds.keys()

    # --- lanes --------------------------------------------------------------------------------------------------------

    def note_sent(self, owner: int, chunk: int, data: Buffer) -> None:
        """Notes a part or sum that goes to an owner. The owner signs for it if it is masked."""
        if not self._is_masked_between(owner):
            return
        digest = self._sent.setdefault(owner, blake3.blake3())
        digest.update(chunk.to_bytes(8, "little"))
        digest.update(data)

    def note_held(self, participant: int, chunk: int, data: Buffer, outbox: "asyncio.Queue[Statement]") -> None:
        """Notes a part or sum that came from a seat. After the seat's last one, sends the receipt for all of them."""
        if not self._is_masked_between(participant):
            return
        digest, left = self._held.get(participant) or (blake3.blake3(), self._chunks_from(participant))
        digest.update(chunk.to_bytes(8, "little"))
        digest.update(data)
        self._held[participant] = digest, left - 1
        if left == 1 and not self.is_over:
            sender = self.roster.peers[participant]
            receipt = wire.PartsKept(self.run.id, self.masking_groups.group, sender, digest.digest())
            on_loop(outbox.put_nowait, wire.KeptIs(self.seal(receipt)))

    def _is_masked_between(self, participant: int) -> bool:
        """Whether parts and sums between this peer and a seat are masked; otherwise they are plain means."""
        return self.masking_groups.is_across or participant in self.plan.neighbours(self.index)

    def _chunks_from(self, participant: int) -> int:
        chunks = range(self.run.grid.chunks)
        return sum(self.plan.upstream(participant, chunk, frozenset()) == self.index for chunk in chunks)

    def outbox(self, participant: int) -> "asyncio.Queue[Statement]":
        """The queue of a lane to or from a seat: all statements so far, and then each new one."""
        outbox: asyncio.Queue[Statement] = asyncio.Queue()
        self._outboxes[outbox] = participant
        for author, statement in self._said:
            self._put(outbox, participant, author, statement)
        return outbox

    def drop(self, outbox: "asyncio.Queue[Statement]") -> None:
        self._outboxes.pop(outbox, None)

    def hear(self, participant: int, statement: Statement) -> None:
        """Takes a statement that came on the lane of a seat.

        Raises:
            ProtocolError: the statement is not signed, or its author may not make it.
        """
        match statement:
            case wire.KeptIs(sealed):
                self._hear_receipt(participant, sealed)
            case wire.AllKeptIs(sealed):
                said = wire.unseal(sealed, wire.AllKept)
                author = self._author(sealed, said.run_id)
                if self._is_of_group(author, said.group) and author not in self._phases.words:
                    self._say(author, statement)
                    self._do(phases.advance(self._phases, phases.Ack(author)))
            case wire.SelfMaskIs(sealed):
                revealed = wire.unseal(sealed, wire.SelfMask)
                author = self._author(sealed, revealed.run_id)
                if author not in self.circle or len(revealed.seed) != SEED_BYTES:
                    raise ProtocolError("a self-mask that is none, or of another circle")
                if self._is_of_group(author, revealed.group) and self._phases.seeds.get(author) != revealed.seed:
                    self._say(author, statement)
                    self._do(phases.advance(self._phases, phases.Seed(author, revealed.seed)))
                    self.on_change()

    def _hear_receipt(self, participant: int, sealed: wire.Sealed) -> None:
        receipt = wire.unseal(sealed, wire.PartsKept)
        author = self._author(sealed, receipt.run_id, anybody=True)
        if (author, receipt.sender) != (participant, self.roster.peers[self.index]):
            raise ProtocolError("a receipt of or for somebody else")
        if not self._is_of_group(participant, receipt.group):
            return
        sent = self._sent.get(participant)
        if sent is None or sent.digest() != receipt.digest:
            self.fail(Code.BAD_RECEIPT, f"{self.roster.peers[participant]} signed for other parts than it was sent")
            return
        self._do(phases.advance(self._phases, phases.OwnerReceipt(participant)))

    def _author(self, sealed: wire.Sealed, run_id: str, *, anybody: bool = False) -> int:
        author = self.roster.index.get(sealed.author)
        if author is None or run_id != self.run.id or not (anybody or author in self.masking_groups.contributors):
            raise ProtocolError("a statement of a secure sum by a peer that has no part in it")
        return author

    def _is_of_group(self, author: int, group: bytes) -> bool:
        if group != self.masking_groups.group:
            peer = self.roster.peers[author]
            self.fail(Code.OTHER_GROUP, f"{peer} is in another roster, or goes by other ranges, in the same attempt")
        return not self.is_over

    # --- the machine's wishes -----------------------------------------------------------------------------------------

    def fail(self, code: Code, reason: str) -> None:
        """Ends this secure sum, and with it the attempt; only the first failure counts."""
        self._do(phases.advance(self._phases, phases.Failure(code)), reason)

    def close(self) -> None:
        """Forgets the secrets. A self-mask that was not revealed before never will be."""
        self.secrets = None  # first: a thread that finds no pairs must find no self-mask either, and so make no part
        self._pairs = {}
        if self._revealing is not None:
            self._revealing.cancel()

    def _do(self, step: tuple[phases.Phases, tuple[phases.Action, ...]], reason: str = "") -> None:
        self._phases, todo = step
        for each in todo:
            match each:
                case phases.SendAck():
                    word = wire.AllKept(self.run.id, self.masking_groups.group)
                    self._say(self.index, wire.AllKeptIs(self.seal(word)))
                case phases.Reveal():
                    self._revealing = asyncio.create_task(self._reveal())
                case phases.End(code, is_spent):
                    self.close()
                    number, attempt = self.roster.round, self.roster.ballot.attempt
                    self.sink(
                        events.SecureSumEnded(
                            round=number, attempt=attempt, code=code, reason=reason, is_spent=is_spent
                        )
                    )
                    self.on_end(f"the secure sum failed ({code}): {reason}")

    async def _reveal(self) -> None:
        assert self.secrets is not None
        try:
            await self.spend()
        except StateError as error:
            self.fail(Code.TOO_LATE, f"this peer cannot note that its update is spent: {error}")
            return
        if self.is_over:
            return
        seed = self.secrets.seed
        self._say(self.index, wire.SelfMaskIs(self.seal(wire.SelfMask(self.run.id, self.masking_groups.group, seed))))
        self._do(phases.advance(self._phases, phases.Seed(self.index, seed)))
        self.on_change()

    def _say(self, author: int, statement: Statement) -> None:
        self._said.append((author, statement))
        for outbox, participant in list(self._outboxes.items()):
            self._put(outbox, participant, author, statement)

    def _put(self, outbox: "asyncio.Queue[Statement]", participant: int, author: int, statement: Statement) -> None:
        """Queues a statement, but not for its author. Self-masks go only to peers that sum the same parts."""
        is_near = self.masking_groups.is_across or participant in self.plan.neighbours(author)
        if participant != author and (is_near or not isinstance(statement, wire.SelfMaskIs)):
            outbox.put_nowait(statement)
