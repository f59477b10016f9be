"""Finds this machine's addresses on bridges for its own containers and virtual machines (Linux)."""

import socket
from pathlib import Path

import psutil

_BRIDGES = ("docker", "br-", "virbr", "podman", "cni", "lxc", "lxd", "vmnet", "vboxnet")
"""Names of container engines' and hypervisors' bridges begin so."""


def bridged_hosts() -> frozenset[str]:
    """IPv4 addresses at which other machines cannot reach this one; none if the system does not tell."""
    try:
        bridges = [addresses for name, addresses in psutil.net_if_addrs().items() if _is_bridge(name)]
    except OSError:
        return frozenset()
    return frozenset(each.address for addresses in bridges for each in addresses if each.family == socket.AF_INET)


def _is_bridge(name: str) -> bool:
    return name.startswith(_BRIDGES) or Path("/sys/class/net", name, "bridge").exists()
