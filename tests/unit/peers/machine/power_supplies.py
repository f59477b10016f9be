"""Writes power supplies as Linux lists them in sysfs."""

from pathlib import Path

MOUSE = {"hidpp_battery_0": {"type": "Battery", "scope": "Device", "status": "Discharging", "capacity": "80"}}
PLUGGED = {"ADP1": {"type": "Mains", "online": "1"}}
UNPLUGGED = {"ADP1": {"type": "Mains", "online": "0"}}
Supplies = dict[str, dict[str, str]]


def battery(status: str, name: str = "BAT0", **more: str) -> Supplies:
    return {name: {"type": "Battery", "status": status, **more}}


def write_supplies(root: Path, supplies: Supplies) -> None:
    for name, attributes in supplies.items():
        folder = root / "sys/class/power_supply" / name
        folder.mkdir(parents=True, exist_ok=True)
        for attribute, value in attributes.items():
            (folder / attribute).write_text(f"{value}\n")
