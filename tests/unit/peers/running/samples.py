"""A sample charter, and the events of a peer that joins its run."""

from pathlib import Path

import msgspec

from peers.machine.accelerator import Device
from peers.machine.fit import PlannedPeer
from peers.machine.resources import Resources
from peers.running.options import PeerOptions
from peers.running.run_summary import estimate_lines
from swarm import events
from swarm.charter.manifest import Region
from swarm.net.invite import Invite, encode
from swarm.node.lifecycle.preflight_process import Findings
from tests.unit.charter import samples

ME = samples.PEERS[0].peer_id
OTHER = samples.PEERS[1].peer_id
CHARTER = msgspec.structs.replace(
    samples.charter(),
    regions=(Region(name="eu", jurisdictions=("DE", "FR")), Region(name="asia", jurisdictions=("JP",))),
)


def estimated(found: Findings) -> str:
    device = Device("cpu", "AVX2, 2 cores", 10**10, ("fp32",))
    planned = PlannedPeer(resources=Resources(memory_bytes=10**11))
    return "\n".join(estimate_lines(PeerOptions(state=Path("/state")), CHARTER, found, device, planned))


def committed(number: int, *peers: str) -> events.RoundCommitted:
    return events.RoundCommitted(
        round=number, attempt=1, peers=peers, contributors=peers, voters=2, state_digest="", seconds=1.0
    )


def samples_started() -> events.NodeStarted:
    return events.NodeStarted(
        peer=ME,
        run_id="",
        region="eu",
        member="open",
        address="",
        min_contributors=1,
        electors=1,
        witnesses=0,
        admission="open",
    )


INVITE = encode(Invite("ab" * 32, (f"/ip4/127.0.0.1/tcp/1/p2p/{OTHER}",)))
