"""Looks at a run before a newcomer takes part, with a few requests and two short trials of the newcomer's link.

    look    daemon up -> charter fetched, verified, pinned, kept -> clock, DHT, port and link looked at
    wait    daemon up -> a passport asked for until a member has signed one -> kept

Everything that is sent is on record in the peer's ledger. The scout has no data, and fetches nothing of the model.
"""

import asyncio
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from statistics import median

from multiaddr import Multiaddr

from swarm import events
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted, Reason, Refused
from swarm.charter.documents import write_document
from swarm.charter.manifest import MEASURED_DEADLINES
from swarm.clock import unix_s
from swarm.errors import CharterError, NetworkError, PassportError, ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of
from swarm.net.audited import AuditedTransport
from swarm.net.calls import Caller
from swarm.net.libp2p import LibP2PTransport
from swarm.net.link_trial import LOADS_BYTES, LinkRates, try_link
from swarm.net.offered import parse_announced
from swarm.net.server import ASK_EVERY_S
from swarm.net.transport import StreamLostError
from swarm.node.discovery.address_book import AddressBook
from swarm.node.discovery.announcements import read_announcement
from swarm.node.discovery.charters import ask_documents, governed, quiet
from swarm.node.discovery.clocks import ClockCheck
from swarm.node.discovery.entry import MAX_REMEMBERED_DIALLED, by_peer, no_way_in, reach
from swarm.node.discovery.network import Network, from_outside, open_peer_network, strangers_door
from swarm.node.discovery.reachability import Reaching
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.credentials import Credentials, run_before
from swarm.node.lifecycle.data_cap import DataCap
from swarm.node.lifecycle.paths import IDENTITY_NAME
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME, Found
from swarm.node.reporting.observer_service import MAX_SUMMARY_BYTES
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from swarm.storage.store import DiskStore
from swarm.versioning import serialization

_ASK_LIMIT_S = 5.0
_MAX_TRIED = 2
"""Nodes that the link is tried with. The best figure counts, since the other node's link may be the slow one."""
_TRIALS_BYTES = 4 * _MAX_TRIED * sum(LOADS_BYTES)
"""Two trials with each of them, both ways."""
_ENOUGH_BPS = 20e6
"""If the first trial reaches this rate both ways, no second one follows."""


class Preflight:
    """One look at a run, or one wait at its door."""

    def __init__(self, config: NodeConfig, *, waits: bool) -> None:
        """`waits`: wait for a passport, after an earlier look."""
        self._config = config
        self._waits = waits
        self._state = Path(config.state)
        self._key = Path(config.identity or self._state / IDENTITY_NAME)
        self._identity = Identity.load_or_make(self._key)
        self._joins = [parse_join_address(text) for text in config.join]
        self._book = AddressBook(self._state / "addresses", self._identity.peer_id, quiet)
        self._notes: list[str] = []

    async def run(self) -> Found:
        """Looks or waits. Raises TapestryError for a problem that a person must mend."""
        with Ledger(self._state / LEDGER_NAME, unix_s) as ledger:
            if self._waits:
                return await from_outside(self._key, partial(self._enter, ledger))
            async with open_peer_network(self._key, self._config, self._book.port, self._notes.append) as network:
                return await network.daemon.during(self._enter(ledger, network))

    async def _enter(self, ledger: Ledger, network: Network) -> Found:
        if (before := run_before(self._state)) is not None:
            self._book.open(before)  # with peers met earlier, the run can be entered without its bootstrap node
        transport, met_before = network.transport, dict(list(self._book.ways().items())[:MAX_REMEMBERED_DIALLED])
        entries = await reach(transport, {**met_before, **by_peer(self._joins)})
        if not entries and met_before:
            return Found(peer_id=self._identity.peer_id)  # the node waits until one of them is back
        if not entries:
            remedy = "this machine may be offline, the run's bootstrap node off, or the run over: ask for a new invite"
            raise no_way_in(transport, self._joins, f"nobody answers at {' or '.join(self._config.join)}", remedy)
        door = strangers_door(transport, ledger)
        if self._waits:
            return await self._wait(transport, Caller(door), [peer_of(address) for address in entries])
        return await self._look(door, network, entries)

    async def _look(self, door: AuditedTransport, network: Network, entries: Sequence[Multiaddr]) -> Found:
        caller, peers = Caller(door), [peer_of(address) for address in entries]
        wrong: list[events.AnyEvent] = []
        clocks = ClockCheck(unix_s, wrong.append)
        await clocks.check(caller, peers)
        settings = NodeConfig(join=self._config.join, state=self._config.state, run_id=self._config.run_id)
        credentials = Credentials(settings, self._state, self._identity, quiet)
        with clocks.blamed():
            _, charter = await credentials.charter(door, entries)
            run = await governed(Run(charter), await ask_documents(caller, entries), DiskStore(self._state))
            check_goes_on(run)
        dht = await network.join_dht(lambda: run, peers, is_dialable=False)
        sealed, total = await dht.sample()
        found = [read_announcement(data, run, unix_s()) for data in sealed]
        present = [each for each in found if each is not None]
        taking_part = [each for each in present if each.phase not in ("auxiliary", "leaving")]
        others = [each for each in present if each.peer != self._identity.peer_id and each.phase != "leaving"]
        heard: list[events.AnyEvent] = []
        chosen = parse_announced(self._config.announce)
        await Reaching(network.transport, heard.append, chosen, router_port=network.router_port).ask(peers)
        cap = DataCap(self._state, self._config.monthly_bytes)
        can_afford = not cap.monthly_bytes or cap.used_bytes() + _TRIALS_BYTES < cap.monthly_bytes
        carried = await _link(caller, peers) if can_afford else LinkRates(0.0, 0.0)
        if not (newest := max((each.round for each in present), default=0)):  # then a node's newest record tells
            seen = await caller.try_ask(peers[0], wire.Observe(0), wire.Observed, MAX_SUMMARY_BYTES, _ASK_LIMIT_S)
            newest = seen.head + 1 if seen is not None and 0 < seen.head < wire.MAX_ROUND else 0
        return Found(
            peer_id=self._identity.peer_id,
            peers=len(taking_part) + max(0, total - len(sealed)),
            round=newest,
            tokens_per_s=median(paces) if (paces := [each.tokens_per_s for each in taking_part]) else 0.0,
            auxiliary=sum(each.phase == "auxiliary" for each in others),
            dialable=sum(each.dialable for each in others),
            reachable=next(event for event in heard if isinstance(event, events.Reachable)),
            notes=tuple(self._notes),
            up_bps=carried.up_bps,
            down_bps=carried.down_bps,
            clock=next((event for event in wrong if isinstance(event, events.ClockWrong)), None),
        )

    async def _wait(self, transport: LibP2PTransport, caller: Caller, peers: Sequence[PeerId]) -> Found:
        """Waits until a member has signed a passport for this peer, and a peer in `join` hands it over."""
        genesis = run_before(self._state)
        assert genesis is not None, "a look comes before a wait"
        run = await governed(genesis, (), DiskStore(self._state))
        clocks = ClockCheck(unix_s, lambda event: None)  # the first look has reported the clock
        await clocks.check(caller, peers)  # peers that answer also tell what they can read
        if all(
            serialization.is_newer(serialization.release_of(wire.AskPassport), transport.reads(peer)) for peer in peers
        ):
            raise NetworkError(
                f"{' and '.join(self._config.join)} run a release that hands no passports over: ask a member for a "
                "passport file, and start `tapestry join` with it"
            )
        ways = by_peer(self._joins)
        while True:
            answers = await asyncio.gather(*(_ask_passport(caller, peer) for peer in ways))
            for data in (answer.passport for answer in answers if isinstance(answer, wire.PassportIs)):
                try:
                    verdict = run.rules.admit(passports.decode(data), self._identity.peer_id, unix_s())
                except PassportError:
                    continue
                if clocks.is_wrong and verdict in (Refused(Reason.NOT_YET_VALID), Refused(Reason.EXPIRED)):
                    with clocks.blamed():  # or this peer would wait for a passport that is here
                        raise PassportError(
                            "a member has signed a passport, and it is not valid at this machine's time"
                        )
                if isinstance(verdict, Admitted):
                    write_document(self._state / PASSPORT_NAME, data, PassportError)
                    return Found(peer_id=self._identity.peer_id)
            if not any(answers):  # a node that was restarted has to be dialled anew
                await reach(transport, ways)
            await asyncio.sleep(ASK_EVERY_S)


async def _ask_passport(caller: Caller, peer: PeerId) -> wire.PassportIs | wire.Missing | None:
    """The peer's answer; None if it does not answer."""
    try:
        return await caller.ask(
            peer, wire.AskPassport(), wire.PassportIs | wire.Missing, wire.MAX_HELLO_BYTES, _ASK_LIMIT_S
        )
    except (StreamLostError, ProtocolError):
        return None


async def _link(caller: Caller, peers: Sequence[PeerId]) -> LinkRates:
    """The best rates that this machine's link has reached each way; zeros if no peer could try it."""
    best = LinkRates(0.0, 0.0)
    tried = list(peers[:_MAX_TRIED])
    for number, peer in enumerate(tried * 2):
        # One stall of either machine looks like a link that is too slow for the run, and would turn the peer away.
        if number >= len(tried) and not 0 < min(best.up_bps, best.down_bps) < MEASURED_DEADLINES.slowest_bps:
            break
        found = await try_link(caller, peer)
        if found is not None:
            best = LinkRates(max(best.up_bps, found.up_bps), max(best.down_bps, found.down_bps))
        if min(best.up_bps, best.down_bps) >= _ENOUGH_BPS:
            break
    return best


def check_goes_on(run: Run) -> None:
    """Raises CharterError for a run that is over, by the charter in force."""
    expires = run.charter.run.expires
    if unix_s() >= expires:
        day = datetime.fromtimestamp(expires, UTC).date().isoformat()
        raise CharterError(f"the run {run.charter.run.name} ended on {day}: `tapestry export` still takes its model")
