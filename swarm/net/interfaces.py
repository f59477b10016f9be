"""Lists this machine's IP addresses, and recognises those that are of little use to other machines."""

import socket
from ipaddress import ip_address
from pathlib import Path

import psutil

_BRIDGES = ("docker", "br-", "virbr", "podman", "cni", "lxc", "lxd", "vmnet", "vboxnet")
"""The prefixes of the names that container engines and hypervisors give to their bridges."""
_MAX_HOSTS = {socket.AF_INET: 5, socket.AF_INET6: 2}
"""The most addresses of each family, because invites and announcements have space for only a few."""
_SHORT_LIVED_FLAGS = 0x01 | 0x20
"""Linux's IFA_F_TEMPORARY and IFA_F_DEPRECATED."""


def own_hosts(family: socket.AddressFamily) -> list[str]:
    """Return a few of this machine's addresses, the most useful for other machines first.

    If the system lists no IPv4 address, the result for that family is the loopback address.
    """
    is_ipv4 = family == socket.AF_INET
    poor_hosts = bridged_hosts() if is_ipv4 else _short_lived_hosts()
    ips = [ip_address(host) for host in _hosts(family)]
    ips = [ip for ip in ips if not (ip.version == 6 and ip.is_link_local)]
    if not ips and is_ipv4:
        return ["127.0.0.1"]

    # False sorts first, so public addresses lead and loopback comes last.
    ips.sort(key=lambda ip: (ip.is_loopback, ip.is_link_local or str(ip) in poor_hosts, not ip.is_global))
    return [str(ip) for ip in ips[: _MAX_HOSTS[family]]]


def all_own_hosts() -> frozenset[str]:
    """Return every address of this machine's interfaces."""
    return frozenset((*_hosts(socket.AF_INET), *_hosts(socket.AF_INET6)))


def bridged_hosts() -> frozenset[str]:
    """Return the IPv4 addresses on bridges, which only this machine's containers and virtual machines can reach."""
    try:
        interfaces = psutil.net_if_addrs()
        bridges = [name for name in interfaces if _is_bridge(name)]
    except OSError:
        return frozenset()

    hosts: set[str] = set()
    for name in bridges:
        hosts.update(entry.address for entry in interfaces[name] if entry.family == socket.AF_INET)
    return frozenset(hosts)


def _is_bridge(name: str) -> bool:
    return name.startswith(_BRIDGES) or Path("/sys/class/net", name, "bridge").exists()


def _hosts(family: socket.AddressFamily) -> list[str]:
    try:
        interfaces = psutil.net_if_addrs()
    except OSError:
        return []
    return [entry.address for entries in interfaces.values() for entry in entries if entry.family == family]


def _short_lived_hosts() -> frozenset[str]:
    """Return the IPv6 addresses that expire within days, and would therefore spoil an invite."""
    try:
        lines = Path("/proc/net/if_inet6").read_text(encoding="utf-8").splitlines()
    except OSError:
        return frozenset()

    hosts: set[str] = set()
    for line in lines:
        address_hex, _, _, _, flags_hex, *_ = line.split()
        if int(flags_hex, 16) & _SHORT_LIVED_FLAGS:
            hosts.add(str(ip_address(bytes.fromhex(address_hex))))
    return frozenset(hosts)
