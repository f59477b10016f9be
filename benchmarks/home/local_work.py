"""Makes the engines' arithmetic take its real time in the simulation, and little time on this processor."""

import asyncio
import gc
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache
from unittest.mock import patch

from benchmarks.home.scale import Scale, pass_s
from benchmarks.shared_work import memoised, shared_work
from swarm.chain.run import Run
from swarm.node.discovery import announcements
from swarm.storage import head
from swarm.storage.head import Head, Successor
from swarm.vector.bounds import Buffer
from swarm.vector.stored import pin_all

_COLLECTED_EVERY = 100_000, 20, 50
"""Thresholds of the garbage collector. A thousand engines have millions of objects that stay."""
_KEPT_STEPS, _KEPT_ANNOUNCEMENTS = 16, 4096


@contextmanager
def local_work(scale: Scale) -> Generator[None]:
    """While this lasts, outer steps take virtual time, and machines share the results of pure functions."""
    thresholds = gc.get_threshold()
    gc.set_threshold(*_COLLECTED_EVERY)
    try:
        with (
            memoised(),
            shared_work(scale.run),
            patch.object(head, "_write_over", _OuterSteps(scale)),
            patch.object(announcements, "_verified", lru_cache(_KEPT_ANNOUNCEMENTS)(announcements._verified)),
            patch.object(Run, "_check", lambda *_: None),  # no simulated peer sends malformed chunks
        ):
            yield
    finally:
        gc.set_threshold(*thresholds)


class _OuterSteps:
    """The outer step. It is computed once for the same state and results: all machines share their chunk stores."""

    def __init__(self, scale: Scale) -> None:
        self._real = head._write_over
        self._pass_s = pass_s(scale.fragment_bytes * (1 + scale.run.rule.vectors))
        self._known: dict[tuple[int, bytes, tuple[float, ...], bytes], Successor] = {}

    async def __call__(self, run: Run, before: Head, results: Sequence[Buffer], peers: Sequence[float]) -> Successor:
        key = before.round, before.state_digest, tuple(peers), b"".join(results)
        await asyncio.sleep(self._pass_s)
        if key not in self._known:
            made = await self._real(run, before, results, peers)
            if self._known.setdefault(key, made) is not made:
                made.release()  # another machine was quicker
            if len(self._known) > _KEPT_STEPS:
                self._known.pop(next(iter(self._known))).release()
        known = self._known[key]
        return replace(known, results=results, step_cpu_s=self._pass_s, vectors=pin_all(known.vectors))
