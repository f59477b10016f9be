"""The ways in which a peer can be started."""

import pytest

from tests.unit.peers.running.command_lines import BOOTSTRAP_ADDRESS
from tests.unit.peers.running.samples import INVITE

WAYS_IN = pytest.mark.parametrize("way_in", [INVITE, f"--join {BOOTSTRAP_ADDRESS}"], ids=["invite", "address"])
