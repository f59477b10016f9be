"""Finds this machine's addresses, and those on bridges for its own containers and virtual machines (Linux)."""

import socket
from ipaddress import ip_address
from pathlib import Path

import psutil

_BRIDGES = ("docker", "br-", "virbr", "podman", "cni", "lxc", "lxd", "vmnet", "vboxnet")
"""Names of container engines' and hypervisors' bridges begin so."""
_MAX_HOSTS = {socket.AF_INET: 5, socket.AF_INET6: 2}
"""Invites and announcements hold few addresses."""
_PASSING = 0x01 | 0x20
"""Linux's IFA_F_TEMPORARY and IFA_F_DEPRECATED."""


def own_hosts(family: socket.AddressFamily) -> list[str]:
    """A few addresses of this machine, the most useful for others first; loopback if the system does not tell."""
    poor = bridged_hosts() if family == socket.AF_INET else _passing_hosts()
    found = [ip for ip in map(ip_address, _hosts(family)) if not (ip.version == 6 and ip.is_link_local)]
    found.sort(key=lambda ip: (ip.is_loopback, ip.is_link_local or str(ip) in poor, not ip.is_global))
    return [str(ip) for ip in found[: _MAX_HOSTS[family]]] or (["127.0.0.1"] if family == socket.AF_INET else [])


def all_own_hosts() -> frozenset[str]:
    """Every address of this machine's interfaces."""
    return frozenset((*_hosts(socket.AF_INET), *_hosts(socket.AF_INET6)))


def bridged_hosts() -> frozenset[str]:
    """IPv4 addresses at which other machines cannot reach this one; none if the system does not tell."""
    try:
        cards = psutil.net_if_addrs()
        names = [name for name in cards if name.startswith(_BRIDGES) or Path("/sys/class/net", name, "bridge").exists()]
    except OSError:
        return frozenset()
    return frozenset(each.address for name in names for each in cards[name] if each.family == socket.AF_INET)


def _hosts(family: socket.AddressFamily) -> list[str]:
    try:
        return [each.address for card in psutil.net_if_addrs().values() for each in card if each.family == family]
    except OSError:
        return []


def _passing_hosts() -> frozenset[str]:
    """IPv6 addresses that expire within days, and so would spoil an invite."""
    try:
        rows = [line.split() for line in Path("/proc/net/if_inet6").read_text().splitlines()]
    except OSError:
        return frozenset()
    return frozenset(str(ip_address(bytes.fromhex(row[0]))) for row in rows if int(row[4], 16) & _PASSING)
