"""Tests of `Upload`, which serves downloads at full speed except during a round's data phase."""

import asyncio

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.run import Run
from swarm.charter.manifest import MEASURED_DEADLINES
from swarm.clock import monotonic_s
from swarm.sync.upload import SHARE, Upload, unlimited_upload
from tests.simulation import make_charter

MB = 1_000_000
ROSTER = events.RosterReady(round=3, attempt=1, leader="a", peers=("a", "b"), form_s=0.1)
ABORTED = events.RoundAborted(round=3, attempt=1, reason="none")
COMMITTED = events.RoundCommitted(
    round=3, attempt=1, peers=(), contributors=(), voters=2, state_digest="00", seconds=1.0
)
ENDS = (COMMITTED, ABORTED, events.RoundInDoubt(round=3, attempt=1))


async def seconds_for(upload: Upload, pieces: int) -> float:
    began_s = monotonic_s()
    for _ in range(pieces):
        await upload.wait_for_turn(MB)
    return monotonic_s() - began_s


def test_between_data_phases_nothing_waits() -> None:
    async def main() -> None:
        upload = Upload(lambda: 8 * MB)
        assert await seconds_for(upload, 100) == 0
        upload.on_event(events.AttemptStarted(round=3, attempt=1, leader="a"))
        assert await seconds_for(upload, 100) == 0
        assert await seconds_for(unlimited_upload(), 100) == 0

    run_virtual(main())


@pytest.mark.parametrize("newcomers", [1, 4])
def test_newcomers_together_get_a_fixed_share_of_the_link_in_a_data_phase(newcomers: int) -> None:
    async def main() -> None:
        upload = Upload(lambda: 80 * MB)
        upload.on_event(ROSTER)
        began_s = monotonic_s()
        await asyncio.gather(*(seconds_for(upload, 10) for _ in range(newcomers)))
        assert monotonic_s() - began_s == pytest.approx(newcomers * 10 / (SHARE * 10), rel=0.01)

    run_virtual(main())


@pytest.mark.parametrize("end", ENDS, ids=lambda event: type(event).__name__)
def test_waiting_uploads_proceed_as_soon_as_the_round_ends(end: events.AnyEvent) -> None:
    async def main() -> None:
        upload = Upload(lambda: 8)
        upload.on_event(ROSTER)
        waiting = asyncio.create_task(seconds_for(upload, 3))
        await asyncio.sleep(7.0)
        assert not waiting.done()
        upload.on_event(
            events.Reduced(round=3, attempt=1, chunks=1, reduce_s=1.0)
        )  # others may still be fetching results
        await asyncio.sleep(1.0)
        assert not waiting.done()
        upload.on_event(end)
        assert await waiting == pytest.approx(8.0)

    run_virtual(main())


def test_unmeasured_link_still_allows_uploads() -> None:
    async def main() -> None:
        upload = Upload(lambda: 0)
        upload.on_event(ROSTER)
        assert 0 < await seconds_for(upload, 1) < 30

    run_virtual(main())


def test_cancelled_waiters_do_not_delay_later_uploads() -> None:
    async def main() -> None:
        upload = Upload(lambda: 80 * MB)  # a piece a second
        upload.on_event(ROSTER)
        for _ in range(50):
            waiting = asyncio.create_task(seconds_for(upload, 1))
            await asyncio.sleep(0)
            waiting.cancel()
            await asyncio.gather(waiting, return_exceptions=True)
        assert await seconds_for(upload, 1) == pytest.approx(1.0)

    run_virtual(main())


@pytest.mark.parametrize(("needed", "share"), [(0.1, 0.85), (0.9, SHARE)])
def test_downloads_get_the_uplink_that_a_round_leaves(needed: float, share: float) -> None:
    async def main() -> None:
        run = Run(make_charter(2))
        upload = Upload(lambda: 8 * MB, run)
        reduce_s = (run.encoded_bytes_total + run.part_bytes_total) / (needed * MB)
        upload.on_event(events.Reduced(round=2, attempt=1, chunks=1, reduce_s=reduce_s))
        upload.on_event(ROSTER)
        assert await seconds_for(upload, 10) == pytest.approx(10 / share)

    run_virtual(main())


def test_fast_measured_uplink_allows_more_concurrent_downloads() -> None:
    async def main() -> None:
        upload = Upload(lambda: 0, Run(replace(make_charter(2), deadlines=MEASURED_DEADLINES)))
        assert upload.slot_count == 0
        for _ in range(30):
            await upload.wait_for_turn(125 * MB)
            await asyncio.sleep(1.0)
        assert upload.slot_count in (19, 20)

    run_virtual(main())
