"""Plans and delivers the restart of a run that has lost its quorum, for a founder who runs no peer.

The records are verified from the charter on (`visitor_chain.py`). No weights are downloaded: a holder only shows the
Merkle leaves of its state.
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import closing, suppress
from dataclasses import dataclass

from swarm.chain.position import ChainPosition
from swarm.chain.restarts import ballot_term, next_term, read_restart
from swarm.chain.voter_set import VoterSet, sample_peers
from swarm.charter.restart import Restart, new_restart
from swarm.charter.rules import OPEN_MEMBER
from swarm.clock import monotonic_s
from swarm.errors import NetworkError, ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.observer.entrance import ASK_LIMIT_S, Entrance
from swarm.observer.visitor_chain import BOOTSTRAP, VisitorChain
from swarm.sync.upload import BUSY
from swarm.vector.digest import merkle_root_async

_LOOKS, _PAUSE_S = 3, 2.0
"""A voter counts as lost if it is silent in so many looks."""
_MAX_ASKED = 64
_DELIVERY_S = 60.0


@dataclass(frozen=True)
class RecoveryPlan:
    """An unsigned restart, and what it gives up."""

    restart: Restart
    lost_voters: tuple[PeerId, ...]
    lost_rounds: int
    """Later rounds that some node speaks of. Lost voters may have committed more."""


class Recovery:
    """Call `plan`, sign its restart, and `deliver` that."""

    def __init__(self, entrance: Entrance, say: Callable[[str], None], without: Collection[PeerId] = ()) -> None:
        """`say` gets the current work. The peers `without` count as absent, even if they are online."""
        self._entrance = entrance
        self._run = entrance.run
        self._seeds = [peer for peer in entrance.seeds if peer not in without]
        self._announced = {peer: entry for peer, entry in entrance.known.items() if peer not in without}
        self._say = say
        self._chain = VisitorChain(entrance.run.genesis, entrance.caller, say, entrance.records)

    async def plan(self, *, anyway: bool = False) -> RecoveryPlan:
        """The restart from the newest record whose state a reachable peer holds.

        Raises:
            StateError: rounds are still committed; or voters with a quorum answer, and `anyway` is not set.
            NetworkError: no dialable peer with a state answers.
        """
        voters = await self._without_quorum(anyway)
        donors = self._chain.donors
        staying = [peer for peer, status in donors.items() if self._may_stay(peer, status)]
        self._say("looking for the newest state")
        mark = None
        for peer in sorted(staying, key=lambda peer: -donors[peer].head):
            if await self._offers(peer, head := self._chain.position(donors[peer].head)):
                mark = head
                break
        dialable = [peer for peer in staying if peer not in self._announced or self._announced[peer].dialable]
        if mark is None or not dialable:
            raise NetworkError(
                "no peer that others can dial answers with the model: start one that took part, with its state folder "
                "and an open port, and give an invite to it"
            )
        # One voter cannot stall on another. The next record elects three.
        most = 1 if self._run.charter.quorum.kind == "committee" else None
        named = sorted(dialable, key=lambda peer: self._rank(peer, mark))[:most]
        restart = new_restart(
            self._run.genesis.charter,
            term=next_term(self._run, voters.term),
            round_number=mark.round,
            record=mark.digest.hex(),
            voting_peers=[(self._entrance.member(peer), peer) for peer in named],
            witnesses=sorted(voters.witnesses.intersection(donors).difference(named)),
        )
        claimed = [status.head for status in donors.values()] + [entry.round - 1 for entry in self._announced.values()]
        lost_rounds = max(self._chain.end.round, *claimed) - mark.round
        return RecoveryPlan(restart, tuple(sorted(voters.voters.difference(donors))), lost_rounds)

    async def deliver(self, document: bytes) -> list[PeerId]:
        """Hands a signed restart to all peers that answered, until its voters follow it. Returns all that do by then.

        Raises:
            NetworkError: its voters do not follow it in time.
        """
        self._say("handing the restart to the peers")
        restart, following = read_restart(document, self._run), set[PeerId]()
        until_s = monotonic_s() + _DELIVERY_S + self._run.vector_s  # a voter may have to catch up first
        limit_s = ASK_LIMIT_S + self._run.pass_s
        await self._entrance.dial(restart.peers)  # the last of several founders has made no plan

        async def tell(peer: PeerId) -> None:
            await self._entrance.ask(peer, wire.PushRestarts((document,)), wire.Missing, limit_s)
            await asyncio.sleep(_PAUSE_S / 2)
            status = await self._entrance.ask(peer, wire.GetStatus(), wire.Status, limit_s)
            if status is not None and status.term >= ballot_term(self._run, restart):
                following.add(peer)

        while silent := sorted(set(restart.peers) - following):
            if monotonic_s() > until_s:
                raise NetworkError(f"the new voter {silent[0]} has not taken the restart: run this command again")
            await asyncio.gather(*map(tell, sorted({*restart.peers, *self._chain.donors} - following)))
        return sorted(following)

    async def _without_quorum(self, anyway: bool) -> VoterSet:
        """The voters of the open round. Raises StateError if those that answer can commit it."""
        chain, voters = self._chain, VoterSet.genesis(self._run.genesis)
        present = sorted(peer for peer, entry in self._announced.items() if entry.phase != "leaving")
        furthest = sorted(present, key=lambda peer: self._announced[peer].round)[-1:]
        asked = {*self._seeds, *furthest, *sample_peers(present, _MAX_ASKED, self._entrance.caller.peer_id)}
        for look in range(_LOOKS):
            self._say(f"asking the run's peers and voters, try {look + 1} of {_LOOKS}")
            await asyncio.sleep(_PAUSE_S if look else 0.0)
            before = chain.end.digest
            await self._entrance.follow(chain, sorted((asked | voters.voters) - voters.withdrawn(self._run.rules)))
            if look == _LOOKS - 1 and chain.end.digest != before:
                raise StateError(f"the run still has its quorum: round {chain.end.round} is new. Nothing was changed")
            voters, restart = chain.voters, chain.pending_restart
            record = chain.end.digest.hex() if restart is None else restart.record
            there = {peer for peer, status in chain.donors.items() if status.phase != BOOTSTRAP}
            there = (there | voters.witnesses.intersection(chain.donors)) - voters.withdrawn(self._run.rules)
            # Voters that know of a record, and can get its state nowhere, wait for ever.
            is_held = any(one.head_digest.hex() == record and one.phase != BOOTSTRAP for one in chain.donors.values())
            if not anyway and is_held and voters.decides(there, there) and there & voters.eligible_leaders:
                raise StateError(
                    f"the run still has its quorum: {len(there & voters.voters)} of {len(voters.voters)} voters answer "
                    f"after round {chain.end.round}. Nothing was changed; `tapestry watch` shows what it waits for. "
                    "If they answer and never vote, add --anyway"
                )
        return voters

    def _may_stay(self, peer: PeerId, status: wire.Status) -> bool:
        """Whether a peer stands on the verified chain, and has not said goodbye."""
        is_leaving = peer in self._announced and self._announced[peer].phase == "leaving"
        is_banned = peer in self._chain.end.voter_set.withdrawn(self._run.rules)
        return status.phase != BOOTSTRAP and not (is_leaving or is_banned) and self._chain.has(status)

    def _rank(self, peer: PeerId, mark: ChainPosition) -> tuple[bool, bool, int, PeerId]:
        """Admitted peers come first, then holders, then those with the longer service."""
        is_behind = self._chain.donors[peer].head != mark.round
        is_volunteer = self._entrance.member(peer) in ("", OPEN_MEMBER)
        return is_volunteer, is_behind, -dict(mark.voter_set.service).get(peer, 0), peer

    async def _offers(self, peer: PeerId, mark: ChainPosition) -> bool:
        """Whether a peer shows the leaves of a state, or is busy giving its state to others."""
        with suppress(StreamLostError, ProtocolError, TimeoutError):
            stream = await self._entrance.caller.open(peer, wire.GetState(mark.round, ()), ASK_LIMIT_S)
            with closing(stream):
                async with asyncio.timeout(ASK_LIMIT_S + self._run.pass_s):
                    answer = await stream.receive(wire.StateIs | wire.Refusal, wire.MAX_CONTROL_BYTES)
            if isinstance(answer, wire.Refusal):
                return answer.code == BUSY
            return bool(answer.leaves) and await merkle_root_async(answer.leaves) == mark.state_digest
        return False
