"""Writes batteries and chargers as Linux lists them in /sys, below a folder that stands for the root."""

from pathlib import Path

from tests.unit.peers.machine.fake_machine import write_file

Supplies = dict[str, dict[str, str]]
"""The attributes of each power supply, by its name. Combine several with `|`."""

MOUSE = {"hidpp_battery_0": {"type": "Battery", "scope": "Device", "status": "Discharging", "capacity": "80"}}
"""The battery of a wireless mouse, which Linux lists beside the machine's own."""
PLUGGED = {"ADP1": {"type": "Mains", "online": "1"}}
UNPLUGGED = {"ADP1": {"type": "Mains", "online": "0"}}


def battery(status: str, name: str = "BAT0", **attributes: str) -> Supplies:
    return {name: {"type": "Battery", "status": status, **attributes}}


def write_supplies(root: Path, supplies: Supplies) -> None:
    for name, attributes in supplies.items():
        for attribute, value in attributes.items():
            write_file(root, f"sys/class/power_supply/{name}/{attribute}", f"{value}\n")
