"""The two ways to tell a peer which run to join: an invite, or the address of the run's bootstrap node."""

import pytest

from swarm.net.invite import Invite, encode
from tests.unit.charter import samples

RUN_ID = "ab" * 32
BOOTSTRAP_ADDRESS = f"/ip4/127.0.0.1/tcp/1/p2p/{samples.PEERS[1].peer_id}"
INVITE = encode(Invite(RUN_ID, (BOOTSTRAP_ADDRESS,)))
BY_INVITE_AND_BY_ADDRESS = pytest.mark.parametrize(
    "run_locator", [INVITE, f"--join {BOOTSTRAP_ADDRESS}"], ids=["invite", "address"]
)
"""Runs a test twice. Its parameter `run_locator` is the part of the command line that names the run."""
