"""Exchanges evidence about ledgers: after each round, a peer shows its signed tree head and its receipts to others.

A *tree head* states the size and Merkle root of a peer's ledger, and a *receipt* confirms which messages (frames) have
arrived from another peer. The peer that is shown a head keeps it, and so acts as the *notary* of the ledger's owner:

    owner  -> notary   ShowHead(the new head, receipts for the notary's frames)
    notary -> owner    ProveHead(size of the head that the notary knows, receipts for the owner's frames)
    owner  -> notary   HeadProof(consistency proof between the two heads)

A head that does not extend the known one is a fork. The notary emits an event and keeps both heads on disk, but refuses
or bans nobody because of it. Rounds never wait for this exchange.

An owner that was restored from a backup has lost the entries under the known head. It first declares that *gap* in its
ledger (`swarm.node.restore_recovery`), and then answers `HeadIsLost` instead of a proof. The notary keeps both heads,
so an audit refutes any ledger that does not declare the gap. A notary before 0.11 would report a fork, so it gets no
answer, and keeps the new head as an unproven one.
"""

import asyncio
import math
from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

from swarm import events
from swarm.chain.voter_set import sample_peers
from swarm.clock import WallClock, monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.sovereignty.gaps import Gap
from swarm.sovereignty.heads import OwnHeads
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.notary import Notary, describe_fork
from swarm.sovereignty.receipts import MAX_RECEIPTS_PER_FRAME, Receipts
from swarm.sovereignty.signed import MAX_RECEIPT_BYTES, Signed, TreeHead

MAX_NOTARIES_PER_ROUND = 16
"""The number of peers that are shown each head. They are drawn anew in every round, so an owner cannot keep showing two
different histories to two groups of peers."""
MIN_INTERVAL_S = 2.0
"""Rounds that end sooner than this after a head share the next one, which covers all their entries and frames. An
exchange costs a third as much as the round of a small model."""
CALL_LIMIT_S = 10.0
_ASK_LIMIT_S = 3.0
LAST_CALL_LIMIT_S = 0.4
"""The time limit for showing the last head when a peer leaves, which means that only fast peers see it."""
MAX_PROOF_BYTES = 8 * wire.KIB
MAX_EVIDENCE_BYTES = MAX_RECEIPTS_PER_FRAME * (MAX_RECEIPT_BYTES + wire.KIB)


@dataclass(kw_only=True, eq=False)
class EvidenceExchange:
    """One peer's side of the exchange, as owner and as notary. Its methods raise `StateError` if the disk fails."""

    run_id: str
    identity: Identity
    ledger: Ledger
    folder: Path
    sink: events.Sink
    wall_clock: WallClock

    def __post_init__(self) -> None:
        """Open the heads and receipts in the state folder.

        Raises:
            StateError: The files cannot be used, or the ledger is not the one that this peer has signed.
        """
        self._heads = OwnHeads(self.folder, self.identity, self.run_id, self.ledger)
        self._notary = Notary(self.folder)
        self._receipts = Receipts(self.folder, self.identity, self.run_id)
        self._me = self.identity.peer_id
        self._peers: tuple[PeerId, ...] = ()
        """The peers that will be shown the next head."""
        self._is_due = asyncio.Event()

        self._head_at_start = next((head for _, head in self._heads.newest_first()), None)
        self._round = self.signed_round
        self._gaps: tuple[Gap, ...] = ()
        self._lost_heads: list[TreeHead] = []
        """This peer's own heads that its ledger does not match, and that no declared gap explains yet."""
        self.has_lost_head = asyncio.Event()
        """Set while there is such a head."""
        self.signs_receipts = True
        """Whether receipts are signed. While it is false, frames wait in the inbox."""

    # --- as the ledger's owner ----------------------------------------------------------------------------------------

    def round_ended(self, round_number: int, peers: Collection[PeerId]) -> None:
        """Schedule a new head to be shown to a sample of `peers`."""
        candidates = sorted(set(peers) - {self._me})
        self._round = round_number
        self._peers = tuple(sample_peers(candidates, MAX_NOTARIES_PER_ROUND, f"{self._me}/{round_number}"))
        self._is_due.set()

    async def run(self, caller: Caller) -> None:
        """Sign and show a head whenever one is due, until cancelled."""
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            next_head_s = monotonic_s() + MIN_INTERVAL_S
            await self._show_all(caller, CALL_LIMIT_S)
            await asyncio.sleep(max(0.0, next_head_s - monotonic_s()))

    async def finish(self, caller: Caller) -> None:
        """Sign and show one last head before this peer leaves."""
        await self._show_all(caller, LAST_CALL_LIMIT_S)

    async def _show_all(self, caller: Caller, limit_s: float) -> None:
        head = await self._heads.sign(self._round, self.wall_clock())
        if head is not None:
            await asyncio.gather(*(self._show(caller, peer, head, limit_s) for peer in self._peers))

    async def _show(self, caller: Caller, peer: PeerId, head: Signed, limit_s: float) -> None:
        """Show a head to one notary, and prove that it is consistent with the one that the notary knows."""
        receipts = self._countersign(peer)
        try:
            async with asyncio.timeout(limit_s):
                with closing(await caller.open(peer, wire.ShowHead(head, receipts), limit_s)) as stream:
                    reply = await stream.receive(wire.ProveHead | wire.Refusal, MAX_EVIDENCE_BYTES)
                    if not isinstance(reply, wire.ProveHead):
                        return
                    self._receipts.mark_delivered(peer)
                    self._keep_receipts(stream.remote, reply.receipts)

                    answer = self._answer_challenge(reply, TreeHead.read(head))
                    if answer is not None:
                        await stream.send(answer)
        except StreamLostError, ProtocolError, TimeoutError:
            return  # No retry is needed, because the next round's head covers everything that this one does.

    def _answer_challenge(self, challenge: wire.ProveHead, head: TreeHead) -> wire.HeadProof | wire.HeadIsLost | None:
        """Return the answer to a notary, or None if it knows a head that may be lost and cannot be told so.

        Raises:
            ProtocolError: The notary's head is not one of this peer.
        """
        if challenge.head is not None:
            known = self._read_own_head(challenge.head)
            if self._is_lost(known):
                gap = self._explain(known)
                return None if gap is None else wire.HeadIsLost(gap.kept_entries)
        elif challenge.size and not self._is_surely_intact(challenge.size):
            return None
        old_size, new_size = sorted((challenge.size, head.size))
        return wire.HeadProof(tuple(self.ledger.proof(old_size, new_size)))

    def _is_surely_intact(self, size: int) -> bool:
        """Return whether a notary's head, of which only the size is known, cannot be a lost one."""
        if any(size > gap.kept_entries for gap in self._gaps):
            return False
        return self._heads.has_signed(size)

    # --- as the owner of a restored ledger ----------------------------------------------------------------------------

    @property
    def signed_round(self) -> int:
        """The last round after which an earlier process signed a head, or 0."""
        return 0 if self._head_at_start is None else self._head_at_start.round

    def set_gaps(self, gaps: tuple[Gap, ...]) -> None:
        """Take note of the gaps that the ledger declares."""
        self._gaps = gaps
        if gaps:
            # The lost receipts are fewer than the milliseconds since 1970, or since any earlier gap.
            self._receipts.min_number = round(gaps[-1].until_s * 1000)

    async def ask_for_own_heads(self, caller: Caller, notaries: Sequence[PeerId]) -> bool:
        """Compare the ledger with the newest head that each notary keeps of it. Return whether any has answered."""
        request = wire.GetOwnHead()
        calls = [caller.try_ask(peer, request, wire.OwnHeadIs, MAX_PROOF_BYTES, _ASK_LIMIT_S) for peer in notaries]
        answers = await asyncio.gather(*calls)
        for answer in answers:
            if answer is not None and answer.head is not None:
                with suppress(ProtocolError):  # Only this peer's own signature proves anything.
                    head = self._read_own_head(answer.head)
                    if self._is_lost(head):
                        self._explain(head)
        return any(answer is not None for answer in answers)

    async def declare_gap(self, joined_round: int) -> Gap:
        """Write a gap durably into the ledger, which explains all lost heads that are known.

        Args:
            joined_round: The last round that the lost history has joined according to the records, or 0.
        """
        lost_heads = self._lost_heads
        kept = self._head_at_start
        if lost_heads:
            # This peer may already have signed heads since the restore, but none before the lost ones.
            oldest = min(lost_heads, key=lambda head: head.size)
            own_heads = (head for _, head in self._heads.newest_first())
            kept = next((head for head in own_heads if head.size < oldest.size and head.at <= oldest.at), None)

        first_round = 1 if kept is None else kept.round + 1
        last_round = max([joined_round, *(head.round for head in lost_heads)])
        # The clock may have gone back with the restore.
        until_s = max([self.wall_clock(), *(head.at for head in lost_heads)])
        gap = Gap(
            kept_entries=0 if kept is None else kept.size,
            signed_entries=max((head.size for head in lost_heads), default=0),
            first_round=min(first_round, last_round),
            last_round=last_round,
            since_s=0.0 if kept is None else math.floor(kept.at * 1000) / 1000,
            until_s=math.ceil(until_s * 1000) / 1000,
        )
        self.ledger.note(b"", gap.line)
        await self.ledger.grow()

        self.set_gaps((*self._gaps, gap))
        self._lost_heads = []
        self.has_lost_head.clear()
        return gap

    def _read_own_head(self, signed: Signed) -> TreeHead:
        head = TreeHead.read(signed)
        if signed.author != self._me or head.run_id != self.run_id:
            raise ProtocolError("a tree head of another peer, or of another run")
        return head

    def _is_lost(self, head: TreeHead) -> bool:
        return self.ledger.root(head.size) != head.root

    def _explain(self, lost: TreeHead) -> Gap | None:
        """Return the declared gap that a lost head belongs to. If there is none, keep the head for `declare_gap`."""
        gap = next((gap for gap in self._gaps if gap.covers(lost)), None)
        if gap is None and lost not in self._lost_heads:
            self._lost_heads.append(lost)
            self.has_lost_head.set()
        return gap

    # --- as a notary --------------------------------------------------------------------------------------------------

    async def serve(self, stream: AuditedStream, request: wire.ShowHead | wire.GetOwnHead) -> None:
        """Check and keep the head and the receipts that another peer shows, or tell it which head is kept.

        Raises:
            ProtocolError: The head or a receipt is invalid, or this peer has no space for another peer's heads.
            StreamLostError: The other peer has gone before it was asked for a proof.
        """
        owner = stream.remote
        if isinstance(request, wire.GetOwnHead):
            await stream.send(wire.OwnHeadIs(self._notary.known_signed(owner)))
            return

        head = TreeHead.read(request.head)
        if request.head.author != owner or head.run_id != self.run_id:
            raise ProtocolError("a tree head of another peer, or of another run")
        if not self._notary.has_room(owner):
            raise ProtocolError("more notarised peers than are kept here")
        self._keep_receipts(owner, request.receipts)

        known = self._notary.known(owner)
        known_size = 0 if known is None else known.size
        await stream.send(wire.ProveHead(known_size, self._countersign(owner), self._notary.known_signed(owner)))
        try:
            async with asyncio.timeout(CALL_LIMIT_S):
                answer = await stream.receive(wire.HeadProof | wire.HeadIsLost, MAX_PROOF_BYTES)
        except TimeoutError, StreamLostError:
            # The head is signed, so it binds its author even if the proof is withheld.
            self._notary.keep_unproven(request.head)
            return
        self._receipts.mark_delivered(owner)

        is_gap = isinstance(answer, wire.HeadIsLost) and 0 <= answer.kept_entries < known_size
        if is_gap and self._notary.keep_after_gap(request.head, head):
            self.sink(events.LedgerGapDeclared(peer=owner, kept_entries=answer.kept_entries, known_entries=known_size))
            return

        proof: Sequence[bytes] = answer.hashes if isinstance(answer, wire.HeadProof) else ()
        fork = None if known is None else describe_fork(known, head, proof)
        if fork is None:
            self._notary.keep(request.head, head)
            return
        is_first_fork = self._notary.keep_fork(request.head)
        if is_first_fork:
            self.sink(events.LedgerForked(peer=owner, known_entries=known_size, shown_entries=head.size, reason=fork))

    # --- receipts -----------------------------------------------------------------------------------------------------

    def _countersign(self, peer: PeerId) -> tuple[Signed, ...]:
        assert self.ledger.inbox is not None, "evidence needs a ledger that is kept"
        if not self.signs_receipts:
            return ()
        return self._receipts.countersign(self.ledger.inbox, peer, self.wall_clock())

    def _keep_receipts(self, author: PeerId, receipts: Sequence[Signed]) -> None:
        if len(receipts) > MAX_RECEIPTS_PER_FRAME or any(receipt.author != author for receipt in receipts):
            raise ProtocolError("receipts of another peer, or more than go at once")
        for receipt in receipts:
            # Each frame that was sent has a ledger entry, so the ledger's size bounds what receipts can cover.
            lost_entries = sum(gap.signed_entries for gap in self._gaps)
            self._receipts.keep(receipt, self.ledger.size + lost_entries)
