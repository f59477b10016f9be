"""The benchmark worker for our competitor: hivemind's `DecentralizedAverager`, with only `target_group_size` changed.

Compression is `Uniform8BitQuantization` for `int8` and none for `float32`. All peers call `step` at once, each with its
own DHT process, averager process and libp2p daemon, which is how its users run it. The phases are read from
`StepControl.stage`: forming the group lasts from the call until the stage says that the all-reduce runs.
"""

import asyncio
import warnings

import benchmarks.hivemind_patches  # noqa: F401  # pyright: ignore[reportUnusedImport]

# isort: split
import hivemind
from hivemind.averaging.control import AveragingStage, StepControl
from hivemind.compression import CompressionBase, NoCompression, Uniform8BitQuantization

from benchmarks.workers.interface import RoundFigures, Worker, WorkerContext
from swarm.clock import monotonic_s

_STAGE_POLL_S = 0.005
"""The resolution of the phase times. Polling at this rate costs the worker about one per cent of a core."""
_COMPRESSIONS: dict[str, CompressionBase] = {"int8": Uniform8BitQuantization(), "float32": NoCompression()}


class HivemindWorker(Worker):
    """One averager in the group of all peers."""

    _dht: hivemind.DHT
    _averager: hivemind.DecentralizedAverager

    async def prepare(self, context: WorkerContext) -> None:
        if context.plan.codec not in _COMPRESSIONS:
            raise ValueError(f"hivemind is measured with {' or '.join(_COMPRESSIONS)}, not {context.plan.codec}")
        # hivemind's codec uses torch's old quantisation calls; its helper processes inherit this filter.
        warnings.filterwarnings("ignore", message=".*quantize_per_tensor", category=UserWarning)
        initial_peers = [] if context.rank == 0 else (await context.rendezvous.read("hivemind")).split()
        # Both constructors block, and must: they set signal handlers, which only the main thread may do.
        self._dht = hivemind.DHT(initial_peers=initial_peers, start=True)
        if context.rank == 0:
            context.rendezvous.publish("hivemind", "\n".join(map(str, self._dht.get_visible_maddrs())))
        self._averager = hivemind.DecentralizedAverager(
            [context.vector],  # moved to shared memory in place
            self._dht,
            start=True,
            prefix="bench",
            target_group_size=context.world_size,
            compression=_COMPRESSIONS[context.plan.codec],
        )

    async def round(self) -> RoundFigures:
        called_s = monotonic_s()
        control = self._averager.step(wait=False)
        assert isinstance(control, StepControl)

        grouped_s = None
        polled_s = called_s
        last_stage = AveragingStage.IDLE
        while not control.done():
            stage = control.stage
            polled_s = monotonic_s()
            has_just_begun_allreduce = stage is AveragingStage.RUNNING_ALLREDUCE and last_stage is not stage
            if has_just_begun_allreduce:
                grouped_s = polled_s  # if hivemind retries, its last attempt counts
            last_stage = stage
            await asyncio.sleep(_STAGE_POLL_S)
        ended_s = monotonic_s()
        if grouped_s is None:  # a small vector's all-reduce can begin and end between two polls
            grouped_s = polled_s
        gathered = control.result()
        return RoundFigures(form_s=grouped_s - called_s, data_s=ended_s - grouped_s, group_size=len(gathered))

    async def close(self) -> None:
        self._averager.shutdown()
        self._dht.shutdown()
