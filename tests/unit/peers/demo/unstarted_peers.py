"""Creates peers of the demo without starting a process. The source calls the demo's run the "pilot"."""

from pathlib import Path
from unittest.mock import Mock

from peers.demo.members import PilotMember
from peers.demo.peer import PilotPeer
from peers.demo.text.regions import PilotRegion


def make_unstarted_peer(peer_id: str, region: str, state: Path, own: Path | None = None) -> PilotPeer:
    """Return a peer with a mock for its process, whose member is named after its region.

    Args:
        state: The peer's state folder, which is not created.
        own: The folder of the text that the member keeps for a model of its own.
    """
    member = PilotMember(region, PilotRegion(region, {"de": "DE"}), state / "data", own)
    process = Mock()
    return PilotPeer(peer_id, member, state / "key", state, process)
