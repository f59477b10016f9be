"""Finds out whether other peers can reach this one, by asking them to dial it back at its start and then periodically.

A peer that cannot be dialled takes part by dialling out. It never averages a chunk for others, and never leads a round.
A few of the peers that it asked become its relays, through which other undialable peers reach it.

A successful dial-back from the same machine proves nothing, because it passes no firewall. Until a peer on the internet
answers, peers behind NAT also count as evidence. They dial every announced address, so one that never connects counts
as a failed dial-back.

A peer behind a proxy asks nobody, because a dial-back would only reach the proxy. Its relays are the peers at the far
ends of its tunnels.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NoReturn, Protocol

from multiaddr import Multiaddr

from swarm import events
from swarm.chain.voter_set import sample_peers
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import AddressScope, host_of, port_of, scope_of, tcp_address, widest_first
from swarm.net.interfaces import bridged_hosts
from swarm.net.nat.dialback import DialBackVerdict, DialledBack, judge_reachability
from swarm.net.offered import announced_addresses
from swarm.net.tasks import set_within
from swarm.net.transport import StreamLostError

MAX_DIAL_BACKS = 4
RECHECK_S = 60.0
RECHECK_SOON_S = 5.0
"""The shorter interval that applies while no peer has answered yet, or after a relay has gone."""
ARRIVAL_LIMIT_S = 30.0
"""The time that a peer behind NAT gets to read this peer's addresses and dial them."""


class DialBackTransport(Protocol):
    """The part of a transport that a reachability check needs."""

    outside: Sequence[Multiaddr]

    @property
    def peer_id(self) -> PeerId: ...

    @property
    def proxy(self) -> str:
        """The proxy's HOST:PORT while this machine depends on one, and otherwise empty."""
        ...

    @property
    def tunnelled(self) -> Sequence[PeerId]:
        """The peers that are connected through the proxy."""
        ...

    async def addresses(self) -> tuple[Multiaddr, ...]: ...

    async def connected(self) -> Mapping[PeerId, bool]:
        """Return, for each connected peer, whether it is on another machine."""
        ...

    async def ask_dial_back(self, peer: PeerId, ports: Sequence[int] = ()) -> DialledBack:
        """Ask a peer to dial this one back and return its report, or raise `StreamLostError`."""
        ...


@dataclass(frozen=True)
class Reach:
    """How other peers reach this one, as it announces it."""

    is_dialable: bool
    addresses: tuple[str, ...]
    """The multiaddrs at which others can dial it. There are none if dialable peers have failed to do so."""
    relays: tuple[PeerId, ...]
    """The peers at which it keeps a stream open for relaying. There are none if it can be dialled."""
    host: str = ""
    """The host at which other peers see it, or empty while that is unknown."""
    announced: tuple[str, ...] = ()
    """Those of the addresses that the user chose."""
    is_proxied: bool = False

    @property
    def shown_address(self) -> str:
        """The address to show to people, which is one that other machines can use if there is any."""
        if self.announced:
            return self.announced[0]
        for address in self.addresses:
            if host_of(Multiaddr(address)) == self.host:
                return address
        ranked = widest_first(self.addresses, bridged_hosts())
        return ranked[0] if ranked else ""


class _NatArrivals:
    """Tracks whether the peers behind NAT, which dial every announced address, connect within `limit_s`."""

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self._deadlines: dict[PeerId, float] = {}
        self.has_connected: dict[PeerId, bool] = {}
        """True for each that has connected from another machine, and False if it is overdue. Others are left out."""

    def update(self, announced_at: Mapping[PeerId, float], is_remote: Mapping[PeerId, bool]) -> None:
        """Compare the announcements with the open connections.

        Args:
            announced_at: The time of the latest announcement of each peer behind NAT.
            is_remote: For each connected peer, whether it is on another machine.
        """
        self._deadlines = {
            peer: self._deadlines.get(peer, at + self._limit_s)
            for peer, at in announced_at.items()
            if peer not in is_remote
        }
        # A deadline is compared with the peer's newest announcement, so a peer that has died never becomes overdue.
        overdue = {peer: False for peer, deadline in self._deadlines.items() if announced_at[peer] >= deadline}
        arrived = {peer: True for peer in announced_at if is_remote.get(peer)}
        self.has_connected = overdue | arrived

    def clear(self) -> None:
        self._deadlines = {}
        self.has_connected = {}


@dataclass(eq=False)
class ReachabilityCheck:
    """Determines this peer's `Reach` from other peers' dial-backs, and reports when it changes."""

    transport: DialBackTransport
    sink: events.Sink
    chosen: Sequence[Multiaddr] = ()
    """The hosts, with or without a port, at which the user says that this peer can be dialled (`parse_announced`)."""
    router_port: Callable[[], int] = lambda: 0
    """Returns the port that the router has agreed to forward, or 0."""
    is_entry: bool = False
    """Whether this is a bootstrap node. It always stays dialable, or one wrong answer would lock all newcomers out."""
    idle_period_s: float = 0.0
    """The time for which other peers may leave the DHT unread."""

    def __post_init__(self) -> None:
        self.reach = Reach(is_dialable=True, addresses=(), relays=())
        """The latest result. Until a peer has answered, this one counts as dialable."""
        self._reported: events.Reachable | None = None
        self._verdict: DialBackVerdict | None = None
        """What the dial-backs so far have shown, or None while they have shown nothing."""
        self._local_verdict: DialBackVerdict | None = None
        """The last verdict that came from peers on this machine."""
        self._responders: list[PeerId] = []
        """The peers that answered the last time, which are the candidates for relays."""
        self._has_public_answer = False
        """Whether the verdict rests on the answer of a peer on the internet."""
        self._verdict_used_nat_peers = False
        """Whether peers behind NAT were part of the last verdict from other machines."""
        self._nat_arrivals = _NatArrivals(limit_s=ARRIVAL_LIMIT_S + 2 * self.idle_period_s)
        self._doubted = asyncio.Event()

    async def ask(self, peers: Sequence[PeerId]) -> Reach:
        """Ask these dialable peers to dial back, and follow the majority. Without answers, the last verdict stays."""
        if self.transport.proxy:
            return self._reach_through_proxy()

        verdict = await self._collect_verdict(peers)
        was_dialable = self.reach.is_dialable and self._reported is not None
        if verdict is not None and not verdict.is_dialable and was_dialable:
            # A busy node or link occasionally misses a dial-back, so confirm the loss before acting on it.
            await asyncio.sleep(RECHECK_SOON_S)
            verdict = await self._collect_verdict(peers)
        if verdict is not None and (verdict.is_dialable or not self.is_entry):
            self._verdict = verdict

        own_addresses = await self.transport.addresses()
        if not own_addresses:
            # A peer without a port needs the answers only for its host and its relays.
            seen = self._verdict or DialBackVerdict(is_dialable=False, host="", asked=0)
            self._verdict = replace(seen, is_dialable=False)
        self.reach = self._make_reach(own_addresses)
        has_changed = self._report(self._describe(port_of(own_addresses)))
        if has_changed and not self.reach.is_dialable:
            self._warn_of_ip_version_mismatch(own_addresses)
        return self.reach

    def _describe(self, port: int) -> events.Reachable:
        """Return the event that describes the current verdict."""
        if self._verdict is None:
            how = "unknown"
            asked = 0
        else:
            how = "direct" if self._verdict.is_dialable else "behind NAT"
            asked = self._verdict.asked
        return events.Reachable(how=how, host=self.reach.host, relays=self.reach.relays, asked=asked, port=port)

    def _warn_of_ip_version_mismatch(self, own_addresses: Sequence[Multiaddr]) -> None:
        """Warn if dial-backs fail because others see this peer on an IP version on which it does not listen."""
        own_versions = {_ip_version(host) for host in map(host_of, own_addresses) if host}
        if not self.reach.host or not own_versions:
            return
        seen_version = _ip_version(self.reach.host)
        if seen_version in own_versions:
            return

        (own_version,) = own_versions
        text = (
            f"this peer enters over {seen_version} and listens on {own_version} only, so it cannot be dialled, and "
            "rounds need another peer that can. It listens on both with the address /ip4/0.0.0.0/tcp/0, which is the "
            "default"
        )
        self.sink(events.Note(text=text, is_warning=True))

    def _reach_through_proxy(self) -> Reach:
        # Peers that are already relays come first, so that the choice is stable.
        tunnelled = sorted(self.transport.tunnelled, key=lambda peer: peer not in self.reach.relays)
        self._responders = tunnelled[: wire.MAX_RELAYS]
        self._verdict = DialBackVerdict(is_dialable=False, host="", asked=0)
        self.reach = Reach(is_dialable=False, addresses=(), relays=self._choose_relays(), is_proxied=True)

        proxy = self.transport.proxy
        self._report(events.Reachable(how="through a proxy", host="", relays=self.reach.relays, asked=0, proxy=proxy))
        return self.reach

    async def keep(
        self,
        askable: Callable[[], Iterable[PeerId]],
        changed: Callable[[Reach], None],
        undialable: Callable[[], Mapping[PeerId, float]] = dict,
    ) -> NoReturn:
        """Ask again from time to time, because networks change, and so do the peers that serve as relays.

        Args:
            askable: Returns the peers that can be asked to dial back.
            changed: Called with the new result whenever it differs.
            undialable: Returns the peers behind NAT, each with the time of its latest announcement.
        """
        turn = 0
        while True:
            await self._until_due(undialable)
            previous = self.reach
            is_remote = await self.transport.connected()

            # Ask the current relays first, unless nobody answered the last time, and then peers on other machines.
            relays = previous.relays if self._responders else ()
            others = [peer for peer in dict.fromkeys(askable()) if peer not in (*relays, self.transport.peer_id)]
            remote = sample_peers([peer for peer in others if is_remote.get(peer, True)], MAX_DIAL_BACKS, f"{turn}")
            local = sample_peers([peer for peer in others if not is_remote.get(peer, True)], MAX_DIAL_BACKS, f"{turn}")
            reach = await self.ask([*relays, *remote, *local][:MAX_DIAL_BACKS])
            if reach != previous:
                changed(reach)
            turn += 1

    def doubt(self) -> None:
        """Have the check repeated soon, because a relay may have gone."""
        self._doubted.set()

    async def _until_due(self, undialable: Callable[[], Mapping[PeerId, float]]) -> None:
        """Wait for the next regular check, or less if `doubt` is called or peers behind NAT provide new evidence."""
        is_settled = self._responders or (self.is_entry and self._verdict is not None)
        intervals = round(RECHECK_S / RECHECK_SOON_S) if is_settled else 1
        for _ in range(intervals):
            await set_within(self._doubted, RECHECK_SOON_S)
            if self._doubted.is_set():
                await asyncio.sleep(RECHECK_SOON_S)
                self._doubted.clear()
                return

            previous = self._nat_arrivals.has_connected
            await self._check_nat_arrivals(undialable())
            if self._nat_arrivals.has_connected != previous:
                return

    async def _check_nat_arrivals(self, announced_at: Mapping[PeerId, float]) -> None:
        """Find out which peers behind NAT have connected, unless that would prove nothing new."""
        if self._has_public_answer or not self.reach.addresses or not announced_at:
            self._nat_arrivals.clear()
        else:
            self._nat_arrivals.update(announced_at, is_remote=await self.transport.connected())

    async def _collect_verdict(self, peers: Sequence[PeerId]) -> DialBackVerdict | None:
        """Ask for dial-backs and weigh the answers. Those from this machine count only if there are no others."""
        answers = await self._ask_dial_backs(peers)
        self._responders = list(answers)
        is_remote = await self.transport.connected()
        remote = [answer for peer, answer in answers.items() if is_remote.get(peer)]
        local = [answer for peer, answer in answers.items() if not is_remote.get(peer)]

        # A success from the internet stays valid until a peer answers otherwise, because anyone could announce peers
        # that never dial.
        keeps_public_success = self._has_public_answer and self.reach.is_dialable and not remote
        self._has_public_answer = keeps_public_success or any(answer.is_from_internet for answer in remote)

        # Without an answer from the internet, peers behind NAT are heard too. An overdue one counts as a failure.
        has_connected = self._nat_arrivals.has_connected
        nat_peers = () if self._has_public_answer else sample_peers(list(has_connected), MAX_DIAL_BACKS, "")
        arrived = [peer for peer in nat_peers if has_connected[peer]]
        nat_answers = await self._ask_dial_backs(arrived)
        remote += nat_answers.values()
        if remote or nat_peers:
            self._verdict_used_nat_peers = bool(nat_peers)

        overdue = len(nat_peers) - len(arrived)
        verdict = judge_reachability(remote, overdue)
        if verdict is not None:
            return verdict
        return await self._judge_local_answers(local)

    async def _judge_local_answers(self, answers: Sequence[DialledBack]) -> DialBackVerdict | None:
        """Return the verdict of peers on this machine, if it means anything.

        It does if the dial-back failed, as it does through a tunnel, or if this peer listens only on loopback.
        """
        addresses = await self.transport.addresses()
        is_loopback_only = all(scope_of(address) == AddressScope.MACHINE for address in addresses)
        verdict = judge_reachability(answers)
        if verdict is None:
            return None

        if verdict.is_dialable and not is_loopback_only:
            # A success from this machine cancels an earlier failure from this machine, but no other verdict.
            if self._verdict is self._local_verdict:
                self._verdict = None
            return None
        self._local_verdict = verdict
        return verdict

    async def _ask_dial_backs(self, peers: Sequence[PeerId]) -> dict[PeerId, DialledBack]:
        """Ask all peers in parallel, and return the answers in the order of `peers`."""
        extra_ports = [port_of([host]) for host in self.chosen] + [self.router_port()]
        ports = [port for port in extra_ports if port]
        answers: dict[PeerId, DialledBack] = {}

        async def ask_one(peer: PeerId) -> None:
            with suppress(StreamLostError):  # The peer may be gone, or unable to tell where the request came from.
                answers[peer] = await self.transport.ask_dial_back(peer, ports)

        await asyncio.gather(*(ask_one(peer) for peer in peers if peer != self.transport.peer_id))
        return {peer: answers[peer] for peer in peers if peer in answers}

    def _make_reach(self, own_addresses: Sequence[Multiaddr]) -> Reach:
        """Derive the addresses and relays to announce from the verdict, and pass the external ones to the transport."""
        verdict = self._verdict
        me = self.transport.peer_id
        host = "" if verdict is None else verdict.host
        port = self.router_port() or port_of(own_addresses)

        chosen = announced_addresses(self.chosen, port, me)
        external = chosen
        if not chosen and host and port:
            # Behind a router that forwards the port, only other peers know the external host.
            external = announced_addresses([tcp_address(host, port)], port, me)
        self.transport.outside = [Multiaddr(text) for text in external]

        addresses = tuple(dict.fromkeys((*external, *map(str, own_addresses))))
        if verdict is None or verdict.is_dialable:
            return Reach(is_dialable=True, addresses=addresses, relays=(), host=host, announced=chosen)
        # Peers behind NAT keep dialling announced addresses, and so they notice if the port is opened later.
        kept_addresses = addresses if self._verdict_used_nat_peers else ()
        return Reach(is_dialable=False, addresses=kept_addresses, relays=self._choose_relays(), host=host)

    def _choose_relays(self) -> tuple[PeerId, ...]:
        """Return some of the peers that have just answered, or the previous relays if none has."""
        if self._responders:
            return tuple(self._responders[: wire.MAX_RELAYS])
        return self.reach.relays

    def _report(self, event: events.Reachable) -> bool:
        """Emit an event unless it repeats the last one, and return whether it was new."""
        if event == self._reported:
            return False
        self._reported = event
        self.sink(event)
        return True


def _ip_version(host: str) -> str:
    return "IPv6" if ":" in host else "IPv4"
