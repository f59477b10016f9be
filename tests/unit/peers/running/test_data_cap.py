"""`--monthly-gb`: the node counts its traffic, and the peer pauses until old days leave the window."""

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


def reason(cap: DataCap) -> str:
    return Schedule(cap.state, None, print, "", cap).reason_to_idle()


def test_no_31_day_window_exceeds_the_cap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cap = DataCap(tmp_path, 1000 * 10**9)
    reasons = list[str]()
    for day in range(70):
        monkeypatch.setattr(data_cap, "unix_s", (datetime(2027, 1, 20) + timedelta(day)).timestamp)
        reasons.append(reason(cap))
        if not reasons[-1]:
            run_virtual(first_of(cap.count(lambda: 40 * 10**9), asyncio.sleep(day % 2 + 0.1)))
    assert reasons[21:23] == ["", "resting until 2027-02-20: the 1.0 TB of --monthly-gb are used up"]
    assert {reasons[first : first + 31].count("") for first in range(40)} == {22}


@pytest.mark.parametrize("text", [b"", b"\xff", b'{"2027-01-01": -1}', b'{"soon": 1}'])
def test_a_damaged_count_is_not_taken_for_zero(tmp_path: Path, text: bytes) -> None:
    (tmp_path / "traffic.json").write_bytes(text)
    assert "delete it to count traffic from zero" in reason(DataCap(tmp_path, 10**9))


@pytest.mark.parametrize("typed", ["0", "-1", "nan", "inf"])
def test_invalid_cap_is_refused(typed: str) -> None:
    with pytest.raises(UsageError, match="--monthly-gb"):
        monthly_bytes(float(typed))
