"""Detecting whether a machine runs on battery, so that a volunteer's laptop can pause. The power supplies are faked."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from peers.machine.battery import is_on_battery
from tests.unit.peers.machine.power_supplies import MOUSE, PLUGGED, UNPLUGGED, Supplies, battery, write_supplies

USB_C = {"ucsi-source-psy-USBC000:001": {"type": "USB", "online": "1"}}


@pytest.mark.parametrize(
    ("supplies", "expected"),
    [
        pytest.param({}, False, id="desktop"),
        pytest.param(MOUSE, False, id="desktop with a mouse"),
        pytest.param(MOUSE | UNPLUGGED, False, id="desktop whose firmware lists an adapter"),
        pytest.param(battery("Unknown", present="0") | UNPLUGGED, False, id="empty battery bay"),
        pytest.param(battery("Full") | MOUSE, False, id="charged laptop with a mouse"),
        pytest.param(battery("Discharging") | PLUGGED, False, id="charge limit"),
        pytest.param(battery("Charging") | UNPLUGGED, False, id="charging by USB"),
        pytest.param(battery("Full") | UNPLUGGED | USB_C, False, id="charged by USB"),
        pytest.param(battery("Discharging") | UNPLUGGED | USB_C, True, id="weak USB charger"),
        pytest.param(battery("Unknown") | UNPLUGGED, True, id="unplugged with a silent battery"),
        pytest.param(battery("Discharging") | UNPLUGGED | MOUSE, True, id="unplugged laptop"),
        pytest.param(battery("Not charging") | battery("Discharging", "BAT1"), True, id="second battery"),
        pytest.param(battery("Discharging", "CMB0", scope="System"), True, id="unusual name"),
    ],
)
def test_only_the_machines_own_battery_counts(
    supplies: Supplies, expected: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.platform", "linux")
    write_supplies(tmp_path, supplies)

    assert is_on_battery(tmp_path) is expected


@pytest.mark.parametrize(
    ("power_plugged", "expected"),
    [(None, False), (False, True), (True, False)],
    ids=["unknown", "unplugged", "plugged in"],
)
def test_a_mac_asks_psutil(power_plugged: bool | None, expected: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.platform", "darwin")
    monkeypatch.setattr("psutil.sensors_battery", lambda: SimpleNamespace(power_plugged=power_plugged))

    assert is_on_battery() is expected
