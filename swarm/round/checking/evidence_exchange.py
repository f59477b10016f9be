"""Passes the evidence of a committed forgery from a halted peer to those that still run, so that they halt too.

An accusation (`convictions.py`) reaches only the peers that check an attempt and are online at that moment. All others
learn of the forgery here: volunteers, newcomers, and peers that were late or have been restarted. They cannot recompute
a mean themselves, because its owner shows the inputs only briefly, and only within the roster.

A running peer sees in the DHT that another has halted, fetches the file, and verifies it. The file contains one chunk
of several updates. Unless those are masked, it goes only to peers of the same roster and region, which could have
received them as owners.
"""

import asyncio
from contextlib import closing, suppress

from swarm.chain.fault_proofs import MAX_FILE_BYTES
from swarm.charter import passport as passports
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.transport import StreamLostError
from swarm.round.checking.convictions import Convictions
from swarm.round.checking.examination import ProvenForgery, prove_forgery
from swarm.round.local_peer import LocalPeer
from swarm.round.monitoring.fork_watch import PeerBackoff
from swarm.round.monitoring.halting import HALTED
from swarm.round.replica import Replica
from swarm.sovereignty.permit import Denied

_PIECE_BYTES = 256 * wire.KIB
_FRAME_LIMIT_S = 15.0
_DOWNLOAD_LIMIT_S = 600.0
_MAX_DOWNLOADS = 2
"""This bounds the memory, while one slow liar still cannot block the download from an honest peer."""
_NOT_SHOWN = wire.Refusal("not_kept", "this peer has no evidence of a forgery that it may show to you now")


class EvidenceExchange:
    """Both sides of the exchange, for one peer."""

    def __init__(self, peer: LocalPeer, replica: Replica, convictions: Convictions) -> None:
        self._peer = peer
        self._replica = replica
        self._convictions = convictions
        self._requests = PeerBackoff()
        self._answers = PeerBackoff()
        self._downloading: set[PeerId] = set()
        self._served: tuple[str, bytes, ProvenForgery] | None = None
        """The name and the content of the file that was served last, and what it proves."""

    # --- a running peer -----------------------------------------------------------------------------------------------

    def ask_halted_peers(self) -> None:
        """Fetch evidence in the background from peers that announce a halt. Call this periodically."""
        replica = self._replica
        if replica.is_halted or replica.voter_set.faults or not replica.run.verifies_means:
            return
        for peer, announcement in self._peer.announced().items():
            if announcement.phase != HALTED or peer == self._peer.me:
                continue
            has_room = peer not in self._downloading and len(self._downloading) < _MAX_DOWNLOADS
            if has_room and self._is_worth_asking(announcement) and self._requests.take_turn(peer):
                self._downloading.add(peer)
                self._peer.in_background(self._fetch_and_judge(peer))

    def _is_worth_asking(self, announcement: wire.Announcement) -> bool:
        """Return whether a peer votes or is admitted. Any number of strangers could claim to have halted."""
        if announcement.peer in self._replica.voter_set.peers:
            return True
        passport = passports.decode(announcement.passport).payload
        return passport.member != OPEN_MEMBER

    async def _fetch_and_judge(self, peer: PeerId) -> None:
        try:
            # A peer that is still halted is asked again later.
            with suppress(StreamLostError, ProtocolError, StateError, TimeoutError):
                async with asyncio.timeout(_DOWNLOAD_LIMIT_S):
                    evidence = await self._download(peer)
                await self._convictions.judge_evidence(evidence)
        finally:
            self._downloading.discard(peer)

    async def _download(self, peer: PeerId) -> bytes:
        with closing(await self._peer.caller.open_bulk(peer, wire.GetEvidence(), _FRAME_LIMIT_S)) as stream:
            async with asyncio.timeout(_FRAME_LIMIT_S):
                answer = await stream.receive(wire.EvidenceFollows | wire.Refusal, wire.MAX_REQUEST_BYTES)
            if isinstance(answer, wire.Refusal) or not 0 < answer.size_bytes <= MAX_FILE_BYTES:
                raise ProtocolError("it shows no evidence")

            evidence = bytearray()
            for _ in range(0, answer.size_bytes, _PIECE_BYTES):
                async with asyncio.timeout(_FRAME_LIMIT_S):
                    piece = await stream.receive(wire.InputData, _PIECE_BYTES + wire.MAX_CHUNK_OVERHEAD_BYTES)
                evidence += piece.data
            return bytes(evidence)

    # --- a halted peer ------------------------------------------------------------------------------------------------

    async def serve(self, stream: AuditedStream, region: str) -> None:
        """Send the evidence of the forgery that has halted this peer, if the asking peer in `region` may read it."""
        loaded = self._load_own_evidence() if self._answers.take_turn(stream.remote) else None
        if loaded is None:
            await stream.send(_NOT_SHOWN)
            return

        evidence, forgery = loaded
        if forgery.shows_updates and stream.remote not in forgery.roster.index:
            await stream.send(_NOT_SHOWN)
            return
        permit = self._peer.gate.check_inputs(
            members=forgery.fewest_members,
            recipient=stream.remote,
            recipient_region=region,
            round_number=forgery.roster.round,
        )
        if isinstance(permit, Denied):
            await stream.send(_NOT_SHOWN)
            return

        await stream.send(wire.EvidenceFollows(len(evidence)))
        for start in range(0, len(evidence), _PIECE_BYTES):
            await stream.send(wire.InputData(memoryview(evidence)[start : start + _PIECE_BYTES]), permit)

    def _load_own_evidence(self) -> tuple[bytes, ProvenForgery] | None:
        """Return the file that has halted this peer and the forgery in it, or None if no forgery has halted it."""
        name = self._replica.halting.evidence_name
        if name is None:
            self._served = None
            return None
        if self._served is None or self._served[0] != name:
            try:
                store = self._replica.store
                evidence = store.load_evidence(name) or b""
                self._served = (name, evidence, prove_forgery(self._replica.run, store.load_record, evidence))
            except ProtocolError, StateError:
                return None  # it is about a fork, is not written yet, or was moved away
        _, evidence, forgery = self._served
        return evidence, forgery
