"""Compares this peer's history with those of other peers, and halts the peer if the run has forked.

Comparing sends nothing of its own. Every status names the digest of its sender's last record, and every record names
that of its predecessor. A digest that differs from this peer's is only a claim, so the peer then fetches the first
record in which the histories differ. `swarm.chain.forks` decides whether that record proves a fork. Each claim makes
its sender's next one wait twice as long, so a liar causes little work.

A proven fork halts the peer (`halting.py`) if it is in the current term, and one of these holds:

  - It is in one of the last `Run.kept_rounds` rounds.
  - The signers of the other record still have a quorum, so they could stop the run in any case.

Any other fork is only reported, with its evidence. Otherwise the keys of former voters, which in an open run cost
nothing and are soon thrown away, could halt a run at any later time by signing an old round again.

A peer that a fork has halted sends both records to the peers that still run, which verify them and halt too. They go as
ordinary `PushRecord` messages, which earlier releases and witnesses ignore for a round that they have committed.
"""

import asyncio
from contextlib import suppress

from swarm import events
from swarm.chain.fault_proofs import ForkProof, decode_evidence, describe_fork, encode_evidence
from swarm.chain.forks import ProvenFork, may_fork_by_design, prove_fork
from swarm.chain.position import stored_digest, stored_position
from swarm.chain.records import Record, round_of, value_digest, value_in
from swarm.chain.voter_set import sample_peers
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.round.local_peer import SHORT_CALL_S, LocalPeer
from swarm.round.monitoring.halting import HALTED
from swarm.round.replica import Replica

FIRST_PAUSE_S = 5.0
LONGEST_PAUSE_S = 600.0
MAX_REPORTED_FORKS = 8
"""Once this many forks are on file, further ones that do not halt the peer are ignored. Former voters could otherwise
displace all other evidence."""
_SEARCH_LIMIT_S = 60.0
_RECORD_LIMIT_S = 15.0
_TOLD_AT_ONCE = 8
"""A peer that halts tells this many voters and as many other peers. The rest learn of it from those, or when this peer
next sees their status."""
_NAME_PREFIX = "fork-"


class PeerBackoff:
    """Allows an action once for each peer, and again after a pause that doubles every time."""

    def __init__(self) -> None:
        self._pauses: dict[PeerId, tuple[float, float]] = {}
        """For each peer, the length of its last pause and the time at which that ends. The oldest entry is first."""

    def take_turn(self, peer: PeerId) -> bool:
        """Return whether the action is allowed now, and if so begin the next pause."""
        last_pause_s, until_s = self._pauses.get(peer, (0.0, 0.0))
        if last_pause_s and monotonic_s() < until_s:
            return False

        pause_s = min(max(2 * last_pause_s, FIRST_PAUSE_S), LONGEST_PAUSE_S)
        self._pauses.pop(peer, None)
        self._pauses[peer] = (pause_s, monotonic_s() + pause_s)
        if len(self._pauses) > wire.MAX_PEERS:
            del self._pauses[next(iter(self._pauses))]
        return True


class ForkWatch:
    """One peer's lookout for forks. Pass it every status, and every record that another peer sends."""

    def __init__(self, peer: LocalPeer, replica: Replica) -> None:
        self._peer = peer
        self._replica = replica
        self._claims = PeerBackoff()
        self._warnings = PeerBackoff()
        self._searched_peers: set[PeerId] = set()
        """The peers whose histories are being searched at the moment."""

    def compare_status(self, peer: PeerId, status: wire.Status) -> None:
        """Search a peer's history if its head is not on this peer's chain, or tell it of the fork that halts this."""
        replica = self._replica
        if status.term != replica.voter_set.term:
            return
        if replica.is_halted:
            if status.phase != HALTED and self._warnings.take_turn(peer):
                self._peer.in_background(self._send_records(peer, status.head))
        elif self._is_watching and self._contradicts(status.head, status.head_digest):
            self._begin_search(peer, status.head)

    async def compare_record(self, peer: PeerId, record: bytes) -> None:
        """Check whether a record contradicts this peer's history, and if so whether that proves a fork.

        Raises:
            ProtocolError: The record is malformed.
        """
        round_number = round_of(record)
        if not self._is_watching or round_number > self._replica.round:
            return
        if self._contradicts(round_number - 1, value_in(record).previous):
            self._begin_search(peer, round_number - 1)
        elif self._contradicts(round_number, _digest_of(record)) and self._claims.take_turn(peer):
            await self._examine(record)

    @property
    def _is_watching(self) -> bool:
        """Whether a fork would be news. During a restart, the stored chain is about to be replaced."""
        replica = self._replica
        return not (replica.is_halted or replica.is_restart_due or may_fork_by_design(replica.run))

    def _contradicts(self, round_number: int, digest: bytes) -> bool:
        """Return whether this peer has committed that round with another digest."""
        head = self._replica.head
        if not 1 <= round_number <= head.round:
            return False
        if round_number == head.round:
            return digest != head.record_digest
        return stored_digest(self._replica.store.load_record, round_number) not in (None, digest)

    # --- finding the other record -------------------------------------------------------------------------------------

    def _begin_search(self, peer: PeerId, differing_round: int) -> None:
        """Search a peer's history in the background, unless it is too soon or another search is in the way."""
        # One voter and one other peer are searched at a time, so that no crowd of strangers can hide a voter's claim.
        voters = self._replica.voter_set.voters
        is_busy = any((other in voters) == (peer in voters) for other in self._searched_peers)
        if not is_busy and self._claims.take_turn(peer):
            self._searched_peers.add(peer)
            self._peer.in_background(self._search(peer, differing_round))

    async def _search(self, peer: PeerId, differing_round: int) -> None:
        try:
            async with asyncio.timeout(_SEARCH_LIMIT_S):
                record = await self._fetch_first_differing(peer, differing_round)
        except StreamLostError, ProtocolError, TimeoutError:
            return  # a true claim will come again
        finally:
            self._searched_peers.discard(peer)
        if record is not None:
            await self._examine(record)

    async def _fetch_first_differing(self, peer: PeerId, differing_round: int) -> bytes | None:
        """Return a peer's unverified record that differs from this peer's but has the same predecessor, if it has one.

        Forks are usually recent, so the search steps back by doubling distances until bisection is faster. Whatever the
        peer answers, the number of requests is logarithmic in the length of the chain.
        """
        shared_round = 0
        distance = 0
        while shared_round < differing_round:
            middle = (shared_round + differing_round + 1) // 2
            round_number = max(differing_round - distance, middle)
            request = wire.GetRecords(round_number, count=1)
            answer = await self._peer.caller.ask(peer, request, wire.RecordIs, wire.MAX_CONTROL_BYTES, _RECORD_LIMIT_S)

            if not self._contradicts(round_number, _digest_of(answer.record)):
                shared_round = round_number
            elif self._contradicts(round_number - 1, value_in(answer.record).previous):
                differing_round = round_number - 1
            else:
                return answer.record
            distance = 2 * distance + 1
        return None

    # --- acting on a fork ---------------------------------------------------------------------------------------------

    async def _examine(self, other_record: bytes) -> None:
        """If a record and this peer's own of the same round prove a fork, keep the evidence, and halt or warn."""
        replica = self._replica
        load_record = replica.store.load_record
        run = replica.run.genesis
        try:
            round_number = round_of(other_record)
            if not self._is_watching or not 1 <= round_number <= replica.head.round:
                return
            own_record = load_record(round_number)
            position = stored_position(run, load_record, round_number - 1)
            if own_record is None or position is None:
                return
            fork = prove_fork(run, position, own_record, other_record)
            evidence = encode_evidence(run, load_record, round_number, ForkProof((own_record, other_record)))
        except ProtocolError:
            return  # an honest peer that has yet to hear of a restart also sends such records

        name = f"{_NAME_PREFIX}term-{fork.term}-round-{fork.round}"
        summary = describe_fork(fork).summary
        if self._must_halt_for(fork):
            await replica.halt(name, evidence, summary, round_number=fork.round)
            self._peer.in_background(self._tell_others())
        else:
            await self._report_old_fork(name, evidence, fork.round, summary)

    def _must_halt_for(self, fork: ProvenFork) -> bool:
        """Apply the rule in the module's docstring to a fork whose second record is the other peer's."""
        replica = self._replica
        if fork.term != replica.voter_set.term:
            return False
        is_recent = replica.head.round - fork.round < replica.run.kept_rounds
        return is_recent or replica.voter_set.has_quorum(fork.second.signers)

    async def _report_old_fork(self, name: str, evidence: bytes, round_number: int, summary: str) -> None:
        store = self._replica.store
        with suppress(StateError):  # the fork is examined again when it is next claimed
            known = {*store.evidence_names(), *store.load_halt_markers()}
            known_forks = [other for other in known if other.startswith(_NAME_PREFIX)]
            if name in known or len(known_forks) >= MAX_REPORTED_FORKS:
                return
            await store.save_evidence(name, evidence)
            reason = f"{summary}. This fork is too old to halt the run"
            self._peer.sink(events.EvidenceKept(round=round_number, reason=reason, evidence=name))

    # --- telling other peers ------------------------------------------------------------------------------------------

    async def _tell_others(self) -> None:
        """Ask some peers for their status, which makes a halted peer send its records to those that need them."""
        if not self._replica.is_halted:
            return
        me = self._peer.me
        voters = self._replica.voter_set.peers - {me}
        others = self._peer.announced().keys() - voters - {me}
        chosen = [*sample_peers(sorted(voters), _TOLD_AT_ONCE, me), *sample_peers(sorted(others), _TOLD_AT_ONCE, me)]
        await asyncio.gather(*map(self._ask_and_compare, chosen))

    async def _ask_and_compare(self, peer: PeerId) -> None:
        caller = self._peer.caller
        status = await caller.try_ask(peer, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, SHORT_CALL_S)
        if status is not None:
            self.compare_status(peer, status)

    async def _send_records(self, peer: PeerId, their_head: int) -> None:
        """Send both records of the fork that has halted this peer, if a fork has."""
        name = self._replica.halting.evidence_name
        if name is None or not name.startswith(_NAME_PREFIX):
            return
        try:
            evidence = decode_evidence(self._replica.store.load_evidence(name) or b"")
        except ProtocolError, StateError:
            return  # the file is not written yet, or the operator has moved it

        # A peer that lacks the round would adopt whichever record came first. It gets both once it has caught up.
        match evidence.proof:
            case ForkProof(records) if their_head >= evidence.round:
                for record in records:
                    await self._peer.push([peer], wire.PushRecord(record))
            case _:
                pass


def _digest_of(record: bytes) -> bytes:
    return value_digest(wire.decode(record, Record).value)
