"""Checks that need a network: p2pd, and with an address to join, the way in, the charter, clock, NAT and peers.

The checks use a throw-away identity, so the run learns nothing of this peer. They send only a few requests.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from multiaddr import Multiaddr

from peers.machine.daily import RunPeers
from peers.tools.doctor.finding import Finding, good, note, wrong
from swarm import events
from swarm.chain.run import Run
from swarm.charter.manifest import Charter
from swarm.charter.signing import check_not_expired
from swarm.clock import unix_s
from swarm.errors import CharterError, NetworkError
from swarm.identity.peer_id import PeerId
from swarm.net.addresses import peer_of
from swarm.net.calls import Caller
from swarm.node.discovery.announcements import read_announcement
from swarm.node.discovery.charters import ask_run
from swarm.node.discovery.clocks import MAX_ERROR_S, ClockCheck
from swarm.node.discovery.entry import by_peer, connects
from swarm.node.discovery.network import Network, fresh_identity, from_outside, strangers_door
from swarm.node.discovery.reachability import Reaching
from swarm.sovereignty.ledger import Ledger

Say = Callable[[Finding], None]
Days = Callable[[Charter, RunPeers], Sequence[Finding]]
"""Findings about a day in a run among these peers."""


async def check_charter(caller: Caller, address: Multiaddr) -> Finding:
    """Whether the node at this address serves a valid charter of a run that has not expired by its newest amendment."""
    try:
        run = await ask_run(caller, [address])
        charter = run.charter
        check_not_expired(charter, unix_s())
    except (NetworkError, CharterError) as error:
        return wrong("charter", f"{address}: {error}", "ask whoever runs it")
    return good(
        "charter", f'"{charter.run.name}", {charter.admission.kind} admission; pin it with `join --run-id {run.id}`'
    )


def judge_clock(heard: Sequence[events.AnyEvent], answers: int) -> Finding:
    """The finding from a `ClockCheck`'s events. `answers` is the number of peers that answered."""
    if not answers:
        return note("clock", "nobody said what time it is", "join through a peer of this version")
    for event in heard:
        if isinstance(event, events.ClockWrong):
            which = "ahead of" if event.ahead_s > 0 else "behind"
            found = f"{abs(event.ahead_s):.0f} s {which} {'theirs' if answers > 1 else 'theirs, or theirs is wrong'}"
            return wrong("clock", found, "`timedatectl set-ntp true`, or set it by hand (`date -s`)")
    return good("clock", f"within {MAX_ERROR_S:.0f} s of theirs")


def judge_reachability(heard: Sequence[events.AnyEvent]) -> Finding:
    """The finding from the events of a `Reaching`."""
    for event in heard:
        if isinstance(event, events.Reachable):
            if event.how == "direct":
                return good("reachability", f"others can dial this machine at {event.host}")
            if event.proxy:
                remedy = "it takes part through an auxiliary peer that the proxy lets it reach, and owns no chunk"
                return note("reachability", f"this machine goes through the proxy {event.proxy}", remedy)
            if event.how == "behind NAT":
                remedy = "it takes part, and owns no chunk; `tapestry join --verbose` names the TCP port to open"
                return note("reachability", f"others cannot dial {event.host}", remedy)
    return note("reachability", "no other machine dialled back", "--join a peer on another machine")


def check_network(listen: Sequence[Multiaddr], joins: Sequence[Multiaddr], say: Say, days_of: Days) -> None:
    """Reports one finding after another. Stops early if the next checks depend on something that is wrong."""
    with fresh_identity() as key:
        try:
            asyncio.run(from_outside(key, partial(_with_daemon, joins, say, days_of), listen))
        except NetworkError as error:
            say(wrong("p2pd", str(error), "mend what its log names"))


async def _with_daemon(joins: Sequence[Multiaddr], say: Say, days_of: Days, network: Network) -> None:
    say(good("p2pd", "starts"))
    if not joins:
        say(note("reachability", "nobody to ask", "--join INVITE checks NAT and clock too"))
        return
    reached: list[Multiaddr] = []
    for addresses in by_peer(joins).values():  # an invite has several addresses of one node, and one is enough
        named = " or ".join(map(str, addresses))
        if await connects(network.transport, addresses):
            reached.append(addresses[0])
            say(good("way in", f"{named} answers"))
        else:
            usual = "is it running, is the address the one it printed, and does a firewall let TCP out?"
            say(wrong("way in", f"{named} does not answer", network.transport.obstacle(addresses) or usual))
    if not reached:
        return
    peers = [peer_of(address) for address in reached]
    with Ledger(None, unix_s) as ledger:
        caller = Caller(strangers_door(network.transport, ledger))
        for address in reached:
            say(await check_charter(caller, address))
        heard: list[events.AnyEvent] = []
        answers = await ClockCheck(unix_s, heard.append).check(caller, peers)
        say(judge_clock(heard, answers))
        heard.clear()
        await Reaching(network.transport, heard.append).ask(peers)
        say(judge_reachability(heard))
        with suppress(NetworkError, CharterError, TimeoutError):  # the findings above name what does not answer
            run = await ask_run(caller, reached[:1])
            if run.charter.training.round_seconds:
                for finding in days_of(run.charter, await count_peers(run, network, peers)):
                    say(finding)


async def count_peers(run: Run, network: Network, seeds: Sequence[PeerId]) -> RunPeers:
    """The run's peers by its DHT, which shows a sample of a large run. Raises TimeoutError."""
    sealed, total = await (await network.join_dht(lambda: run, seeds, is_dialable=False)).sample()
    read = (read_announcement(data, run, unix_s()) for data in sealed)
    present = [each for each in read if each is not None and each.phase != "leaving"]
    auxiliary = sum(each.phase == "auxiliary" for each in present)
    trainers = len(present) - auxiliary + max(0, total - len(sealed))
    return RunPeers(trainers=trainers, auxiliary=auxiliary, dialable=sum(each.dialable for each in present))
