"""Creates peers of the demo without starting a process."""

from pathlib import Path
from unittest.mock import Mock

from peers.demo.members import PilotMember
from peers.demo.peer import PilotPeer
from peers.demo.text.regions import PilotRegion


def make_unstarted_peer(peer_id: str, region: str, state: Path, own: Path | None = None) -> PilotPeer:
    member = PilotMember(region, PilotRegion(region, {"de": "DE"}), state / "data", own)
    return PilotPeer(peer_id, member, state / "key", state, Mock())
