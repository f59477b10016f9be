"""Detects whether this machine runs on battery, in which case a peer on its owner's everyday machine pauses."""

import sys
from contextlib import suppress
from pathlib import Path

import psutil


def is_on_battery(root: Path = Path("/")) -> bool:
    """Return whether the machine has a battery of its own and is unplugged. `root` is where sysfs is looked for."""
    if sys.platform == "linux":
        # On Linux, psutil takes the battery of a wireless mouse for the machine's.
        return _sysfs_says_unplugged(root / "sys/class/power_supply")
    with suppress(OSError, NotImplementedError):
        battery = psutil.sensors_battery()
        return battery is not None and battery.power_plugged is False
    return False


def _sysfs_says_unplugged(folder: Path) -> bool:
    # The scope "Device" marks the power supply of a mouse, a gamepad or a headset.
    supplies = [supply for supply in folder.glob("*") if _read(supply / "scope") != "Device"]
    batteries = [
        supply for supply in supplies if _read(supply / "type") == "Battery" and _read(supply / "present") != "0"
    ]
    states = {_read(battery / "status") for battery in batteries}
    if not batteries or "Charging" in states:
        return False
    # A battery with a charge limit may discharge while it is plugged in.
    if any(_read(supply / "type") == "Mains" and _read(supply / "online") != "0" for supply in supplies):
        return False
    if "Discharging" in states:
        return True
    # The battery is full, or its state is unknown. Any source of power counts now, including a USB-C port.
    sources = [supply for supply in supplies if _read(supply / "type") != "Battery"]
    has_adapter = any(_read(source / "type") == "Mains" for source in sources)
    return has_adapter and all(_read(source / "online") in ("0", "") for source in sources)


def _read(attribute: Path) -> str:
    """Return a sysfs attribute, or an empty string if the driver does not provide it."""
    try:
        return attribute.read_text(errors="replace", encoding="utf-8").strip()
    except OSError:
        return ""
