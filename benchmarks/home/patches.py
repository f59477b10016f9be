"""Patches the real engines so that they behave, on a small vector, as they would on the real model.

One simulated frame stands for many real ones, so the engines' few limits in absolute bytes or seconds are scaled. Their
arithmetic takes as much virtual time as it would on the real model, but is computed only once for all machines.
"""

# pyright: reportPrivateUsage=false
import asyncio
import gc
from collections.abc import Awaitable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache
from unittest.mock import patch

from benchmarks.home.network import HomeNetwork, kind_of
from benchmarks.home.scale import Scale, pass_s
from benchmarks.shared_work import memoised, shared_work
from swarm.chain.run import Run
from swarm.identity.peer_id import PeerId
from swarm.net import audited
from swarm.node.discovery import announcements
from swarm.node.spot_checks import coordinator
from swarm.reduce import cohorts
from swarm.reduce.silence import SilenceDetector
from swarm.round import broadcast
from swarm.storage import head, write_budget
from swarm.storage.head import Head, Successor
from swarm.sync import catchup, download, upload
from swarm.sync.state_server import StateServer
from swarm.vector.grid import Buffer
from swarm.vector.outer import OuterStep
from swarm.vector.stored import pin_all

_GC_THRESHOLDS = (100_000, 20, 50)
"""These make garbage collection rare, because a thousand engines have millions of long-lived objects."""
_KEPT_STEPS = 16
_KEPT_ANNOUNCEMENTS = 4096


@contextmanager
def coarse_chunks(network: HomeNetwork) -> Generator[None]:
    """Within the block, count a long frame in transit as a sign of life, and scale down all limits in bytes."""
    scale = network.scale
    real_probe = SilenceDetector._probe

    async def probe_unless_moving(detector: SilenceDetector, peer: PeerId) -> None:
        if network.is_in_transit(detector._caller.peer_id, peer):
            detector._mark_alive(peer)
        else:
            await real_probe(detector, peer)

    def is_really_long(frame: bytes) -> bool:
        real_bytes, _ = scale.real_size(kind_of(frame), len(frame))
        return real_bytes > broadcast.SHORT_BYTES

    def record_turn(server: StateServer, size_bytes: int) -> Awaitable[None]:
        # Records keep their real size, so they must be scaled down to match the uplink's rate as the engine sees it.
        return server._upload.turn(scale.shrink(size_bytes))

    spot_check_bytes = coordinator.spot_check_bytes(scale.real, scale.sampled_chunks) / scale.element_factor
    with (
        patch.object(coordinator, "spot_check_bytes", return_value=spot_check_bytes),
        patch.object(StateServer, "_record_turn", record_turn),
        patch.object(broadcast, "is_long", is_really_long),
        patch.object(SilenceDetector, "_probe", probe_unless_moving),
        # These two limits are for one real frame. The network itself breaks streams to dead machines.
        patch.object(audited, "SEND_LIMIT_S", None),
        patch.object(download, "STALL_LIMIT_S", download.STALL_LIMIT_S * scale.real.coarseness * scale.chunk_factor),
        patch.object(cohorts, "SERVER_BPS", scale.shrink(cohorts.SERVER_BPS)),
        patch.object(upload, "_UNMEASURED_BPS", scale.shrink(upload._UNMEASURED_BPS)),
        patch.object(catchup, "_BYTES_AT_ONCE", scale.shrink(catchup._BYTES_AT_ONCE)),
        patch.object(catchup, "_COLLECTED_BYTES", scale.shrink(catchup._COLLECTED_BYTES)),
        patch.object(write_budget, "BYTES_A_DAY", write_budget.BYTES_A_DAY / scale.element_factor),
    ):
        yield


@contextmanager
def local_work(scale: Scale) -> Generator[None]:
    """Within the block, let outer steps take virtual time, and let machines share the results of pure functions."""
    thresholds = gc.get_threshold()
    gc.set_threshold(*_GC_THRESHOLDS)
    try:
        with (
            memoised(),
            shared_work(scale.run),
            patch.object(head, "_step_in_place", _OuterSteps(scale)),
            patch.object(announcements, "_verify", lru_cache(_KEPT_ANNOUNCEMENTS)(announcements._verify)),
            patch.object(Run, "_check_chunk", _no_check),
        ):
            yield
    finally:
        gc.set_threshold(*thresholds)


def _no_check(*_: object) -> None:
    """Skip the validation of chunks, because no simulated peer sends malformed ones."""


class _OuterSteps:
    """Computes each outer step only once, which works because all machines share their chunk stores."""

    def __init__(self, scale: Scale) -> None:
        self._real_step = head._step_in_place
        self._pass_s = pass_s(scale.real.state_bytes / scale.real.fragments.count)
        self._cache: dict[tuple[int, bytes, tuple[float, ...], OuterStep | None, bytes], Successor] = {}

    async def __call__(
        self, run: Run, before: Head, results: Sequence[Buffer], peers: Sequence[float], step: OuterStep | None
    ) -> Successor:
        key = (before.round, before.state_digest, tuple(peers), step, b"".join(results))
        await asyncio.sleep(self._pass_s)
        if key not in self._cache:
            computed = await self._real_step(run, before, results, peers, step)
            if self._cache.setdefault(key, computed) is not computed:
                computed.release()  # another machine was quicker
            if len(self._cache) > _KEPT_STEPS:
                oldest_key = next(iter(self._cache))
                self._cache.pop(oldest_key).release()
        successor = self._cache[key]
        return replace(successor, results=results, step_cpu_s=self._pass_s, vectors=pin_all(successor.vectors))
