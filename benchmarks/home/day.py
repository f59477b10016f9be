"""Draws the machines of a simulated run, and the times at which each is switched on.

A *stay* is a period in which a machine is on. It ends with a *goodbye*, which is a clean stop, or with a power cut.
*Steady* PCs stay on around the clock, and *night* PCs run only at night. Times count from the run's founding, which is
four hours before the first night ends, so that even a short simulation has every kind of event:

    0:00   the server starts, then a lone PC; the other steady PCs follow one by one
    1:00   the night PCs arrive together, without any state
    2:10   a newcomer arrives
    2:40   the server loses power for an hour
    4:00   the night PCs leave, a quarter of them without a goodbye

From then on nights last from 19:00 to 4:00. Every day the server is off from 12:00 to 13:00, and three PCs lose power
for some minutes. The last newcomer arrives at 17:00.

More than 100 PCs would download for hours, so in such a run all start with the initial state, and all are steady:

    0:00   the servers start; the PCs follow within a minute
    1:00   from now on, 5 % of the PCs lose power in every hour, each for some minutes
    1:10   the first server loses power for an hour, as it does every day at 12:00

A *rough* run has the first timetable, with unequal links, households, daily changes of address, and these events:

    0:50   the first server dies until 5:00, so the night PCs come without it
    2:00   two PCs break, and the links of two more begin to lose packets; another PC has never done any work
    4:20   the household of the two oldest PCs loses power for 40 minutes
"""

import math
import random
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Literal

import msgspec

MINUTE_S = 60.0
HOUR_S = 3600.0
DAY_S = 86_400.0
MAX_DOWNLOADING = 100
"""The largest number of PCs that begin without a state."""
_POWER_CUTS_PER_HOUR = 0.05
_FIRST_DIALABLE_STEADY_PCS = 2
"""This many steady PCs become dialable before any night PC does."""
_SHARE_WITHOUT_GOODBYE = 0.25
_MAX_SPEED = 10.0
_SHARE_KEEPING_PORTS = 0.7
"""The assumed share of routers that allow hole punching. Two peers behind NAT both need such a router."""

Fault = Literal["", "noise", "repeats", "idle"]
"""How a PC is broken: its gradients are noise, it resends old updates, or it claims work without training."""
Span = tuple[float, float]
"""A start and an end, in seconds since the run was founded."""

# The settings of a rough run.
_FAULT_BY_PC: dict[int, Fault] = {3: "noise", 4: "repeats", 5: "idle"}
_LOSS_BY_LAST_DIGIT = {6: 0.01, 7: 0.001}
"""The share of packets that a PC's link loses, by the last digit of the PC's number."""
_HOUSEMATE_LAST_DIGIT = 1
"""A PC whose number ends in this digit shares a household with the PC before it."""
_TROUBLE_S = 2 * HOUR_S
_DEAD_SERVER_S: Span = (50 * MINUTE_S, 5 * HOUR_S)
_HOUSEHOLD_POWER_CUT_S: Span = (260 * MINUTE_S, 5 * HOUR_S)
_NODE_CORES = 2


class Setup(msgspec.Struct, frozen=True, kw_only=True):
    """The options of a simulation."""

    peers: int
    days: float
    seed: int
    up_mbit: float
    down_mbit: float
    server_mbit: float
    nat_share: float
    """The share of PCs that are behind NAT, and cannot be dialled."""
    night_share: float
    """The share of PCs that run only at night."""
    servers: int = 1
    """The number of the founder's auxiliary peers."""
    rough: bool = False

    @property
    def starts_with_state(self) -> bool:
        """Whether all machines begin with the initial state, instead of downloading it."""
        return self.peers > MAX_DOWNLOADING


@dataclass(frozen=True)
class Stay:
    """A period during which a machine is switched on."""

    from_s: float
    to_s: float
    says_goodbye: bool = False


@dataclass(frozen=True, kw_only=True)
class Host:
    """One machine's hardware, link, habits and faults."""

    kind: Literal["server", "steady", "night"]
    up_bps: float
    down_bps: float
    is_dialable: bool = True
    keeps_ports: bool = True
    """Whether its router allows hole punching."""
    speed: float = 0.0
    """Its training speed, in units of the gaming GPU that `tapestry found` plans for. It is 0 for a server."""
    stays: tuple[Stay, ...] = ()
    has_own_text: bool = False
    """Whether it trains on its own text instead of the run's, and therefore saves every round."""
    cores: int = 0
    """The cores that its node has for work on parts and means. With 0, that work takes no time."""
    household: int | None = None
    """PCs with the same number share power, address and link. It is None for a machine that is alone."""
    new_addresses_s: tuple[float, ...] = ()
    """The times at which its IP address changes."""
    loss: float = 0.0
    """The share of packets that its link loses."""
    fault: Fault = ""
    trouble_from_s: float = 0.0
    """The time at which its packet loss and its fault begin."""


def outages(setup: Setup) -> list[Span]:
    """Return the periods in which the first server is off."""
    if setup.rough:
        spans = [_DEAD_SERVER_S]
    else:
        first_start_s = (70 if setup.starts_with_state else 160) * MINUTE_S
        spans = [(first_start_s, first_start_s + HOUR_S)]
    for day_s in _day_starts_s(setup):
        spans.append((day_s + 12 * HOUR_S, day_s + 13 * HOUR_S))
    return [(start_s, end_s) for start_s, end_s in spans if start_s < setup.days * DAY_S]


def hosts(setup: Setup) -> list[Host]:
    """Draw all machines: first the servers, then the steady PCs, then the night PCs."""
    rng = random.Random(setup.seed)
    if setup.starts_with_state:
        steady_pcs = setup.peers
        stays = [_stays_with_random_power_cuts(setup, rng) for _ in range(steady_pcs)]
    else:
        steady_pcs = max(1, setup.peers - round(setup.peers * setup.night_share))
        stays = _steady_stays(setup, steady_pcs, rng)
        stays += [_night_stays(setup, rng) for _ in range(steady_pcs, setup.peers)]

    machines: list[Host] = []
    server_bps = setup.server_mbit * 1e6
    for number in range(setup.servers):
        power_cuts = outages(setup) if number == 0 else []
        machines.append(
            Host(kind="server", up_bps=server_bps, down_bps=server_bps, stays=_stays_between(0.0, power_cuts))
        )

    dialable_pcs = _dialable_pcs(setup, steady_pcs)
    for number in range(setup.peers):
        pc = Host(
            kind="steady" if number < steady_pcs else "night",
            up_bps=setup.up_mbit * 1e6,
            down_bps=setup.down_mbit * 1e6,
            is_dialable=number in dialable_pcs,
            keeps_ports=rng.random() < _SHARE_KEEPING_PORTS,
            speed=_MAX_SPEED ** rng.random(),
            stays=stays[number],
        )
        machines.append(pc)
    return _add_rough_conditions(setup, machines) if setup.rough else machines


def _dialable_pcs(setup: Setup, steady_pcs: int) -> list[int]:
    """Return the numbers of the PCs that can be dialled.

    They are chosen in this order: PCs 0 and 2, the night PCs, the remaining steady PCs, and PC 1 last. So a run usually
    begins with one dialable PC and one behind NAT.
    """
    steady = [0, *range(2, steady_pcs)]
    if steady_pcs > 1:
        steady.append(1)
    night = range(steady_pcs, setup.peers)
    by_priority = [*steady[:_FIRST_DIALABLE_STEADY_PCS], *night, *steady[_FIRST_DIALABLE_STEADY_PCS:]]
    behind_nat = round(setup.peers * setup.nat_share)
    return by_priority[: setup.peers - behind_nat]


def _add_rough_conditions(setup: Setup, machines: list[Host]) -> list[Host]:
    """Return the same machines with unequal links, households, changing addresses, packet loss and faults."""
    rng = random.Random(f"rough {setup.seed}")
    servers = machines[: setup.servers]
    pcs = machines[setup.servers :]

    # The first PC loses power once more, and its housemate will inherit that.
    first_stay, *later_stays = pcs[0].stays
    before_cut, after_cut = _stays_between(first_stay.from_s, [_HOUSEHOLD_POWER_CUT_S])
    pcs[0] = replace(pcs[0], stays=(before_cut, replace(after_cut, to_s=first_stay.to_s), *later_stays))

    for number, pc in enumerate(pcs):
        # The first household has the fastest link, so that its PCs join the roster first and serve longest.
        link_factor = 2 if number == 0 else 2 ** rng.uniform(-1, 1)
        address_change_s = rng.uniform(0, DAY_S)

        if number % 10 == _HOUSEMATE_LAST_DIGIT and pcs[number - 1].kind == pc.kind:
            housemate = replace(pcs[number - 1], household=number)
            own_first_stay = replace(housemate.stays[0], from_s=min(pc.stays[0].from_s, _TROUBLE_S))
            stays = (own_first_stay, *housemate.stays[1:])
            pcs[number - 1] = housemate
            pcs[number] = replace(housemate, is_dialable=pc.is_dialable, speed=pc.speed, stays=stays)
            continue

        fault = _FAULT_BY_PC.get(number, "")
        starts_healthy = pc.kind == "steady" and fault != "idle"
        pcs[number] = replace(
            pc,
            up_bps=pc.up_bps * link_factor,
            down_bps=pc.down_bps * link_factor,
            new_addresses_s=tuple(day_s + address_change_s for day_s in _day_starts_s(setup)),
            loss=_LOSS_BY_LAST_DIGIT.get(number % 10, 0.0),
            fault=fault,
            trouble_from_s=_TROUBLE_S if starts_healthy else 0.0,
        )
    return [replace(host, cores=_NODE_CORES) for host in (*servers, *pcs)]


def average_swarm(machines: Iterable[Host], end_s: float) -> tuple[float, float]:
    """Return the average number of PCs that are on until `end_s`, and their average total speed in gaming GPUs."""
    mean_pcs = 0.0
    mean_gpus = 0.0
    for machine in machines:
        if machine.kind == "server":
            continue
        for stay in machine.stays:
            if stay.from_s < end_s:
                share_of_time = (min(stay.to_s, end_s) - stay.from_s) / end_s
                mean_pcs += share_of_time
                mean_gpus += machine.speed * share_of_time
    return mean_pcs, mean_gpus


def expected_swarm(setup: Setup, days: float) -> tuple[float, float]:
    """Return `average_swarm` for the simulated PCs if they followed their timetables for this many days."""
    # Speeds are drawn after the stays, so a longer setup has other speeds. Take only its stays.
    longer_hosts = hosts(msgspec.structs.replace(setup, days=days))
    machines = [replace(host, stays=longer.stays) for host, longer in zip(hosts(setup), longer_hosts, strict=True)]
    return average_swarm(machines, days * DAY_S)


def _steady_stays(setup: Setup, count: int, rng: random.Random) -> list[tuple[Stay, ...]]:
    """Draw the stays of all steady PCs. Up to two of them are late newcomers, if at least three others remain."""
    late_starts_s = [130 * MINUTE_S, 17 * HOUR_S][: max(0, count - 3)]
    early_starts_s = [MINUTE_S, 15 * MINUTE_S, *(rng.uniform(20, 35) * MINUTE_S for _ in range(count))]
    early_starts_s = early_starts_s[: count - len(late_starts_s)]

    power_cuts: list[list[Span]] = [[] for _ in range(count)]
    for day_s in _day_starts_s(setup):
        for hour in (6, 9, 22):
            start_s = day_s + (hour + rng.random()) * HOUR_S
            # The first cut of a day hits the PC with the longest service, which is likely to vote.
            victim = 0 if hour == 6 else rng.randrange(len(early_starts_s))
            power_cuts[victim].append((start_s, start_s + rng.uniform(1, 10) * MINUTE_S))
    starts_s = early_starts_s + late_starts_s
    return [_stays_between(start_s, cuts) for start_s, cuts in zip(starts_s, power_cuts, strict=True)]


def _stays_with_random_power_cuts(setup: Setup, rng: random.Random) -> tuple[Stay, ...]:
    """Draw the stays of one PC in a large run, where power cuts come at random from the first hour on."""
    first_start_s = rng.uniform(30, 40)
    power_cuts: list[Span] = []
    powered_since_s = HOUR_S
    while True:
        cut_s = powered_since_s + rng.expovariate(_POWER_CUTS_PER_HOUR) * HOUR_S
        if cut_s >= setup.days * DAY_S:
            return _stays_between(first_start_s, power_cuts)
        powered_since_s = cut_s + rng.uniform(1, 10) * MINUTE_S
        power_cuts.append((cut_s, powered_since_s))


def _night_stays(setup: Setup, rng: random.Random) -> tuple[Stay, ...]:
    """Draw the stays of one night PC."""
    nights = [(HOUR_S, 4 * HOUR_S)]
    nights += [(day_s + 19 * HOUR_S, day_s + 28 * HOUR_S) for day_s in _day_starts_s(setup)]
    stays: list[Stay] = []
    for start_s, end_s in nights:
        stay = Stay(
            from_s=start_s + rng.uniform(0, MINUTE_S),
            to_s=end_s + rng.uniform(0, MINUTE_S),
            says_goodbye=rng.random() >= _SHARE_WITHOUT_GOODBYE,
        )
        stays.append(stay)
    return tuple(stays)


def _stays_between(start_s: float, power_cuts: Iterable[Span]) -> tuple[Stay, ...]:
    """Return the stays of a machine that is on from `start_s` for ever, except during its power cuts."""
    stays: list[Stay] = []
    for cut_s, restored_s in power_cuts:
        stays.append(Stay(start_s, cut_s))
        start_s = restored_s
    stays.append(Stay(start_s, math.inf))
    return tuple(stays)


def _day_starts_s(setup: Setup) -> list[float]:
    return [day * DAY_S for day in range(math.ceil(setup.days))]
