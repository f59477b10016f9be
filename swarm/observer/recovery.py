"""Plans and delivers the restart of a run that has lost its quorum, for a founder who runs no peer.

The records are verified from the charter on (`taking_home.py`). No weights are downloaded: a holder only shows the
Merkle leaves of its state.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass

from swarm.chain.electorate import Electorate, few_of
from swarm.chain.position import ChainPosition
from swarm.chain.restarts import ballot_term, named_by, next_term, read_restart
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.restart import Restart, new_restart
from swarm.charter.rules import OPEN_MEMBER
from swarm.clock import monotonic_s
from swarm.errors import NetworkError, ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.observer.model_download import BOOTSTRAP, ModelDownload
from swarm.storage.store import Store
from swarm.sync.upload import BUSY
from swarm.vector.digest import root_of_state

_LOOKS, _PAUSE_S = 3, 2.0
"""A voter counts as lost if it is silent in so many looks."""
_MOST_ASKED = 64
_ASK_LIMIT_S = 10.0
_DELIVERY_S = 60.0


@dataclass(frozen=True)
class Plan:
    """An unsigned restart, and what it gives up."""

    restart: Restart
    lost_voters: tuple[PeerId, ...]
    lost_rounds: int
    """Later rounds that some node speaks of. Lost voters may have committed more."""


class Recovery:
    """Call `plan`, sign its restart, and `deliver` that."""

    def __init__(
        self,
        run: Run,
        caller: Caller,
        announced: Mapping[PeerId, wire.Announcement],
        dial: Callable[[Collection[PeerId]], Awaitable[None]],
        say: Callable[[str], None],
        records: Store | None = None,
    ) -> None:
        """`run` is under the newest rules. `dial` connects to peers, `say` gets the work, `records` keeps the chain."""
        self._run = run
        self._caller = caller
        self._announced = announced
        self._dial = dial
        self._say = say
        self._chain = ModelDownload(run.genesis, caller, say, records)

    async def plan(self, seeds: Collection[PeerId], *, anyway: bool = False) -> Plan:
        """The restart from the newest record whose state a reachable peer holds.

        Raises:
            StateError: rounds are still committed; or voters with a quorum answer, and `anyway` is not set.
            NetworkError: no dialable peer with a state answers.
        """
        voters = await self._without_quorum(seeds, anyway)
        donors = self._chain.donors
        staying = [peer for peer, status in donors.items() if self._may_stay(peer, status)]
        mark = await self._restorable(staying)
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
            electors=[(self._member(peer), peer) for peer in named],
            witnesses=sorted(voters.witnesses.intersection(donors).difference(named)),
        )
        claimed = [status.head for status in donors.values()] + [entry.round - 1 for entry in self._announced.values()]
        lost_rounds = max(self._chain.end.round, *claimed) - mark.round
        return Plan(restart, tuple(sorted(voters.voters.difference(donors))), lost_rounds)

    async def deliver(self, document: bytes) -> list[PeerId]:
        """Hands a signed restart to all peers that answered, until its voters follow it. Returns all that do by then.

        Raises:
            NetworkError: its voters do not follow it in time.
        """
        self._say("handing the restart to the peers")
        restart, following = read_restart(document, self._run), set[PeerId]()
        until_s = monotonic_s() + _DELIVERY_S + self._run.vector_s  # a voter may have to catch up first
        await self._dial(restart.peers)  # the last of several founders has made no plan

        async def tell(peer: PeerId) -> None:
            await self._ask(peer, wire.PushRestarts((document,)))
            await asyncio.sleep(_PAUSE_S / 2)
            status = await self._ask(peer, wire.GetStatus())
            if isinstance(status, wire.Status) and status.term >= ballot_term(self._run, restart):
                following.add(peer)

        while silent := sorted(set(restart.peers) - following):
            if monotonic_s() > until_s:
                raise NetworkError(f"the new voter {silent[0]} has not taken the restart: run this command again")
            await asyncio.gather(*map(tell, sorted({*restart.peers, *self._chain.donors} - following)))
        return sorted(following)

    async def _without_quorum(self, seeds: Collection[PeerId], anyway: bool) -> Electorate:
        """The voters of the open round. Raises StateError if those that answer can commit it."""
        chain, voters = self._chain, Electorate.genesis(self._run.genesis)
        present = sorted(peer for peer, entry in self._announced.items() if entry.phase != "leaving")
        furthest = sorted(present, key=lambda peer: self._announced[peer].round)[-1:]
        asked = {*seeds, *furthest, *few_of(present, _MOST_ASKED, self._caller.peer_id)}
        for look in range(_LOOKS):
            self._say(f"asking the run's peers and voters, try {look + 1} of {_LOOKS}")
            await asyncio.sleep(_PAUSE_S if look else 0.0)
            peers = sorted((asked | voters.voters) - voters.withdrawn(self._run.rules))
            await self._dial(peers)
            await chain.look(peers, 0)
            before = chain.end.digest
            await chain.follow()
            if look == _LOOKS - 1 and chain.end.digest != before:
                raise StateError(f"the run still has its quorum: round {chain.end.round} is new. Nothing was changed")
            voters, record = chain.end.electorate, chain.end.digest.hex()
            if chain.restart is not None and ballot_term(self._run, chain.restart) > voters.term:
                voters, record = named_by(self._run, chain.restart), chain.restart.record
            there = {peer for peer, status in chain.donors.items() if status.phase != BOOTSTRAP}
            there = (there | voters.witnesses.intersection(chain.donors)) - voters.withdrawn(self._run.rules)
            # Voters that know of a record, and can get its state nowhere, wait for ever.
            is_held = any(one.head_digest.hex() == record and one.phase != BOOTSTRAP for one in chain.donors.values())
            if not anyway and is_held and voters.decides(there, there) and there & voters.leading:
                raise StateError(
                    f"the run still has its quorum: {len(there & voters.voters)} of {len(voters.voters)} voters answer "
                    f"after round {chain.end.round}. Nothing was changed; `tapestry watch` shows what it waits for. "
                    "If they answer and never vote, add --anyway"
                )
        return voters

    def _may_stay(self, peer: PeerId, status: wire.Status) -> bool:
        """Whether a peer stands on the verified chain, and has not said goodbye."""
        is_leaving = peer in self._announced and self._announced[peer].phase == "leaving"
        is_banned = peer in self._chain.end.electorate.withdrawn(self._run.rules)
        return status.phase != BOOTSTRAP and not (is_leaving or is_banned) and self._chain.has(status)

    async def _restorable(self, peers: Collection[PeerId]) -> ChainPosition | None:
        """The newest point whose state one of these peers offers."""
        self._say("looking for the newest state")
        donors = self._chain.donors
        for peer in sorted(peers, key=lambda peer: -donors[peer].head):
            mark = self._chain.mark(donors[peer].head)
            answer = await self._ask(peer, wire.GetState(mark.round, ()))
            if isinstance(answer, wire.StateIs) and answer.leaves and root_of_state(answer.leaves) == mark.state_digest:
                return mark
            if isinstance(answer, wire.Refusal) and answer.code == BUSY:
                return mark  # it is giving its state to others
        return None

    def _rank(self, peer: PeerId, mark: ChainPosition) -> tuple[bool, bool, int, PeerId]:
        """Admitted peers come first, then holders, then those with the longer service."""
        is_behind = self._chain.donors[peer].head != mark.round
        return self._member(peer) in ("", OPEN_MEMBER), is_behind, -dict(mark.electorate.service).get(peer, 0), peer

    def _member(self, peer: PeerId) -> str:
        entry = self._announced.get(peer)
        return "" if entry is None else passports.decode(entry.passport).payload.member

    async def _ask(self, peer: PeerId, request: wire.Frame) -> wire.Frame | None:
        """The first answer, which may be a refusal; None if there is none."""
        with suppress(StreamLostError, ProtocolError, TimeoutError):
            stream = await self._caller.open(peer, request, _ASK_LIMIT_S)
            try:
                async with asyncio.timeout(_ASK_LIMIT_S + self._run.pass_s):
                    return await stream.receive(wire.Status | wire.StateIs | wire.Refusal, wire.MAX_CONTROL_BYTES)
            finally:
                stream.close()
        return None
