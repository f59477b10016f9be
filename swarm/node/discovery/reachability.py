"""Finds out how other peers reach this one, by asking them to dial it back: at the start, and again later.

A peer that cannot be dialled takes part by dialling out. It owns no chunk and never leads. A few of the peers that it
asked become its relays. Peers that cannot be dialled either reach it there.

A success from this machine proves nothing, since it passes no firewall. Until a peer answers from the internet, peers
behind NAT have a say too. They dial every announced address, so one that never arrives counts as a failed dial-back.

A peer behind a proxy asks nobody: a dial-back would go to the proxy. The peers at its tunnels' ends are its relays.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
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

ASKED_AT_ONCE = 4
AGAIN_AFTER_S = 60.0
AGAIN_SOON_S = 5.0
"""While no peer has answered yet, or after a relay is gone."""
ARRIVAL_LIMIT_S = 30.0
"""The time that a peer behind NAT gets to read this peer's addresses and dial them."""


class Askable(Protocol):
    """The part of a transport that is needed here."""

    outside: Sequence[Multiaddr]

    @property
    def peer_id(self) -> PeerId: ...

    @property
    def proxy(self) -> str:
        """HOST:PORT of the proxy while this machine depends on one; else empty."""
        ...

    @property
    def tunnelled(self) -> Sequence[PeerId]:
        """The peers that are connected through the proxy."""
        ...

    async def addresses(self) -> tuple[Multiaddr, ...]: ...

    async def connected(self) -> Mapping[PeerId, bool]:
        """For each connected peer, whether it is on another machine."""
        ...

    async def ask_dial_back(self, peer: PeerId, ports: Sequence[int] = ()) -> DialledBack:
        """Raises StreamLostError."""
        ...


@dataclass(frozen=True)
class Reach:
    """How other peers reach this one, as it announces it."""

    is_dialable: bool
    addresses: tuple[str, ...]
    """Multiaddrs that others can dial; none if dialable peers have failed to."""
    relays: tuple[PeerId, ...]
    """Peers where a stream of this peer is parked; none if it can be dialled."""
    host: str = ""
    """The host at which other peers see this one; empty while that is unknown."""
    announced: tuple[str, ...] = ()
    """Those of the addresses that the user chose."""
    is_proxied: bool = False

    @property
    def shown_address(self) -> str:
        """The address to show people: one that other machines can use, if there is one."""
        seen = [text for text in self.addresses if host_of(Multiaddr(text)) == self.host]
        return next(iter(self.announced or seen or widest_first(self.addresses, bridged_hosts())), "")


@dataclass(eq=False)
class Reaching:
    """Asks other peers, and reports changes."""

    transport: Askable
    sink: events.Sink
    chosen: Sequence[Multiaddr] = ()
    """Hosts at which others can dial this peer, with or without a port (`parse_announced`)."""
    router_port: Callable[[], int] = int
    """Gives the port that the router has agreed to forward, or 0."""
    is_entry: bool = False
    """Whether peers enter the run through this one. It stays dialable: one wrong answer would stop all."""
    rest_s: float = 0.0
    """The time for which peers may leave the DHT unread."""

    def __post_init__(self) -> None:
        self._arrival_s = ARRIVAL_LIMIT_S + 2 * self.rest_s
        self._said: events.Reachable | None = None
        self._verdict: DialBackVerdict | None = None
        self._near_verdict: DialBackVerdict | None = None
        self._answered: list[PeerId] = []
        self._has_public_answer = False
        self._has_heard_nat = False
        """Whether peers behind NAT had a say in the last verdict of other machines."""
        self._behind_nat: dict[PeerId, bool] = {}
        """Peers behind NAT on other machines that have a say, and whether each has arrived."""
        self._expected_at: dict[PeerId, float] = {}
        """When each peer behind NAT should have arrived, on its own clock: a dead peer is never late."""
        self._doubted = asyncio.Event()
        self.reach = Reach(True, (), ())
        """The latest result. Until a peer has answered, this one counts as dialable."""

    async def ask(self, peers: Sequence[PeerId]) -> Reach:
        """Asks these dialable peers and takes the answer of most of them. Without one, the last verdict stays."""
        if self.transport.proxy:
            return self._behind_proxy()
        found = await self._judge(peers)
        if found is not None and not found.is_dialable and self.reach.is_dialable and self._said is not None:
            await asyncio.sleep(AGAIN_SOON_S)  # a busy node or link misses a dial-back now and then
            found = await self._judge(peers)
        if found is not None and (found.is_dialable or not self.is_entry):
            self._verdict = found
        own = await self.transport.addresses()
        self.reach = self._reach(own)
        before, found = self._said, self._verdict
        how = "unknown" if found is None else "direct" if found.is_dialable else "behind NAT"
        asked, port = 0 if found is None else found.asked, port_of(own)
        self._say(events.Reachable(how=how, host=self.reach.host, relays=self.reach.relays, asked=asked, port=port))
        # Dial-backs may fail because of the IP version.
        seen, heard = ":" in self.reach.host, {":" in host for address in own if (host := host_of(address))}
        if self._said != before and not self.reach.is_dialable and self.reach.host and heard and seen not in heard:
            theirs, ours = ("IPv6", "IPv4") if seen else ("IPv4", "IPv6")
            text = (
                f"this peer enters over {theirs} and listens on {ours} only, so it cannot be dialled, and rounds need "
                "another peer that can. It listens on both with the address /ip4/0.0.0.0/tcp/0, which is the default"
            )
            self.sink(events.Note(text=text, is_warning=True))
        return self.reach

    def _behind_proxy(self) -> Reach:
        tunnelled = sorted(self.transport.tunnelled, key=lambda peer: peer not in self.reach.relays)
        self._answered = tunnelled[: wire.MAX_RELAYS]
        self._verdict = DialBackVerdict(is_dialable=False, host="", asked=0)
        self.reach = Reach(False, (), tuple(self._answered) or self.reach.relays, is_proxied=True)
        proxy = self.transport.proxy
        self._say(events.Reachable(how="through a proxy", host="", relays=self.reach.relays, asked=0, proxy=proxy))
        return self.reach

    async def keep(
        self,
        askable: Callable[[], Iterable[PeerId]],
        changed: Callable[[Reach], None],
        undialable: Callable[[], Mapping[PeerId, float]] = dict,
    ) -> NoReturn:
        """Asks again from time to time: networks change, and so do the peers that serve as relays.

        `undialable` gives the peers behind NAT, with the time of each one's latest announcement.
        """
        for number in count():
            await self._until_due(undialable)
            before, is_far = self.reach, await self.transport.connected()
            # If no peer answered the last time, the relays are not preferred.
            relays = before.relays if self._answered else ()
            others = [peer for peer in dict.fromkeys(askable()) if peer not in (*relays, self.transport.peer_id)]
            far = sample_peers([peer for peer in others if is_far.get(peer, True)], ASKED_AT_ONCE, f"{number}")
            near = sample_peers([peer for peer in others if not is_far.get(peer, True)], ASKED_AT_ONCE, f"{number}")
            if await self.ask([*relays, *far, *near][:ASKED_AT_ONCE]) != before:
                changed(self.reach)
        raise AssertionError("counting has no end")

    def doubt(self) -> None:
        """Asks again soon, because a relay may be gone."""
        self._doubted.set()

    async def _until_due(self, undialable: Callable[[], Mapping[PeerId, float]]) -> None:
        is_settled = self._answered or (self.is_entry and self._verdict is not None)
        for _ in range(round(AGAIN_AFTER_S / AGAIN_SOON_S) if is_settled else 1):
            await set_within(self._doubted, AGAIN_SOON_S)
            if self._doubted.is_set():
                await asyncio.sleep(AGAIN_SOON_S)
                self._doubted.clear()
                return
            before, self._behind_nat = self._behind_nat, await self._arrivals(undialable())
            if self._behind_nat != before:
                return

    async def _arrivals(self, undialable: Mapping[PeerId, float]) -> dict[PeerId, bool]:
        if self._has_public_answer or not self.reach.addresses or not undialable:
            self._expected_at = {}
            return {}
        is_far = await self.transport.connected()
        self._expected_at = {
            peer: self._expected_at.get(peer, at + self._arrival_s)
            for peer, at in undialable.items()
            if peer not in is_far
        }
        late = {peer: False for peer, at in self._expected_at.items() if undialable[peer] >= at}
        return late | {peer: True for peer in undialable if is_far.get(peer)}

    async def _judge(self, peers: Sequence[PeerId]) -> DialBackVerdict | None:
        answers = await self._answers(peers)
        self._answered = list(answers)
        is_far = await self.transport.connected()
        far = [answer for peer, answer in answers.items() if is_far.get(peer)]
        near = [answer for peer, answer in answers.items() if not is_far.get(peer)]
        # A success from the internet stands until a peer answers otherwise. Announcers that never dial cost nothing.
        stands = self._has_public_answer and self.reach.is_dialable and not far
        self._has_public_answer = stands or any(answer.is_from_internet for answer in far)
        behind = () if self._has_public_answer else sample_peers(list(self._behind_nat), ASKED_AT_ONCE, "")
        arrived = [peer for peer in behind if self._behind_nat[peer]]
        far += (await self._answers(arrived)).values()
        if far or behind:
            self._has_heard_nat = bool(behind)
        return judge_reachability(far, len(behind) - len(arrived)) or await self._judge_near(near)

    async def _judge_near(self, answers: Sequence[DialledBack]) -> DialBackVerdict | None:
        """Answers from this machine count if they failed, as through a tunnel, or if this peer is on loopback only."""
        is_local = all(scope_of(address) == AddressScope.MACHINE for address in await self.transport.addresses())
        found = judge_reachability(answers)
        if found is not None and found.is_dialable and not is_local:
            if self._verdict is self._near_verdict:
                self._verdict = None  # a success takes back a failure from this machine, and no other
            return None
        self._near_verdict = found or self._near_verdict
        return found

    async def _answers(self, peers: Sequence[PeerId]) -> dict[PeerId, DialledBack]:
        ports = [port for port in (*(port_of([host]) for host in self.chosen), self.router_port()) if port]
        answers: dict[PeerId, DialledBack] = {}

        async def ask_one(peer: PeerId) -> None:
            with suppress(StreamLostError):  # it may be gone, or cannot say where the question came from
                answers[peer] = await self.transport.ask_dial_back(peer, ports)

        await asyncio.gather(*(ask_one(peer) for peer in peers if peer != self.transport.peer_id))
        return {peer: answers[peer] for peer in peers if peer in answers}

    def _reach(self, own: Sequence[Multiaddr]) -> Reach:
        found, me = self._verdict, self.transport.peer_id
        host, port = "" if found is None else found.host, self.router_port() or port_of(own)
        chosen = announced_addresses(self.chosen, port, me)
        # Behind a router that forwards the port, only other peers know the host.
        outside = chosen or announced_addresses([tcp_address(host, port)] if host else [], port, me)
        self.transport.outside = [Multiaddr(text) for text in outside]
        addresses = tuple(dict.fromkeys((*outside, *map(str, own))))
        if found is None or found.is_dialable:
            return Reach(True, addresses, (), host, chosen)
        # Peers behind NAT go on dialling announced addresses, and so notice a port that was opened later.
        relays = tuple(self._answered[: wire.MAX_RELAYS]) or self.reach.relays
        return Reach(False, addresses if self._has_heard_nat else (), relays, host)

    def _say(self, event: events.Reachable) -> None:
        if event != self._said:
            self._said = event
            self.sink(event)
