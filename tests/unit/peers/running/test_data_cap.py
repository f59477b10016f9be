"""`--monthly-gb` caps a peer's traffic in any 31 days: it pauses near the cap, until old days leave that window."""

import asyncio
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from benchmarks.memory_network import run_virtual
from peers.running.options import monthly_bytes
from peers.running.schedule import Schedule
from swarm.errors import UsageError
from swarm.net.tasks import first_of
from swarm.node.lifecycle import data_cap
from swarm.node.lifecycle.data_cap import DataCap

GB = 10**9
WINDOW_DAYS = 31


def reason_to_pause(cap: DataCap) -> str:
    """Return why a peer with this cap may not run now, or an empty string if it may."""
    return Schedule(cap.state, hours=None, show_idle=print, resume_command="", cap=cap).reason_to_idle()


def run_node(cap: DataCap, *, traffic_bytes: int, duration_s: float) -> None:
    """Let a node count this traffic, and end after `duration_s` of virtual time."""
    run_virtual(first_of(cap.count(lambda: traffic_bytes), asyncio.sleep(duration_s)))


def test_no_31_day_window_exceeds_the_cap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cap = DataCap(tmp_path, monthly_bytes=1000 * GB)
    # A day's 40 GB count as 44 with the protocols' overhead, so the 22nd day passes 95 % of the cap.
    working_days = 22
    reasons_by_day = list[str]()

    for day in range(70):
        today = datetime(2027, 1, 20) + timedelta(days=day)
        monkeypatch.setattr(data_cap, "unix_s", today.timestamp)
        reason = reason_to_pause(cap)
        reasons_by_day.append(reason)
        if not reason:
            # However briefly the node runs, its traffic must count exactly once.
            run_node(cap, traffic_bytes=40 * GB, duration_s=0.1 if day % 2 == 0 else 1.1)

    assert reasons_by_day[working_days - 1] == ""
    assert reasons_by_day[working_days] == "resting until 2027-02-20: the 1.0 TB of --monthly-gb are used up"
    for first_day in range(len(reasons_by_day) - WINDOW_DAYS + 1):
        assert reasons_by_day[first_day : first_day + WINDOW_DAYS].count("") == working_days


@pytest.mark.parametrize("content", [b"", b"\xff", b'{"2027-01-01": -1}', b'{"soon": 1}'])
def test_a_damaged_count_is_not_taken_for_zero(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "traffic.json").write_bytes(content)

    assert "delete it to count traffic from zero" in reason_to_pause(DataCap(tmp_path, monthly_bytes=GB))


@pytest.mark.parametrize("value", ["0", "-1", "nan", "inf"])
def test_invalid_cap_is_refused(value: str) -> None:
    with pytest.raises(UsageError, match="--monthly-gb"):
        monthly_bytes(float(value))
