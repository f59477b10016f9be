"""Runs a bootstrap node as an auxiliary peer, which averages, votes and stores the model but does not train.

This is the same node as that of `tapestry join`, but it runs in this process and has no trainer. Beside it, the server
keeps its invite up to date, and mirrors the run's other servers (`mirror.py`).
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from multiaddr import Multiaddr

from bootstrap.invite_secret import SecretAdmission
from bootstrap.listening import Announce, ListeningReport, invite_addresses, sign_addresses
from bootstrap.mirror import keep_mirroring
from bootstrap.opening import remove_opening_key
from swarm import events
from swarm.clock import process_s
from swarm.identity.peer_id import PeerId
from swarm.net.invite import Invite
from swarm.net.offered import OfferedAddresses
from swarm.net.tasks import first_of
from swarm.node.discovery.server_book import ServerBook
from swarm.node.discovery.servers import plain_server_addresses, with_servers
from swarm.node.engine import Engine
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.full_disk import outlast_full_disk
from swarm.node.lifecycle.hosting import Hosting
from swarm.node.lifecycle.paths import OPENING_KEY_NAME
from swarm.node.lifecycle.process import Node
from swarm.node.lifecycle.signals import stop_in_loop
from swarm.node.lifecycle.spawn import CUT_OFF, SECOND_INTERRUPT_AFTER_S
from swarm.storage.store import snapshot_rounds

_POLL_EVERY_S = 1.0


def serve(config: NodeConfig, hosting: Hosting, announce: Announce, sink: events.Sink) -> None:
    """Run the peer until a signal stops it. Raises the same errors as `Node.run`.

    The first signal lets the peer hand its vote over to another, and a second one cuts that short.

    Args:
        announce: Called once the node is listening, and again whenever another server comes or goes.
    """
    server = _Server(config, hosting, announce, sink)
    outlast_full_disk(config, server.run_node, sink)


class _Server:
    """The server's duties around its node. It outlives the node, which is started again after a full disk."""

    def __init__(self, config: NodeConfig, hosting: Hosting, announce: Announce, sink: events.Sink) -> None:
        self._config = config
        self._hosting = hosting
        self._announce = announce
        self._sink = sink
        self._announced_addresses: tuple[str, ...] = ()

    async def run_node(self, config: NodeConfig, on_stop: Callable[[], None]) -> None:
        """Run one node until it ends. `on_stop` is called at the first signal."""
        hosting = replace(self._hosting, opened=self._on_listening)
        node = Node(config, lambda _, event: self._sink(event), hosting)
        running = asyncio.create_task(node.run())
        stop_in_loop(_StopSignals(node, running, on_stop, self._sink).handle)
        with suppress(asyncio.CancelledError):
            await running

    async def _on_listening(self, engine: Engine, own: Sequence[Multiaddr], outside: Sequence[Multiaddr]) -> None:
        """Keep the invite and the mirrored files up to date for as long as the node runs."""
        config = self._config
        assert config.charter, "a bootstrap node has its charter"
        # A bootstrap node that is not a peer needs this key to appoint a leader for round 1 (`opening.py`).
        # An auxiliary peer leads that round itself.
        remove_opening_key(Path(config.charter).with_name(OPENING_KEY_NAME), engine.run_info.charter, self._sink)
        admission = SecretAdmission.load(Path(config.charter))
        if admission is not None:
            engine.server.issue_passport = admission.issue_passport

        own_addresses = invite_addresses(engine.caller.peer_id, own, outside)
        assert engine.ctx is not None, "the engine has started"
        engine.own_statement = sign_addresses(engine.ctx.peer.identity, engine.run_info.id, own_addresses)
        served_corpora = {corpus.digest for corpus in self._hosting.corpora}
        await first_of(
            self._keep_announcing(engine, own_addresses),
            keep_mirroring(engine, Path(config.state), served_corpora),
        )

    async def _keep_announcing(self, engine: Engine, own: OfferedAddresses) -> None:
        """Announce this server's addresses together with those of the other servers, whenever they change."""
        assert engine.ctx is not None, "the engine has started"
        run_id = engine.run_info.id
        announced_seeds: set[PeerId] = set()
        while True:
            seeds = engine.ctx.peer.seeds
            announced_seeds.update(seed for seed in seeds if seed in engine.announced())
            typed = ServerBook(Path(self._config.state)).current(self._config.join)
            plain = plain_server_addresses(typed, answered=seeds, peers=announced_seeds)
            addresses = with_servers(Invite(run_id, (*own.addresses, *plain)), engine.announced()).addresses
            if addresses != self._announced_addresses:
                self._announced_addresses = addresses
                report = ListeningReport(
                    run_id=run_id,
                    offered=replace(own, addresses=addresses),
                    serves_state_0=0 in snapshot_rounds(Path(self._config.state)),
                    is_witness=False,
                )
                self._announce(report)
            await asyncio.sleep(_POLL_EVERY_S)


class _StopSignals:
    """Asks a node to stop at the first signal, and cancels its handover at a later one."""

    def __init__(self, node: Node, running: asyncio.Task[object], on_stop: Callable[[], None], sink: events.Sink):
        self._node = node
        self._running = running
        self._on_stop = on_stop
        self._sink = sink
        self._first_signal_s: float | None = None

    def handle(self) -> None:
        if self._first_signal_s is None:
            self._first_signal_s = process_s()
            self._on_stop()
            self._node.stopping.ask()
            return

        is_second_interrupt = process_s() - self._first_signal_s > SECOND_INTERRUPT_AFTER_S
        if is_second_interrupt and self._node.stopping.is_handing_over:
            self._sink(CUT_OFF)
            self._running.cancel()
