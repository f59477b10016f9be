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

from bootstrap.mirror import keep_mirroring
from bootstrap.node import Announce, ListeningReport, invite_addresses
from bootstrap.opening import remove_opening_key
from swarm import events
from swarm.clock import process_s
from swarm.net.invite import Invite
from swarm.net.offered import OfferedAddresses
from swarm.net.tasks import first_of
from swarm.node.discovery.servers import with_servers
from swarm.node.engine import Engine
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.full_disk import outlast_full_disk
from swarm.node.lifecycle.paths import OPENING_KEY_NAME
from swarm.node.lifecycle.process import Node
from swarm.node.lifecycle.signals import stop_in_loop
from swarm.node.lifecycle.spawn import CUT_OFF, SECOND_INTERRUPT_AFTER_S
from swarm.node.run_files import Hosting
from swarm.storage.store import snapshot_rounds

_POLL_EVERY_S = 1.0


def serve(config: NodeConfig, hosting: Hosting, announce: Announce, sink: events.Sink) -> None:
    """Run the peer until a signal stops it. Raises the same errors as `Node.run`.

    The first signal lets the peer hand its vote over to another, and a second one cuts that short.

    Args:
        announce: Called once the node is listening, and again whenever another server comes or goes.
    """
    last_addresses: tuple[str, ...] = ()

    async def on_listening(engine: Engine, own: Sequence[Multiaddr], outside: Sequence[Multiaddr]) -> None:
        assert config.charter, "a bootstrap node has its charter"
        # A bootstrap node that is not a peer needs this founder's key to appoint a leader for round 1 (`opening.py`).
        # An auxiliary peer leads that round itself.
        remove_opening_key(Path(config.charter).with_name(OPENING_KEY_NAME), sink)
        await first_of(
            keep_announcing(engine, invite_addresses(engine.caller.peer_id, own, outside)),
            keep_mirroring(engine, Path(config.state), {corpus.digest for corpus in hosting.corpora}),
        )

    async def keep_announcing(engine: Engine, own: OfferedAddresses) -> None:
        """Announce this server's addresses together with those of the other servers, whenever they change."""
        nonlocal last_addresses
        run_id = engine.run_info.id
        while True:
            addresses = with_servers(Invite(run_id, own.addresses), engine.announced()).addresses
            if addresses != last_addresses:
                last_addresses = addresses
                entrance = ListeningReport(
                    run_id=run_id,
                    offered=replace(own, addresses=addresses),
                    serves_state_0=0 in snapshot_rounds(Path(config.state)),
                    is_witness=False,
                )
                announce(entrance)
            await asyncio.sleep(_POLL_EVERY_S)

    async def run(config: NodeConfig, on_stop: Callable[[], None]) -> None:
        first_signal_s: float | None = None

        def stop() -> None:
            nonlocal first_signal_s
            if first_signal_s is None:
                first_signal_s = process_s()
                on_stop()
                node.stopping.ask()
            elif process_s() - first_signal_s > SECOND_INTERRUPT_AFTER_S and node.stopping.is_handing_over:
                sink(CUT_OFF)
                running.cancel()

        node = Node(config, lambda _, event: sink(event), replace(hosting, opened=on_listening))
        running = asyncio.create_task(node.run())
        stop_in_loop(stop)
        with suppress(asyncio.CancelledError):
            await running

    outlast_full_disk(config, run, sink)
