"""Helpers for tests that need network namespaces."""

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
    """Asks the system itself, not the code under test."""
    made = subprocess.run(["unshare", "--net", "true"], capture_output=True, check=False)
    path = os.pathsep.join((os.environ.get("PATH", ""), *lab.TOOL_FOLDERS))
    has_tools = all(shutil.which(tool, path=path) for tool in ("ip", "tc", *(["nft"] if nat else [])))
    return made.returncode == 0 and has_tools and os.access(TUN_DEVICE, os.R_OK | os.W_OK)


@contextmanager
def refusal_expected_where_impossible(*, nat: bool = False) -> Generator[None]:
    """The network is built, or the lab names the missing tool or right in one line. Routers with NAT need one tool
    more.
    """
    if can_build_network(nat=nat):
        yield
        return
    with pytest.raises(BenchError, match=r"^no network can be built here: .+|^`\w+` is not installed: .+package \w+$"):
        yield


def used_capacity_share(carried_bytes: int, rate_bps: int, transfer: Transfer) -> float:
    """Share of a link's capacity in that time that was used. A full bucket at the start adds to the capacity."""
    return carried_bytes / (rate_bps / 8 * transfer.seconds + SUPER_PACKET_BYTES)
