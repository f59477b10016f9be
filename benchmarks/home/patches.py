"""Patches the real node code, so that on the simulation's small vector it behaves as it would on the real model.

The simulation replaces the model by a vector that is smaller by `element_factor`, and has fewer chunks by
`chunk_factor` (`scale.py`). Most of a node's limits follow from the model's size and the link's rate, and adapt by
themselves. `coarse_chunks` adapts the few that are absolute, and `local_work` makes the simulation affordable.
`play.py` runs the whole simulation inside both.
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
from benchmarks.home.scale import Scale
from benchmarks.shared_work import memoised, shared_work
from swarm.chain import link_times
from swarm.chain.run import Run
from swarm.identity.peer_id import PeerId
from swarm.net import audited
from swarm.node.discovery import announcements
from swarm.node.spot_checks import coordinator
from swarm.reduce import cohorts, sampling
from swarm.reduce.silence import SilenceDetector
from swarm.round.attempts import broadcast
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
    """Within the block, adapt the node's limits to a small vector, each of whose chunks stands for many real ones."""
    scale = network.scale
    with (
        _shrunken_limits(scale),
        _larger_samples(scale),
        _patience_with_slow_messages(network),
        _real_message_sizes(scale),
    ):
        yield


@contextmanager
def _shrunken_limits(scale: Scale) -> Generator[None]:
    """Shrink the node's constant rates and sizes by the same factor as the vector."""
    spot_check_bytes = coordinator.spot_check_bytes(scale.real, scale.sampled_chunks)
    with (
        patch.object(cohorts, "SERVER_BPS", scale.shrink(cohorts.SERVER_BPS)),
        patch.object(sampling, "MIN_SAMPLE_BYTES", scale.shrink(sampling.MIN_SAMPLE_BYTES)),
        patch.object(upload, "_UNMEASURED_BPS", scale.shrink(upload._UNMEASURED_BPS)),
        patch.object(catchup, "_BYTES_AT_ONCE", scale.shrink(catchup._BYTES_AT_ONCE)),
        patch.object(catchup, "_COLLECTED_BYTES", scale.shrink(catchup._COLLECTED_BYTES)),
        patch.object(link_times, "_MAX_PASS_BYTES_PER_S", link_times._MAX_PASS_BYTES_PER_S / scale.element_factor),
        patch.object(write_budget, "BYTES_A_DAY", write_budget.BYTES_A_DAY / scale.element_factor),
        patch.object(coordinator, "spot_check_bytes", return_value=spot_check_bytes / scale.element_factor),
    ):
        yield


@contextmanager
def _larger_samples(scale: Scale) -> Generator[None]:
    """Let the voters draw `check_factor` times as many chunks. The network charges each that much less."""
    real_max_bytes = sampling.max_sample_bytes

    def max_sample_bytes(run: Run, down_bps: float) -> float:
        return scale.check_factor * real_max_bytes(run, down_bps)

    with (
        patch.object(sampling, "CHECKED_SHARE", scale.check_factor * sampling.CHECKED_SHARE),
        patch.object(sampling, "max_sample_bytes", max_sample_bytes),
    ):
        yield


@contextmanager
def _patience_with_slow_messages(network: HomeNetwork) -> Generator[None]:
    """Relax the time limits for one message, because a simulated chunk takes as long as many real ones."""
    real_probe = SilenceDetector._probe

    async def probe_unless_in_transit(detector: SilenceDetector, peer: PeerId) -> None:
        """Count a chunk in transit as a sign of life, since a real peer would hear many messages in that time."""
        if network.is_in_transit(detector._caller.peer_id, peer):
            detector._mark_alive(peer)
        else:
            await real_probe(detector, peer)

    # A download's limit is meant for a chunk of the default size. A real chunk may be larger, by `chunk_size_ratio`.
    real_stall_limit_s = download.STALL_LIMIT_S * network.scale.real.chunk_size_ratio
    with (
        patch.object(SilenceDetector, "_probe", probe_unless_in_transit),
        patch.object(download, "STALL_LIMIT_S", real_stall_limit_s * network.scale.chunk_factor),
        # Sending needs no limit at all, because the simulated network breaks streams to dead machines.
        patch.object(audited, "SEND_LIMIT_S", None),
    ):
        yield


@contextmanager
def _real_message_sizes(scale: Scale) -> Generator[None]:
    """Correct the two places where a node acts on the size of a message that has not shrunk with the vector."""

    def is_really_long(message: bytes) -> bool:
        real_bytes, _ = scale.real_size(kind_of(message), len(message))
        return real_bytes > broadcast.SHORT_BYTES

    def throttle_record(server: StateServer, size_bytes: int) -> Awaitable[None]:
        """Wait until the uplink may send a commit record. The node sees a shrunken rate, so shrink the size too."""
        return server._upload.wait_for_turn(scale.shrink(size_bytes))

    with (
        patch.object(broadcast, "is_long", is_really_long),
        patch.object(StateServer, "_throttle_old_record", throttle_record),
    ):
        yield


@contextmanager
def local_work(scale: Scale) -> Generator[None]:
    """Within the block, let outer steps take virtual time, and let machines share the results of pure functions."""
    thresholds = gc.get_threshold()
    gc.set_threshold(*_GC_THRESHOLDS)
    try:
        with (
            memoised(),  # caches the checks of signatures, records and small chunks
            shared_work(scale.run),  # caches encoded frames, decoded frames and the plans of all-reduces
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
    """Replaces the engine's outer step, and computes each distinct step only once.

    All machines keep their vectors in the same chunk stores, so each can use the state that another has computed.
    """

    def __init__(self, scale: Scale) -> None:
        self._real_step = head._step_in_place
        self._pass_s = scale.processing_time_s(scale.real.state_bytes / scale.real.fragments.count)
        """The virtual time of one outer step, which passes once over one fragment of the real state."""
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
