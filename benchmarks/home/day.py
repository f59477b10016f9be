"""The machines of a simulated run, and when each is on. Pure.

The run is founded four hours before its first morning, so that a short simulation has every kind of event:

    0:00   the server starts, then a lone PC; other PCs that stay on follow one by one
    1:00   the night PCs come together, without any state
    2:10   a newcomer
    2:40   the server loses power for an hour
    4:00   the night PCs leave, a quarter of them without a goodbye

From then on nights last from 19:00 to 4:00. Every day the server is off from 12:00 to 13:00, and three PCs lose power
for some minutes. The last newcomer comes at 17:00.

More than 100 PCs would download for hours. They all hold the first state instead, and none keeps to the night:

    0:00   the servers start; the PCs follow within a minute
    1:00   from now on, 5 % of the PCs lose power in every hour, each for some minutes
    1:10   the first server loses power for an hour, as it does every day at 12:00

A rough run has the first timetable, with unequal links, households, a new address for each every day, and these events:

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

MINUTE_S, HOUR_S, DAY_S = 60.0, 3600.0, 86_400.0
MAX_DOWNLOADING = 100
"""The most PCs that begin without a state."""
_CUT_AN_HOUR = 0.05
_STEADY_DIALABLE = 2
_WITHOUT_GOODBYE = 0.25
_FASTEST = 10.0
_KEEPS_PORTS = 0.7
"""Assumed share of the routers that allow hole punching. Two peers behind NAT both need such a router."""

Fault = Literal["", "noise", "repeats", "idle"]
_FAULTS: dict[int, Fault] = {3: "noise", 4: "repeats", 5: "idle"}
"""By the number of a PC."""
_HOUSEMATE, _LOSSES = 1, {6: 0.01, 7: 0.001}
"""By the last digit of that number. A housemate lives with the PC before it."""
_DEAD_SERVER_S, _TROUBLE_S, _POWER_CUT_S = (50 * MINUTE_S, 5 * HOUR_S), 2 * HOUR_S, (260 * MINUTE_S, 5 * HOUR_S)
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
    night_share: float
    servers: int = 1
    """The founder's auxiliary peers."""
    rough: bool = False

    @property
    def holds_state(self) -> bool:
        """Whether all machines have the first state from the start."""
        return self.peers > MAX_DOWNLOADING


@dataclass(frozen=True)
class Stay:
    """A time in which a machine is on."""

    from_s: float
    to_s: float
    says_goodbye: bool = False


@dataclass(frozen=True, kw_only=True)
class Host:
    """One machine."""

    kind: Literal["server", "steady", "night"]
    up_bps: float
    down_bps: float
    is_dialable: bool = True
    keeps_ports: bool = True
    speed: float = 0.0
    """In the gaming GPUs that `tapestry found` plans for."""
    stays: tuple[Stay, ...] = ()
    cores: int = 0
    """For its node's work on parts and means; 0 if that takes no time."""
    household: int | None = None
    """PCs with the same number share power, address and link. None for a machine that is alone."""
    new_addresses_s: tuple[float, ...] = ()
    loss: float = 0.0
    """Share of the packets that its link loses."""
    fault: Fault = ""
    trouble_from_s: float = 0.0
    """When loss and fault begin."""


def outages(setup: Setup) -> list[tuple[float, float]]:
    """Start and end of each time without the first server."""
    starts_s = ((70 if setup.holds_state else 160) * MINUTE_S, *(day_s + 12 * HOUR_S for day_s in _days_s(setup)))
    first, *daily = ((start_s, start_s + HOUR_S) for start_s in starts_s)
    return [span for span in (_DEAD_SERVER_S if setup.rough else first, *daily) if span[0] < setup.days * DAY_S]


def hosts(setup: Setup) -> list[Host]:
    """The servers, the PCs that stay on, and the night PCs. The first PC is dialable, if any is."""
    draw = random.Random(setup.seed)
    steady = setup.peers if setup.holds_state else max(1, setup.peers - round(setup.peers * setup.night_share))
    # The second PC and the late newcomers are the last to be dialable.
    order = [0, *range(2, steady), *range(1, min(2, steady))]
    order[_STEADY_DIALABLE:_STEADY_DIALABLE] = range(steady, setup.peers)
    dialable = order[: setup.peers - round(setup.peers * setup.nat_share)]
    if setup.holds_state:
        stays = [_with_cuts(setup, draw) for _ in range(steady)]
    else:
        stays = [*_steady_stays(setup, steady, draw), *(_nights(setup, draw) for _ in range(steady, setup.peers))]
    server_bps = setup.server_mbit * 1e6
    machines = [
        *(
            Host(kind="server", up_bps=server_bps, down_bps=server_bps, stays=_between(0.0, cuts))
            for cuts in (outages(setup), *[()] * (setup.servers - 1))
        ),
        *(
            Host(
                kind="steady" if number < steady else "night",
                up_bps=setup.up_mbit * 1e6,
                down_bps=setup.down_mbit * 1e6,
                is_dialable=number in dialable,
                keeps_ports=draw.random() < _KEEPS_PORTS,
                speed=_FASTEST ** draw.random(),
                stays=stays[number],
            )
            for number in range(setup.peers)
        ),
    ]
    return _roughened(setup, machines) if setup.rough else machines


def _roughened(setup: Setup, machines: list[Host]) -> list[Host]:
    draw, pcs = random.Random(f"rough {setup.seed}"), machines[setup.servers :]
    first, *later = pcs[0].stays
    before, after = _between(first.from_s, [_POWER_CUT_S])
    pcs[0] = replace(pcs[0], stays=(before, replace(after, to_s=first.to_s), *later))
    for number, pc in enumerate(pcs):
        # The first household has the fastest link, so that its PCs are seated first and serve longest.
        factor = 2 ** draw.uniform(-1, 1) if number else 2
        moves_s, fault = draw.uniform(0, DAY_S), _FAULTS.get(number, "")
        if number % 10 == _HOUSEMATE and pcs[number - 1].kind == pc.kind:
            mate = pcs[number - 1] = replace(pcs[number - 1], household=number)
            stays = replace(mate.stays[0], from_s=min(pc.stays[0].from_s, _TROUBLE_S)), *mate.stays[1:]
            pcs[number] = replace(mate, is_dialable=pc.is_dialable, speed=pc.speed, stays=stays)
            continue
        pcs[number] = replace(
            pc,
            up_bps=pc.up_bps * factor,
            down_bps=pc.down_bps * factor,
            new_addresses_s=tuple(day_s + moves_s for day_s in _days_s(setup)),
            loss=_LOSSES.get(number % 10, 0.0),
            fault=fault,
            trouble_from_s=_TROUBLE_S if pc.kind == "steady" and fault != "idle" else 0.0,
        )
    return [replace(host, cores=_NODE_CORES) for host in (*machines[: setup.servers], *pcs)]


def mean_swarm(machines: Iterable[Host], end_s: float) -> tuple[float, float]:
    """The PCs that are on at once until `end_s`, on average: their number, and their speed in gaming GPUs."""
    stays = [(pc.speed, stay) for pc in machines if pc.kind != "server" for stay in pc.stays if stay.from_s < end_s]
    shares = [(speed, (min(stay.to_s, end_s) - stay.from_s) / end_s) for speed, stay in stays]
    return sum(share for _, share in shares), sum(speed * share for speed, share in shares)


def expected_swarm(setup: Setup, days: float) -> tuple[float, float]:
    """The same if the simulated PCs keep their habits for so many days."""
    # Speeds are drawn after the stays, so a longer setup alone would have other PCs.
    longer = hosts(msgspec.structs.replace(setup, days=days))
    return mean_swarm((replace(pc, stays=on.stays) for pc, on in zip(hosts(setup), longer, strict=True)), days * DAY_S)


def _steady_stays(setup: Setup, count: int, draw: random.Random) -> list[tuple[Stay, ...]]:
    late_s = [130 * MINUTE_S, 17 * HOUR_S][: max(0, count - 3)]
    early_s = [MINUTE_S, 15 * MINUTE_S, *(draw.uniform(20, 35) * MINUTE_S for _ in range(count))][: count - len(late_s)]
    cuts: list[list[tuple[float, float]]] = [[] for _ in range(count)]
    for day_s in _days_s(setup):
        for hour in (6, 9, 22):
            at_s = day_s + (hour + draw.random()) * HOUR_S
            # The first cut of a day hits the PC with the longest service, which is likely to vote.
            hit = 0 if hour == 6 else draw.randrange(len(early_s))
            cuts[hit].append((at_s, at_s + draw.uniform(1, 10) * MINUTE_S))
    return [_between(from_s, its) for from_s, its in zip(early_s + late_s, cuts, strict=True)]


def _with_cuts(setup: Setup, draw: random.Random) -> tuple[Stay, ...]:
    from_s, at_s, cuts = draw.uniform(30, 40), HOUR_S, list[tuple[float, float]]()
    while (cut_s := at_s + draw.expovariate(_CUT_AN_HOUR) * HOUR_S) < setup.days * DAY_S:
        at_s = cut_s + draw.uniform(1, 10) * MINUTE_S
        cuts.append((cut_s, at_s))
    return _between(from_s, cuts)


def _nights(setup: Setup, draw: random.Random) -> tuple[Stay, ...]:
    nights = [(HOUR_S, 4 * HOUR_S), *((day_s + 19 * HOUR_S, day_s + 28 * HOUR_S) for day_s in _days_s(setup))]
    return tuple(
        Stay(from_s + draw.uniform(0, MINUTE_S), to_s + draw.uniform(0, MINUTE_S), draw.random() >= _WITHOUT_GOODBYE)
        for from_s, to_s in nights
    )


def _between(from_s: float, cuts: Iterable[tuple[float, float]]) -> tuple[Stay, ...]:
    edges_s = [from_s, *(edge_s for cut in cuts for edge_s in cut), math.inf]
    return tuple(map(Stay, edges_s[::2], edges_s[1::2]))


def _days_s(setup: Setup) -> list[float]:
    return [day * DAY_S for day in range(math.ceil(setup.days))]
