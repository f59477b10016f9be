"""Patches the engines for the simulation.

One simulated frame stands for a train of real ones, so their few absolute limits are adapted. Their arithmetic takes
its real time in the simulation, and little time on this processor.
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
from swarm.sync.donor import StateServer
from swarm.vector.grid import Buffer
from swarm.vector.outer import OuterStep
from swarm.vector.stored import pin_all

_COLLECTED_EVERY = 100_000, 20, 50
"""Thresholds of the garbage collector. A thousand engines have millions of objects that stay."""
_KEPT_STEPS, _KEPT_ANNOUNCEMENTS = 16, 4096


@contextmanager
def coarse_chunks(network: HomeNetwork) -> Generator[None]:
    """While this lasts, a long frame on its way counts as a sign of life, and limits in bytes are shrunk."""
    ask, scale = SilenceDetector._probe, network.scale

    async def ask_if_still(silence: SilenceDetector, peer: PeerId) -> None:
        if network.is_moving(silence._caller.peer_id, peer):
            silence._mark_alive(peer)
        else:
            await ask(silence, peer)

    def is_really_long(frame: bytes) -> bool:
        return scale.of_frame(kind_of(frame), len(frame))[0] > broadcast.SHORT_BYTES

    def record_turn(donor: StateServer, size_bytes: int) -> Awaitable[None]:
        """Records keep their real size. Counted as they are, they would make a donor's uplink seem endless."""
        return donor._upload.turn(scale.shrunk(size_bytes))

    spot_check_bytes = coordinator.spot_check_bytes(scale.real, scale.sampled_chunks) / scale.times
    with (
        patch.object(coordinator, "spot_check_bytes", return_value=spot_check_bytes),
        patch.object(StateServer, "_record_turn", record_turn),
        patch.object(broadcast, "is_long", is_really_long),
        patch.object(SilenceDetector, "_probe", ask_if_still),
        # These two limits are for one real frame. The network itself breaks streams to dead machines.
        patch.object(audited, "SEND_LIMIT_S", None),
        patch.object(download, "STALL_LIMIT_S", download.STALL_LIMIT_S * scale.real.coarseness * scale.finer),
        patch.object(cohorts, "SERVER_BPS", scale.shrunk(cohorts.SERVER_BPS)),
        patch.object(upload, "_UNMEASURED_BPS", scale.shrunk(upload._UNMEASURED_BPS)),
        patch.object(catchup, "_BYTES_AT_ONCE", scale.shrunk(catchup._BYTES_AT_ONCE)),
        patch.object(catchup, "_COLLECTED_BYTES", scale.shrunk(catchup._COLLECTED_BYTES)),
        patch.object(write_budget, "BYTES_A_DAY", write_budget.BYTES_A_DAY / scale.times),
    ):
        yield


@contextmanager
def local_work(scale: Scale) -> Generator[None]:
    """While this lasts, outer steps take virtual time, and machines share the results of pure functions."""
    thresholds = gc.get_threshold()
    gc.set_threshold(*_COLLECTED_EVERY)
    try:
        with (
            memoised(),
            shared_work(scale.run),
            patch.object(head, "_step_in_place", _OuterSteps(scale)),
            patch.object(announcements, "_verify", lru_cache(_KEPT_ANNOUNCEMENTS)(announcements._verify)),
            patch.object(Run, "_check", _no_check),
        ):
            yield
    finally:
        gc.set_threshold(*thresholds)


def _no_check(*_: object) -> None:
    """No simulated peer sends malformed chunks."""


class _OuterSteps:
    """The outer step. It is computed once for the same state and results: all machines share their chunk stores."""

    def __init__(self, scale: Scale) -> None:
        self._real = head._step_in_place
        self._pass_s = pass_s(scale.real.state_bytes / scale.real.fragments.count)
        self._known: dict[tuple[int, bytes, tuple[float, ...], OuterStep | None, bytes], Successor] = {}

    async def __call__(
        self, run: Run, before: Head, results: Sequence[Buffer], peers: Sequence[float], step: OuterStep | None
    ) -> Successor:
        key = before.round, before.state_digest, tuple(peers), step, b"".join(results)
        await asyncio.sleep(self._pass_s)
        if key not in self._known:
            made = await self._real(run, before, results, peers, step)
            if self._known.setdefault(key, made) is not made:
                made.release()  # another machine was quicker
            if len(self._known) > _KEPT_STEPS:
                self._known.pop(next(iter(self._known))).release()
        known = self._known[key]
        return replace(known, results=results, step_cpu_s=self._pass_s, vectors=pin_all(known.vectors))
