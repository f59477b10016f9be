"""Runs a bootstrap node as an auxiliary peer: the node of `tapestry join`, in this process and without a trainer."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from multiaddr import Multiaddr

from bootstrap.mirror import keep_mirroring
from bootstrap.node import Announce, Entrance, offered_by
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

_LOOK_EVERY_S = 1.0


def serve(config: NodeConfig, hosting: Hosting, announce: Announce, sink: events.Sink) -> None:
    """Serves until it is told to stop. A second signal cuts the hand-over off. Raises as `Node.run`.

    `announce` is called again whenever another server comes or goes.
    """
    announced: tuple[str, ...] = ()

    async def opened(engine: Engine, own: Sequence[Multiaddr], outside: Sequence[Multiaddr]) -> None:
        assert config.charter, "a bootstrap node has its papers"
        remove_opening_key(Path(config.charter).with_name(OPENING_KEY_NAME), sink)
        await first_of(
            keep_announcing(engine, offered_by(engine.caller.peer_id, own, outside)),
            keep_mirroring(engine, Path(config.state), {corpus.digest for corpus in hosting.corpora}),
        )

    async def keep_announcing(engine: Engine, own: OfferedAddresses) -> None:
        nonlocal announced
        run_id = engine.run_info.id
        while True:
            addresses = with_servers(Invite(run_id, own.addresses), engine.announced()).addresses
            if addresses != announced:
                announced, offered = addresses, replace(own, addresses=addresses)
                has_zero = 0 in snapshot_rounds(Path(config.state))
                announce(Entrance(run_id=run_id, offered=offered, serves_state_0=has_zero, is_witness=False))
            await asyncio.sleep(_LOOK_EVERY_S)

    async def run(config: NodeConfig, on_stop: Callable[[], None]) -> None:
        asked_s: float | None = None

        def stop() -> None:
            nonlocal asked_s
            if asked_s is None:
                asked_s = process_s()
                on_stop()
                node.stopping.ask()
            elif process_s() - asked_s > SECOND_INTERRUPT_AFTER_S and node.stopping.is_handing_over:
                sink(CUT_OFF)
                running.cancel()

        node = Node(config, lambda _, event: sink(event), replace(hosting, opened=opened))
        running = asyncio.create_task(node.run())
        stop_in_loop(stop)
        with suppress(asyncio.CancelledError):
            await running

    outlast_full_disk(config, run, sink)
