"""Plans and delivers the restart of a run that has lost its quorum. This is `tapestry run recover`.

A *restart* is a document, signed by the founders, that names the last record that counts and the new voters. Each one
has a number, its *term*, and peers follow the highest term that they know.

The founder need not run a peer. The records are verified from the charter onwards (`visitor_chain.py`), but no weights
are downloaded. To show that it holds a state, a peer sends just the hashes of its pieces, whose Merkle root must match
the record.
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import closing, suppress
from dataclasses import dataclass

from msgspec.structs import replace

from swarm.chain.position import ChainPosition
from swarm.chain.restarts import ballot_term, next_term, read_restart
from swarm.chain.voter_set import VoterSet, sample_peers
from swarm.charter.admission import may_vote
from swarm.charter.restart import Restart, new_restart
from swarm.charter.rules import OPEN_MEMBER
from swarm.clock import monotonic_s
from swarm.errors import NetworkError, ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.observer.entrance import ASK_LIMIT_S, Entrance
from swarm.observer.restart_documents import listed_by_recovery
from swarm.observer.visitor_chain import BOOTSTRAP, VisitorChain
from swarm.round.monitoring.halting import HALTED
from swarm.storage.documents import DocumentStore
from swarm.sync.download_slots import BUSY
from swarm.vector.digest import merkle_root_async

_POLLS = 3
"""A voter counts as lost if it is silent in this many polls."""
_PAUSE_S = 2.0
_MAX_ASKED = 64
_DELIVERY_S = 60.0


@dataclass(frozen=True)
class RecoveryPlan:
    """An unsigned restart, and what it gives up."""

    restart: Restart
    lost_voters: tuple[PeerId, ...]
    lost_rounds: int
    """The number of later rounds that some node claims. The lost voters may have committed more."""


class Recovery:
    """A command's session with a run that it restarts. Call `plan`, have the founders sign, and then `deliver`."""

    def __init__(self, entrance: Entrance, report: Callable[[str], None], without: Collection[PeerId] = ()) -> None:
        """Prepare the visit.

        Args:
            report: receives the current activity, for a progress display.
            without: peers that count as absent even if they are online.
        """
        self._entrance = entrance
        self._run = entrance.run
        self._seeds = [peer for peer in entrance.seeds if peer not in without]
        self._announced = {peer: entry for peer, entry in entrance.announcements.items() if peer not in without}
        self._report = report
        self._chain = VisitorChain(entrance.run.genesis, entrance.caller, report, entrance.records)

    async def plan(self, *, anyway: bool = False) -> RecoveryPlan:
        """Plan a restart from the newest record whose state a reachable peer holds.

        Raises:
            StateError: rounds are still being committed, or voters with a quorum answer and `anyway` is not set.
            NetworkError: no dialable peer with a state answers, or in a public run no admitted one.
        """
        voter_set = await self._confirm_quorum_is_lost(anyway=anyway)
        statuses = self._chain.source_peers
        staying = [peer for peer, status in statuses.items() if self._may_stay(peer, status)]

        self._report("looking for the newest state")
        position = await self._find_newest_state(staying)
        dialable = [peer for peer in staying if peer not in self._announced or self._announced[peer].dialable]
        if position is None or not dialable:
            raise NetworkError(
                "no peer that others can dial answers with the model: start one that took part, with its state folder "
                "and an open port, and give an invite to it"
            )

        candidates = [peer for peer in dialable if may_vote(self._run.charter, self._member_of(peer))]
        if not candidates:
            raise NetworkError(
                "only volunteers answer, and they do not vote in this run: start an admitted peer with an open port, "
                "or admit such a volunteer with `tapestry run trust`. Nothing was changed"
            )

        new_voters = sorted(candidates, key=lambda peer: self._rank(peer, position))
        if self._run.charter.quorum.kind == "committee":
            # A sole voter cannot get stuck waiting for another. The next record elects a full committee.
            new_voters = new_voters[:1]
        restart = new_restart(
            self._run.genesis.charter,
            term=next_term(self._run, voter_set.term),
            round_number=position.round,
            record=position.digest.hex(),
            voting_peers=[(self._entrance.member_of(peer), peer) for peer in new_voters],
            witnesses=sorted(voter_set.witnesses.intersection(statuses).difference(new_voters)),
        )
        documents = await self._entrance.read_documents(self._chain, sorted(statuses)[:_MAX_ASKED])
        restart = replace(restart, documents=listed_by_recovery(documents, position.rules, position.round + 1))
        # A request may have reached only this command, or a peer that is gone when the last founder has signed.
        await self._entrance.push_documents(documents, restart.peers)
        interrupted = self._chain.pending_restart
        if interrupted is not None:  # A retraining that has lost its voters keeps its end.
            restart = replace(restart, finish_from=interrupted.finish_from)

        # An announcement names the round that its peer is working on, which is one after its last committed round.
        claimed_rounds = [status.head for status in statuses.values()]
        claimed_rounds += [announcement.round - 1 for announcement in self._announced.values()]
        lost_rounds = max(self._chain.end.round, *claimed_rounds) - position.round
        lost_voters = tuple(sorted(voter_set.voters.difference(statuses)))
        return RecoveryPlan(restart, lost_voters, lost_rounds)

    async def deliver(self, document: bytes) -> list[PeerId]:
        """Hand a signed restart to all peers that answered, until its voters follow it. Return all that do by then.

        Raises:
            NetworkError: its voters do not follow it in time.
            StateError: nobody has a document that it lists.
        """
        self._report("handing the restart to the peers")
        restart = read_restart(document, self._run)
        deadline_s = monotonic_s() + _DELIVERY_S + self._run.vector_transfer_s  # a voter may have to catch up first
        limit_s = ASK_LIMIT_S + self._run.state_pass_s
        # The last of several founders to sign delivers without having planned, and so has not dialled anybody.
        await self._entrance.dial(restart.peers)
        documents = await self._find_listed_documents(restart)
        following = set[PeerId]()

        async def push_to(peer: PeerId) -> None:
            """Send the restart, give the peer a moment to apply it, and note whether it has."""
            await self._entrance.ask(peer, wire.PushRestarts((document,)), wire.Missing, limit_s)
            await asyncio.sleep(_PAUSE_S / 2)
            status = await self._entrance.ask(peer, wire.GetStatus(), wire.Status, limit_s)
            if status is not None and status.term >= ballot_term(self._run, restart):
                following.add(peer)

        while not following.issuperset(restart.peers):
            if monotonic_s() > deadline_s:
                missing = min(set(restart.peers) - following)
                raise NetworkError(f"the new voter {missing} has not taken the restart: run this command again")
            remaining = sorted({*restart.peers, *self._chain.source_peers} - following)
            await asyncio.gather(*map(push_to, remaining))
        # Only now do the voters prefer a listed request to a rival that they have got first.
        await self._entrance.push_documents(documents, restart.peers)
        return sorted(following)

    async def _find_listed_documents(self, restart: Restart) -> DocumentStore:
        """Return the documents that the new voters need for their first record. Raises StateError if one is gone."""
        holders = {*restart.peers, *self._seeds}
        documents = await self._entrance.read_documents(self._chain, sorted(holders))
        if len(documents.with_digests(restart.documents)) < len(restart.documents):
            raise StateError(
                "this restart includes a request that is void, or that no peer has any more. Nothing was changed: "
                "begin again with `tapestry run recover`"
            )
        return documents

    async def _confirm_quorum_is_lost(self, *, anyway: bool) -> VoterSet:
        """Poll the run several times, and return the open round's voters. Raises StateError if it needs no restart."""
        chain = self._chain
        voter_set = VoterSet.genesis(self._run.genesis)
        asked = self._choose_peers_to_ask()

        for poll in range(_POLLS):
            self._report(f"asking the run's peers and voters, try {poll + 1} of {_POLLS}")
            await asyncio.sleep(_PAUSE_S if poll else 0.0)
            previous_digest = chain.end.digest
            banned = voter_set.withdrawn(self._run.rules)
            await self._entrance.follow(chain, sorted((asked | voter_set.voters) - banned))
            # Earlier polls may just be catching up. A new record in the last one shows that the run is alive.
            if poll == _POLLS - 1 and chain.end.digest != previous_digest:
                raise StateError(f"the run still has its quorum: round {chain.end.round} is new. Nothing was changed")

            voter_set = chain.voters
            answering = self._answering_participants(voter_set)
            if not anyway and self._can_commit(voter_set, answering):
                answering_voters = answering & voter_set.voters
                raise StateError(
                    f"the run still has its quorum: {len(answering_voters)} of {len(voter_set.voters)} voters "
                    f"answer after round {chain.end.round}. Nothing was changed; `tapestry watch` shows what it waits "
                    "for. If they answer and never vote, add --anyway"
                )
        return voter_set

    def _choose_peers_to_ask(self) -> set[PeerId]:
        """Return the invite's nodes, the peer that announces the highest round, and samples of the others."""
        present = sorted(peer for peer, entry in self._announced.items() if entry.phase != "leaving")
        furthest = sorted(present, key=lambda peer: self._announced[peer].round)[-1:]
        salt = self._entrance.caller.peer_id
        # The few admitted peers may be the only possible voters, and a sample of a large run would miss them.
        admitted = [peer for peer in present if self._member_of(peer) != OPEN_MEMBER]
        sampled = [*sample_peers(admitted, _MAX_ASKED, salt), *sample_peers(present, _MAX_ASKED, salt)]
        return {*self._seeds, *furthest, *sampled}

    def _member_of(self, peer: PeerId) -> str:
        """Return the member that has admitted a peer. A peer that shows no passport counts as a volunteer."""
        return self._entrance.member_of(peer) or self._run.genesis_members.get(peer, OPEN_MEMBER)

    def _answering_participants(self, voter_set: VoterSet) -> set[PeerId]:
        """Return the peers and witnesses that answered the last poll, and that are neither banned nor halted."""
        statuses = self._chain.source_peers
        # A plain bootstrap node takes part in rounds only if it is a witness.
        peers = {peer for peer, status in statuses.items() if status.phase not in (BOOTSTRAP, HALTED)}
        witnesses = voter_set.witnesses.intersection(statuses)
        return (peers | witnesses) - voter_set.withdrawn(self._run.rules)

    def _can_commit(self, voter_set: VoterSet, answering: set[PeerId]) -> bool:
        """Return whether the peers that answer have a quorum, a leader, and the state to continue from."""
        restart = self._chain.pending_restart
        record = self._chain.end.digest.hex() if restart is None else restart.record
        # Voters that know of a record, but cannot get its state anywhere, would wait for ever.
        has_state = any(
            status.head_digest.hex() == record and status.phase != BOOTSTRAP
            for status in self._chain.source_peers.values()
        )
        # Suppose that all of them are in the roster (the second argument), and that all of them vote (the first).
        can_decide = voter_set.rule.decides(answering, answering)
        return has_state and can_decide and bool(answering & voter_set.eligible_leaders)

    async def _find_newest_state(self, peers: list[PeerId]) -> ChainPosition | None:
        """Return the newest position whose state one of the peers offers."""
        statuses = self._chain.source_peers
        for peer in sorted(peers, key=lambda peer: -statuses[peer].head):
            position = self._chain.position(statuses[peer].head)
            if await self._offers_state(peer, position):
                return position
        return None

    def _may_stay(self, peer: PeerId, status: wire.Status) -> bool:
        """Return whether a peer is on the verified chain, and is neither leaving nor banned."""
        is_leaving = peer in self._announced and self._announced[peer].phase == "leaving"
        is_banned = peer in self._chain.end.voter_set.withdrawn(self._run.rules)
        return status.phase != BOOTSTRAP and not (is_leaving or is_banned) and self._chain.has(status)

    def _rank(self, peer: PeerId, position: ChainPosition) -> tuple[bool, bool, int, PeerId]:
        """Return a sort key that prefers members' peers, then those that hold the state, then more rounds served."""
        is_volunteer = self._member_of(peer) == OPEN_MEMBER
        is_behind = self._chain.source_peers[peer].head != position.round
        service = dict(position.voter_set.service).get(peer, 0)
        return is_volunteer, is_behind, -service, peer

    async def _offers_state(self, peer: PeerId, position: ChainPosition) -> bool:
        """Return whether a peer shows the Merkle leaves of a state, or is busy sending its state to others."""
        with suppress(StreamLostError, ProtocolError, TimeoutError):
            stream = await self._entrance.caller.open(peer, wire.GetState(position.round, ()), ASK_LIMIT_S)
            with closing(stream):
                async with asyncio.timeout(ASK_LIMIT_S + self._run.state_pass_s):
                    answer = await stream.receive(wire.StateIs | wire.Refusal, wire.MAX_CONTROL_BYTES)
            if isinstance(answer, wire.Refusal):
                return answer.code == BUSY
            return bool(answer.leaves) and await merkle_root_async(answer.leaves) == position.state_digest
        return False
