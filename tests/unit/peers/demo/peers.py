"""Peers of the pilot without a process."""

from pathlib import Path
from unittest.mock import Mock

from peers.demo.members import PilotMember
from peers.demo.peer import Peer
from peers.demo.text.regions import PilotRegion


def peer_of(peer_id: str, region: str, state: Path, own: Path | None = None) -> Peer:
    member = PilotMember(region, PilotRegion(region, {"de": "DE"}), state / "data", own)
    return Peer(peer_id, member, state / "key", state, Mock())
