"""A sample charter, and events of the peer `THIS_PEER` in its run."""

from pathlib import Path

import msgspec

from peers.machine.accelerator import Device
from peers.machine.fit import PlannedPeer
from peers.machine.resources import Resources
from peers.running.options import PeerOptions
from peers.running.run_summary import estimate_lines
from swarm import events
from swarm.charter.manifest import Region
from swarm.node.lifecycle.preflight_process import Findings
from tests.unit.charter import samples

THIS_PEER = samples.PEERS[0].peer_id
OTHER_PEER = samples.PEERS[1].peer_id
CHARTER = msgspec.structs.replace(
    samples.charter(),
    regions=(Region(name="eu", jurisdictions=("DE", "FR")), Region(name="asia", jurisdictions=("JP",))),
)
NODE_STARTED = events.NodeStarted(
    peer=THIS_PEER,
    run_id="",
    region="eu",
    member="open",
    address="",
    min_contributors=1,
    electors=1,
    witnesses=0,
    admission="open",
)


def round_committed(number: int, *peers: str) -> events.RoundCommitted:
    """Return the event of a round to which all of these peers have contributed."""
    return events.RoundCommitted(
        round=number, attempt=1, peers=peers, contributors=peers, voters=2, state_digest="", seconds=1.0
    )


def describe_costs(findings: Findings) -> str:
    """Return the estimate that `tapestry join --verbose` prints on a large CPU machine, after these findings."""
    device = Device(kind="cpu", name="AVX2, 2 cores", memory_bytes=10**10, precisions=("fp32",))
    planned = PlannedPeer(resources=Resources(memory_bytes=10**11))
    return "\n".join(estimate_lines(PeerOptions(state=Path("/state")), CHARTER, findings, device, planned))
