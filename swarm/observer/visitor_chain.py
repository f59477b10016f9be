"""Fetches and verifies a run's chain of records for a visitor, such as an export, the page or a founder's command.

The nodes that supply the records are called *source peers*. Records that an earlier visit has cached need not be
downloaded again, but count only as far as some source peer's chain agrees with them. `end` is the position after the
last record that counts.

A *restart* is a document in which the founders name the last valid record and new voters. Of several, the one with the
highest number, its *term*, wins. A restart counts as soon as a source peer shows it, because the rounds after it are
given up even if no record follows it yet.
"""

import asyncio
import dataclasses
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

from swarm.chain.position import ChainPosition, stored_end
from swarm.chain.restarts import ballot_term, read_restarts, voters_named_by
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.restart import Restart
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.storage.memory_store import MemoryStore
from swarm.storage.store import Store
from swarm.storage.stored_chain import StoredChain
from swarm.sync.client import ChainClient

ASK_LIMIT_S = 5.0
BOOTSTRAP = "bootstrap"
"""The phase in a bootstrap node's status."""


class VisitorChain(ChainClient):
    """A visitor's copy of the chain. Call `query_peers` and then `update`. Both may be repeated with other peers.

    The base class verifies the records, keeps them in `stored`, and provides `end` and `position`.
    """

    def __init__(self, run: Run, caller: Caller, report: Callable[[str], None], store: Store | None = None) -> None:
        """Begin at the charter.

        Args:
            report: receives the current activity, for a progress display.
            store: caches the records, as `cached_records` does. By default they are kept in memory.
        """
        stored = StoredChain(run, store or MemoryStore(), ChainPosition.genesis(run))
        super().__init__(stored, report, report)
        self._caller = caller
        # The cached records are available, but do not count until a source peer confirms them.
        stored.position = stored_end(run, stored.store.load_record)
        self._confirmed_end = stored.start
        self.source_peers: dict[PeerId, wire.Status] = {}
        """The nodes that answered the last `query_peers`, each with its status."""
        self.refusal = ""
        """The most recent reason why a node did not answer."""
        self.restart: Restart | None = None
        """The newest restart that a source peer has shown."""

    @property
    def pending_restart(self) -> Restart | None:
        """The newest restart, if no record follows it yet."""
        if self.restart is not None and ballot_term(self.stored.run, self.restart) > self.end.voter_set.term:
            return self.restart
        return None

    @property
    def voters(self) -> VoterSet:
        """The voters of the round after `end`."""
        restart = self.pending_restart
        return self.end.voter_set if restart is None else self.voters_under(restart)

    def voters_under(self, restart: Restart) -> VoterSet:
        """Return the voters that a restart names, tolerating as many faults as the run does now."""
        return dataclasses.replace(voters_named_by(self.stored.run, restart), max_faults=self.end.voter_set.max_faults)

    @property
    def has_only_bootstrap_nodes(self) -> bool:
        """Whether only bootstrap nodes that are not also peers answered.

        Such a node has no trained model, and in a consortium it has no records either.
        """
        return all(status.phase == BOOTSTRAP for status in self.source_peers.values())

    @property
    def cached_round(self) -> int:
        """The last round that this or an earlier visit has verified, and that no restart has taken back."""
        restart = self.pending_restart
        if restart is not None and ballot_term(self.stored.run, restart) > self.stored.position.voter_set.term:
            return min(self.stored.position.round, restart.round)
        return self.stored.position.round

    def why_rounds_may_be_missing(self, announced: Collection[PeerId]) -> str:
        """Return a reason why the run may have rounds that no source peer knows, or "" if there is none.

        Args:
            announced: the peers that have an entry in the DHT.
        """
        last_round = self.end.rules.last_round  # 0 while no end is set
        if last_round > 0 and self.end.round >= last_round:
            return ""  # the run has finished with this round
        if self.has_only_bootstrap_nodes:
            return "the bootstrap node may not know how far the run is"
        # Every round needs a quorum, so the run cannot have continued unseen unless the absent voters form one.
        absent = self.voters.voters.difference(announced, self.source_peers)
        if self.voters.has_quorum(absent):
            return "most of the run's voters do not answer"
        return ""

    async def query_peers(self, peers: Sequence[PeerId]) -> None:
        """Ask peers for their heads and their restarts. Those that answer become the source peers."""
        self.source_peers = {}
        await asyncio.gather(*map(self._query, peers))

    async def update(self) -> None:
        """Advance to the end of the best chain that a source peer can prove."""
        self._progress("verifying the run's records")
        await self.sync(self._caller, self.source_peers)
        restart = self.pending_restart
        if restart is not None:  # the founders have taken the later rounds back
            self._confirmed_end = self.position(min(self.end.round, restart.round))

    async def _query(self, peer: PeerId) -> None:
        try:
            status = await self._caller.ask(peer, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, ASK_LIMIT_S)
        except (StreamLostError, ProtocolError) as error:
            self.refusal = str(error)
            return
        self.source_peers[peer] = status

        run = self.stored.run
        with suppress(StreamLostError, ProtocolError):
            request = wire.GetRestarts()
            answer = await self._caller.ask(peer, request, wire.RestartsAre, wire.MAX_CONTROL_BYTES, ASK_LIMIT_S)
            restart = read_restarts(answer.documents, run)
            if self.restart is None or ballot_term(run, restart) > ballot_term(run, self.restart):
                self.restart = restart
