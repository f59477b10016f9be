"""A day in a run as findings: growth on the disk, writes and traffic, behind NAT and where others can dial in."""

from collections.abc import Sequence

from peers.machine.daily import Company, PeerInRun
from peers.machine.fit import Planned
from peers.machine.trainer_memory import Choices
from peers.machine.wear import HOME_BPS, least_round_s
from peers.tools.doctor.finding import Finding, good
from swarm.chain.run import Run
from swarm.charter.manifest import Charter
from swarm.clock import unix_s
from swarm.identity.peer_id import PeerId
from swarm.node.discovery.announcements import read_announcement
from swarm.node.discovery.network import Network

USUAL_OTHERS = Company(trainers=49, auxiliary=1, dialable=10)
"""Stands for a run's peers where nobody was asked."""


def days(charter: Charter, others: Company, choices: Choices, link_bps: float | None = None) -> list[Finding]:
    """Findings for a trainer beside these peers; none if the charter does not say how long rounds take."""
    found: list[Finding] = []
    for check, is_dialable in (("a day behind NAT", False), ("a day if dialable", True)) * bool(
        charter.training.round_seconds
    ):
        company = others.joined(trains=True, is_dialable=is_dialable)
        place = PeerInRun(
            charter=charter, company=company, is_dialable=is_dialable, choices=choices, link_bps=link_bps or HOME_BPS
        )
        found.append(good(check, f"{place.among}, {place.daily(charter.training.round_seconds).sentence}{place.once}"))
    return found


def written_bytes_a_day(charter: Charter, planned: Planned) -> int:
    """All writes of a trainer behind NAT, among the usual peers."""
    company = USUAL_OTHERS.joined(trains=True, is_dialable=False)
    place = PeerInRun(charter=charter, company=company, is_dialable=False, choices=planned.choices)
    return place.daily(least_round_s(charter, planned.needs(charter), planned.room.link_bps)).written_bytes


async def others_in(run: Run, network: Network, seeds: Sequence[PeerId]) -> Company:
    """The run's peers by its DHT, which shows a sample of a large run. Raises TimeoutError."""
    sealed, total = await (await network.join_dht(lambda: run, seeds, is_dialable=False)).some()
    read = (read_announcement(data, run, unix_s()) for data in sealed)
    present = [each for each in read if each is not None and each.phase != "leaving"]
    auxiliary = sum(each.phase == "auxiliary" for each in present)
    trainers = len(present) - auxiliary + max(0, total - len(sealed))
    return Company(trainers=trainers, auxiliary=auxiliary, dialable=sum(each.dialable for each in present))
