"""Marks that skip a test, with the reason, where the machine lacks a tool or a privilege.

Namespaces are probed with `unshare`, so that a fault in the code under test cannot cause a skip.
"""

import os
import shutil
import subprocess

import pytest

from swarm.platform import libreoffice
from swarm.sandbox import landlock

# An ordinary user's PATH may lack the folders of the network tools.
_NETWORK_TOOLS_PATH = os.pathsep.join((os.environ.get("PATH", ""), "/usr/sbin", "/sbin"))
_TUN_DEVICE = "/dev/net/tun"


def needs_program(name: str, *, package: str) -> pytest.MarkDecorator:
    """Return a mark for a test that runs a program from this Debian package."""
    return pytest.mark.skipif(shutil.which(name) is None, reason=f"needs `{name}` from the package {package}")


def _can_unshare(*arguments: str) -> bool:
    if shutil.which("unshare") is None:
        return False
    return subprocess.run(["unshare", *arguments], capture_output=True, check=False).returncode == 0


def _needs_network(package_by_tool: dict[str, str]) -> pytest.MarkDecorator:
    """Return a mark for a test that builds an emulated network with these tools."""
    missing = [
        f"`{tool}` from the package {package}"
        for tool, package in package_by_tool.items()
        if shutil.which(tool, path=_NETWORK_TOOLS_PATH) is None
    ]
    if not _can_unshare("--net", "true"):
        missing.append("root's right to create network namespaces")
    if not os.access(_TUN_DEVICE, os.R_OK | os.W_OK):
        missing.append(f"access to {_TUN_DEVICE}")
    return pytest.mark.skipif(bool(missing), reason=f"needs {' and '.join(missing)}")


NEEDS_EMULATED_NETWORK = _needs_network({"ip": "iproute2", "tc": "iproute2"})
NEEDS_EMULATED_NAT = _needs_network({"ip": "iproute2", "tc": "iproute2", "nft": "nftables"})
NEEDS_USER_NAMESPACES = pytest.mark.skipif(
    not _can_unshare("--map-root-user", "--net", "--mount", "mount", "-t", "tmpfs", "none", "/tmp"),
    reason="needs `unshare`, and user namespaces in which it may mount",
)
NEEDS_LIBREOFFICE = pytest.mark.skipif(
    not all(map(libreoffice.is_installed, ("writer", "calc", "impress"))),
    reason="needs the packages libreoffice-writer, libreoffice-calc and libreoffice-impress",
)
NEEDS_LANDLOCK = pytest.mark.skipif(landlock.abi() < landlock.MIN_ABI, reason="needs a kernel with Landlock")
