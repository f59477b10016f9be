"""The checks of `tapestry doctor` that need a network.

The first checks that the libp2p daemon (p2pd) starts. Given an address to join, the others check that it answers, that
its charter is valid, that this machine's clock is right, and whether others can connect to it. They send only a few
requests, under a throw-away identity, so the run learns nothing about this peer.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from multiaddr import Multiaddr

from peers.machine.peer_role import RunPeers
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
from swarm.node.discovery.entry import group_by_peer, try_connect
from swarm.node.discovery.network import Network, fresh_identity, request_only_transport, run_as_client
from swarm.node.discovery.reachability import ReachabilityCheck
from swarm.platform.loop import run_selector_loop
from swarm.sovereignty.ledger import Ledger
from swarm.telemetry.warnings import SET_CLOCK

Report = Callable[[Finding], None]
PredictDay = Callable[[Charter, RunPeers], Sequence[Finding]]
"""A function that returns the findings about a day in a run among these peers."""


def check_network(
    listen: Sequence[Multiaddr], joins: Sequence[Multiaddr], report: Report, predict_day: PredictDay
) -> None:
    """Report the findings one by one. Stops early if the remaining checks depend on something that is wrong."""
    with fresh_identity() as key:
        try:
            run_selector_loop(run_as_client(key, partial(_check_on_network, joins, report, predict_day), listen))
        except NetworkError as error:
            report(wrong("p2pd", str(error), "mend what its log names"))


async def _check_on_network(
    joins: Sequence[Multiaddr], report: Report, predict_day: PredictDay, network: Network
) -> None:
    report(good("p2pd", "not needed: this machine only dials out" if network.daemon is None else "starts"))
    if not joins:
        report(note("reachability", "nobody to ask", "--join INVITE checks NAT and clock too"))
        return
    reached = await _check_connections(joins, report, network)
    if not reached:
        return

    peers = [peer_of(address) for address in reached]
    with Ledger(None, unix_s) as ledger:
        caller = Caller(request_only_transport(network.transport, ledger))
        for address in reached:
            report(await check_charter(caller, address))

        clock_events: list[events.AnyEvent] = []
        answers = await ClockCheck(unix_s, clock_events.append).check(caller, peers)
        report(judge_clock(clock_events, answers))

        dial_events: list[events.AnyEvent] = []
        await ReachabilityCheck(network.transport, dial_events.append).ask(peers)
        report(judge_reachability(dial_events))

        with suppress(NetworkError, CharterError, TimeoutError):  # the findings above name what does not answer
            run = await ask_run(caller, reached[:1])
            if run.charter.training.round_seconds:
                others = await count_peers(run, network, peers)
                for finding in predict_day(run.charter, others):
                    report(finding)


async def _check_connections(joins: Sequence[Multiaddr], report: Report, network: Network) -> list[Multiaddr]:
    """Connect to each node, and return the first address of each one that answers."""
    reached: list[Multiaddr] = []
    for addresses in group_by_peer(joins).values():  # an invite has several addresses of one node, and one is enough
        name = " or ".join(map(str, addresses))
        if await try_connect(network.transport, addresses):
            reached.append(addresses[0])
            report(good("way in", f"{name} answers"))
        else:
            usual_remedy = "is it running, is the address the one it printed, and does a firewall let TCP out?"
            report(wrong("way in", f"{name} does not answer", network.transport.obstacle(addresses) or usual_remedy))
    return reached


async def check_charter(caller: Caller, address: Multiaddr) -> Finding:
    """Check that the node at this address serves a valid charter, which has not expired by its newest amendment."""
    try:
        run = await ask_run(caller, [address])
        charter = run.charter
        check_not_expired(charter, unix_s())
    except (NetworkError, CharterError) as error:
        return wrong("charter", f"{address}: {error}", "ask whoever runs it")
    return good(
        "charter", f'"{charter.run.name}", {charter.admission.kind} admission; pin it with `join --run-id {run.id}`'
    )


def judge_clock(clock_events: Sequence[events.AnyEvent], answers: int) -> Finding:
    """Turn the events of a comparison of clocks into a finding. `answers` is the number of peers that answered."""
    if not answers:
        return note("clock", "nobody said what time it is", "join through a peer of this version")
    for event in clock_events:
        if isinstance(event, events.ClockWrong):
            direction = "ahead of" if event.ahead_s > 0 else "behind"
            problem = f"{abs(event.ahead_s):.0f} s {direction} theirs"
            if answers == 1:
                problem += ", or theirs is wrong"
            return wrong("clock", problem, SET_CLOCK)
    return good("clock", f"within {MAX_ERROR_S:.0f} s of theirs")


def judge_reachability(dial_events: Sequence[events.AnyEvent]) -> Finding:
    """Turn the events from asking other peers to dial back into a finding."""
    for event in dial_events:
        if not isinstance(event, events.Reachable):
            continue
        if event.how == "direct":
            return good("reachability", f"others can dial this machine at {event.host}")
        if event.proxy:
            remedy = "it takes part through an auxiliary peer that the proxy lets it reach, and owns no chunk"
            return note("reachability", f"this machine goes through the proxy {event.proxy}", remedy)
        if event.how == "behind NAT" and not event.port:
            return good("reachability", "this machine only dials out: it takes part, and owns no chunk")
        if event.how == "behind NAT":
            remedy = "it takes part, and owns no chunk; `tapestry join --verbose` names the TCP port to open"
            return note("reachability", f"others cannot dial {event.host}", remedy)
    return note("reachability", "no other machine dialled back", "--join a peer on another machine")


async def count_peers(run: Run, network: Network, seeds: Sequence[PeerId]) -> RunPeers:
    """Count a run's peers from their announcements in the DHT. Raises TimeoutError."""
    dht = await network.join_dht(lambda: run, seeds, is_dialable=False)
    sample, total = await dht.sample()
    announcements = [read_announcement(data, run, unix_s()) for data in sample]
    present = [entry for entry in announcements if entry is not None and entry.phase != "leaving"]
    auxiliary = sum(1 for entry in present if entry.phase == "auxiliary")
    dialable = sum(1 for entry in present if entry.dialable)
    # The DHT returns only a sample of a large run. The peers outside it are taken for trainers.
    unsampled = max(0, total - len(sample))
    return RunPeers(trainers=len(present) - auxiliary + unsampled, auxiliary=auxiliary, dialable=dialable)
