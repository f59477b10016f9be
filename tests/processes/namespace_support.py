"""Helpers for tests that use the WAN lab, which builds an emulated network out of Linux network namespaces."""

import os
import shutil
import subprocess
from collections.abc import Generator
from contextlib import contextmanager

import pytest

from benchmarks.harness import BenchError
from benchmarks.wan import lab
from benchmarks.wan.namespace import TUN_DEVICE
from benchmarks.wan.probe import Transfer
from benchmarks.wan.topology import SUPER_PACKET_BYTES


def can_build_network(*, nat: bool = False) -> bool:
    """Return whether this user has the rights and tools to build a network, without asking the code under test."""
    unshare = subprocess.run(["unshare", "--net", "true"], capture_output=True, check=False)
    tools = ["ip", "tc", "nft"] if nat else ["ip", "tc"]
    search_path = os.pathsep.join((os.environ.get("PATH", ""), *lab.TOOL_FOLDERS))
    has_tools = all(shutil.which(tool, path=search_path) for tool in tools)
    return unshare.returncode == 0 and has_tools and os.access(TUN_DEVICE, os.R_OK | os.W_OK)


@contextmanager
def refusal_expected_where_impossible(*, nat: bool = False) -> Generator[None]:
    """Run the block as it is if a network can be built here, and otherwise expect the lab to name what is missing.

    Args:
        nat: Whether the network has routers with NAT, which need one more tool.
    """
    if can_build_network(nat=nat):
        yield
        return
    with pytest.raises(BenchError, match=r"^no network can be built here: .+|^`\w+` is not installed: .+package \w+$"):
        yield


def used_capacity_share(carried_bytes: int, rate_bps: int, transfer: Transfer) -> float:
    """Return the share of a link's capacity that a transfer has used."""
    # The rate limiter starts with a full token bucket, which lets one more packet through.
    capacity_bytes = rate_bps / 8 * transfer.seconds + SUPER_PACKET_BYTES
    return carried_bytes / capacity_bytes
