"""Runs a bootstrap node as an auxiliary peer: the node of `tapestry join`, in this process and without a trainer."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from multiaddr import Multiaddr

from bootstrap.node import Announce, Entrance, offered_by
from swarm import events
from swarm.clock import process_s
from swarm.identity.key import Identity
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.full_disk import outlast_full_disk
from swarm.node.lifecycle.paths import OPENING_KEY_NAME
from swarm.node.lifecycle.process import Node
from swarm.node.lifecycle.signals import stop_in_loop
from swarm.node.lifecycle.spawn import AGAIN_AFTER_S, CUT_OFF
from swarm.node.provided import Hosting
from swarm.storage.store import snapshot_rounds


def serve(config: NodeConfig, hosting: Hosting, announce: Announce, sink: events.Sink) -> None:
    """Serves until it is told to stop. A second signal cuts the hand-over off. Raises as `Node.run`."""
    is_announced = False

    def opened(own: Sequence[Multiaddr], outside: Sequence[Multiaddr]) -> None:
        nonlocal is_announced
        assert config.charter and config.identity and config.run_id, "a bootstrap node has its papers"
        _remove_opening_key(Path(config.charter).with_name(OPENING_KEY_NAME), sink)
        if not is_announced:  # `--json` prints one document, also if the node starts again after a full disk
            is_announced = True
            offered = offered_by(Identity.load(Path(config.identity)).peer_id, own, outside)
            has_zero = 0 in snapshot_rounds(Path(config.state))
            announce(Entrance(run_id=config.run_id, offered=offered, serves_state_0=has_zero, is_witness=False))

    async def run(config: NodeConfig, on_stop: Callable[[], None]) -> None:
        asked_s: float | None = None

        def stop() -> None:
            nonlocal asked_s
            if asked_s is None:
                asked_s = process_s()
                on_stop()
                node.stopping.ask()
            elif process_s() - asked_s > AGAIN_AFTER_S and node.stopping.is_handing_over:
                sink(CUT_OFF)
                running.cancel()

        node = Node(config, lambda _, event: sink(event), replace(hosting, opened=opened))
        running = asyncio.create_task(node.run())
        stop_in_loop(stop)
        with suppress(asyncio.CancelledError):
            await running

    outlast_full_disk(config, run, sink)


def _remove_opening_key(key: Path, sink: events.Sink) -> None:
    """The run has its first voter now, and an intruder could restart it with this key."""
    try:
        if key.exists():  # a read-only file system refuses to remove even a missing file
            key.unlink()
    except OSError as error:
        text = f"cannot remove {key} ({error.strerror}): delete it, since its holder can restart the run"
        sink(events.Note(text=text, is_warning=True))
