"""Exchanges evidence about ledgers: after each round, a peer shows its signed tree head and its receipts to others.

A *tree head* states the size and Merkle root of a peer's ledger, and a *receipt* confirms which messages (frames) have
arrived from another peer. The peer that is shown a head keeps it, and so acts as the *notary* of the ledger's owner:

    owner  -> notary   ShowHead(the new head, receipts for the notary's frames)
    notary -> owner    ProveHead(size of the head that the notary knows, receipts for the owner's frames)
    owner  -> notary   HeadProof(consistency proof between the two heads)

A head that does not extend the known one is a fork. The notary emits an event and keeps both heads on disk, but refuses
or bans nobody because of it. Rounds never wait for this exchange.
"""

import asyncio
from collections.abc import Collection, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from swarm import events
from swarm.chain.voter_set import sample_peers
from swarm.clock import WallClock
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.sovereignty.heads import OwnHeads
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.notary import Notary, describe_fork
from swarm.sovereignty.receipts import MAX_RECEIPTS_PER_FRAME, Receipts
from swarm.sovereignty.signed import MAX_RECEIPT_BYTES, Signed, TreeHead

MAX_NOTARIES_PER_ROUND = 16
"""The number of peers that are shown each head. They are drawn anew in every round, so an owner cannot keep showing two
different histories to two groups of peers."""
CALL_LIMIT_S = 10.0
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
        self._round = 0
        self._peers: tuple[PeerId, ...] = ()
        """The peers that will be shown the next head."""
        self._is_due = asyncio.Event()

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
            await self._show_all(caller, CALL_LIMIT_S)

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

                    old_size, new_size = sorted((reply.size, TreeHead.read(head).size))
                    await stream.send(wire.HeadProof(tuple(self.ledger.proof(old_size, new_size))))
        except (StreamLostError, ProtocolError, TimeoutError):
            return  # No retry is needed, because the next round's head covers everything that this one does.

    # --- as a notary --------------------------------------------------------------------------------------------------

    async def serve(self, stream: AuditedStream, request: wire.ShowHead) -> None:
        """Check and keep the head and the receipts that another peer shows.

        Raises:
            ProtocolError: The head or a receipt is invalid, or this peer has no space for another peer's heads.
            StreamLostError: The other peer has gone before it was asked for a proof.
        """
        owner = stream.remote
        head = TreeHead.read(request.head)
        if request.head.author != owner or head.run_id != self.run_id:
            raise ProtocolError("a tree head of another peer, or of another run")
        if not self._notary.has_room(owner):
            raise ProtocolError("more notarised peers than are kept here")
        self._keep_receipts(owner, request.receipts)

        known = self._notary.known(owner)
        known_size = 0 if known is None else known.size
        await stream.send(wire.ProveHead(known_size, self._countersign(owner)))
        try:
            async with asyncio.timeout(CALL_LIMIT_S):
                proof = await stream.receive(wire.HeadProof, MAX_PROOF_BYTES)
        except (TimeoutError, StreamLostError):
            # The head is signed, so it binds its author even if the proof is withheld.
            self._notary.keep_unproven(request.head)
            return
        self._receipts.mark_delivered(owner)

        fork = None if known is None else describe_fork(known, head, proof.hashes)
        if fork is None:
            self._notary.keep(request.head, head)
            return
        is_first_fork = self._notary.keep_fork(request.head)
        if is_first_fork:
            self.sink(events.LedgerForked(peer=owner, known_entries=known_size, shown_entries=head.size, reason=fork))

    # --- receipts -----------------------------------------------------------------------------------------------------

    def _countersign(self, peer: PeerId) -> tuple[Signed, ...]:
        assert self.ledger.inbox is not None, "evidence needs a ledger that is kept"
        return self._receipts.countersign(self.ledger.inbox, peer, self.wall_clock())

    def _keep_receipts(self, author: PeerId, receipts: Sequence[Signed]) -> None:
        if len(receipts) > MAX_RECEIPTS_PER_FRAME or any(receipt.author != author for receipt in receipts):
            raise ProtocolError("receipts of another peer, or more than go at once")
        for receipt in receipts:
            # Each frame that was sent has a ledger entry, so the ledger's size bounds what receipts can cover.
            self._receipts.keep(receipt, self.ledger.size)
