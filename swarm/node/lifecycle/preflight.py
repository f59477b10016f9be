"""Inspects a run before a newcomer takes part in it, so that `tapestry join` can tell the user what to expect.

This runs in the process that later becomes the node (see `preflight_process.py`), and does one of three things:

    inspect  fetch, verify and store the charter, then check the clock, the DHT, the port and the speed of the link
    wait     ask for a passport until a member has signed one, and store it
    ask      ask the servers whether the run still rests, for a PC that rests offline

Everything that is sent is recorded in the peer's ledger. The process has no data, and fetches nothing of the model.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from statistics import median

from multiaddr import Multiaddr

from swarm import events
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.admission import Admitted, Reason, Refused
from swarm.charter.countries import code_of, format_country
from swarm.charter.documents import write_document
from swarm.charter.manifest import MEASURED_DEADLINES
from swarm.charter.plugins import check_plugins
from swarm.clock import unix_s
from swarm.errors import CharterError, PassportError, ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of
from swarm.net.audited import AuditedTransport
from swarm.net.calls import Caller
from swarm.net.link_trial import LOADS_BYTES, LinkRates, try_link
from swarm.net.offered import parse_announced
from swarm.net.server import ASK_EVERY_S
from swarm.net.transport import StreamLostError
from swarm.node.discovery.address_book import ADDRESSES_NAME, AddressBook
from swarm.node.discovery.announcements import read_announcement
from swarm.node.discovery.charters import apply_documents, ask_documents, quiet
from swarm.node.discovery.clocks import ClockCheck
from swarm.node.discovery.entry import MAX_REMEMBERED_DIALLED, dial_all, group_by_peer, unreachable_error
from swarm.node.discovery.network import Network, open_peer_network, request_only_transport, run_as_client
from swarm.node.discovery.reachability import ReachabilityCheck
from swarm.node.discovery.server_book import ServerBook
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.credentials import Credentials, read_stored_run
from swarm.node.lifecycle.data_cap import DataCap
from swarm.node.lifecycle.paths import IDENTITY_NAME
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME, Findings
from swarm.node.reporting.observer_service import MAX_SUMMARY_BYTES
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from swarm.storage.store import DiskStore

_ASK_LIMIT_S = 5.0
_MAX_PROOF_ATTEMPTS = 8
"""A server that has just started needs a moment before it accepts the secret of its invite."""
_MAX_TRIAL_PEERS = 2
"""The number of peers with which the link is measured. The best result counts, since their link may be the slow one."""
_MAX_TRIAL_BYTES = 4 * _MAX_TRIAL_PEERS * sum(LOADS_BYTES)
"""The most traffic that measuring the link can cause: two trials with each of those peers, in both directions."""
_ENOUGH_BPS = 20e6
"""No further trial follows once one has reached this rate in both directions."""
_Work = Callable[[AuditedTransport, Network, Sequence[Multiaddr]], Awaitable[Findings]]
"""A job that gets a transport for requests, the network under it, and the addresses of the peers that answered."""


class Preflight:
    """One inspection of a run, or one wait for a passport."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._state = Path(config.state)
        self._key_path = Path(config.identity or self._state / IDENTITY_NAME)
        self._identity = Identity.load_or_make(self._key_path)
        self._join_addresses = [parse_join_address(text) for text in ServerBook(self._state).to_dial(config.join)]
        self._address_book = AddressBook(self._state / ADDRESSES_NAME, self._identity.peer_id, quiet)
        self._notes: list[str] = []

    async def inspect(self) -> Findings:
        """Inspect the run, and return the findings.

        Raises:
            TapestryError: There is a problem that a person has to fix.
        """
        with Ledger(self._state / LEDGER_NAME, unix_s) as ledger:
            opening = open_peer_network(self._key_path, self._config, self._address_book.port, self._notes.append)
            async with opening as network:
                return await network.during(self._enter_then(self._inspect, ledger, network))

    async def wait_for_passport(self, proof: bytes = b"") -> Findings:
        """After an inspection, wait until a member has signed a passport for this peer. Errors are as in `inspect`.

        Args:
            proof: Shows that this peer holds the secret of the run's invite. The wait is then limited.
        """
        poll = partial(self._poll_for_passport, proof)
        with Ledger(self._state / LEDGER_NAME, unix_s) as ledger:
            return await run_as_client(self._key_path, partial(self._enter_then, poll, ledger))

    async def ask_about_rest(self) -> Findings:
        """Ask the servers whether the run still rests. Errors are as in `inspect`."""
        with Ledger(self._state / LEDGER_NAME, unix_s) as ledger:
            return await run_as_client(self._key_path, partial(self._ask_about_rest, ledger))

    async def _ask_about_rest(self, ledger: Ledger, network: Network) -> Findings:
        reached = await dial_all(network.transport, group_by_peer(self._join_addresses))
        caller = Caller(request_only_transport(network.transport, ledger))
        for address in reached:
            request = wire.Observe(0)
            answer = await caller.try_ask(peer_of(address), request, wire.Observed, MAX_SUMMARY_BYTES, _ASK_LIMIT_S)
            # A bootstrap node has no summary, and does not follow the rounds.
            if answer is not None and answer.summary is not None:
                return Findings(peer_id=self._identity.peer_id, is_rest_over=not answer.is_resting)
        return Findings(peer_id=self._identity.peer_id)

    async def _enter_then(self, work: _Work, ledger: Ledger, network: Network) -> Findings:
        """Dial the run's peers, and do `work` with those that answer."""
        # Remembered peers allow entering the run even if its bootstrap node is down.
        earlier_run = read_stored_run(self._state)
        if earlier_run is not None:
            self._address_book.open(earlier_run)
        remembered = dict(list(self._address_book.addresses_by_peer().items())[:MAX_REMEMBERED_DIALLED])

        transport = network.transport
        reached = await dial_all(transport, {**remembered, **group_by_peer(self._join_addresses)})
        if not reached:
            if remembered:
                return Findings(peer_id=self._identity.peer_id)  # The node will wait until one of them is back.
            cause = f"nobody answers at {' or '.join(self._config.join)}"
            remedy = "this machine may be offline, the run's bootstrap node off, or the run over: ask for a new invite"
            raise unreachable_error(transport, self._join_addresses, cause, remedy)

        return await work(request_only_transport(transport, ledger), network, reached)

    async def _inspect(self, transport: AuditedTransport, network: Network, addresses: Sequence[Multiaddr]) -> Findings:
        """Fetch the charter, and collect figures on the swarm and on this machine's connection to it."""
        me = self._identity.peer_id
        caller = Caller(transport)
        peers = [peer_of(address) for address in addresses]

        clock_events: list[events.AnyEvent] = []
        clock_check = ClockCheck(unix_s, clock_events.append)
        await clock_check.check(caller, peers)

        settings = NodeConfig(join=self._config.join, state=self._config.state, run_id=self._config.run_id)
        credentials = Credentials(settings, self._state, self._identity, quiet)
        with clock_check.explain_errors():
            _, charter = await credentials.charter(transport, addresses)
            run = await apply_documents(Run(charter), await ask_documents(caller, addresses), DiskStore(self._state))
            check_not_ended(run)
        check_plugins(charter)

        dht = await network.join_dht(lambda: run, peers, is_dialable=False)
        sample, total = await dht.sample()
        entries = [read_announcement(data, run, unix_s()) for data in sample]
        present = [entry for entry in entries if entry is not None]
        trainers = [entry for entry in present if entry.phase not in ("auxiliary", "leaving")]
        others = [entry for entry in present if entry.peer != me and entry.phase != "leaving"]
        # A large DHT returns only a sample. The peers outside it are assumed to be trainers.
        unread_entries = max(0, total - len(sample))

        reachable = await self._check_reachability(network, peers)
        cap = DataCap(self._state, self._config.monthly_bytes)
        can_afford_trial = not cap.monthly_bytes or cap.used_bytes() + _MAX_TRIAL_BYTES < cap.monthly_bytes
        rates = await _measure_link(caller, peers) if can_afford_trial else LinkRates(0.0, 0.0)

        open_round = max((entry.round for entry in present), default=0)
        if open_round == 0:
            open_round = await _ask_open_round(caller, peers[0])

        clock_warnings = [event for event in clock_events if isinstance(event, events.ClockWrong)]
        return Findings(
            peer_id=me,
            peers=len(trainers) + unread_entries,
            round=open_round,
            tokens_per_s=median(entry.tokens_per_s for entry in trainers) if trainers else 0.0,
            auxiliary=len([entry for entry in others if entry.phase == "auxiliary"]),
            dialable=len([entry for entry in others if entry.dialable]),
            reachable=reachable,
            notes=tuple(self._notes),
            up_bps=rates.up_bps,
            down_bps=rates.down_bps,
            clock=clock_warnings[0] if clock_warnings else None,
        )

    async def _check_reachability(self, network: Network, peers: Sequence[PeerId]) -> events.Reachable:
        """Ask the peers to dial back, and return the event that describes the result."""
        emitted: list[events.AnyEvent] = []
        chosen_hosts = parse_announced(self._config.announce)
        check = ReachabilityCheck(network.transport, emitted.append, chosen_hosts, router_port=network.router_port)
        await check.ask(peers)
        return next(event for event in emitted if isinstance(event, events.Reachable))

    async def _poll_for_passport(
        self, proof: bytes, audited: AuditedTransport, network: Network, addresses: Sequence[Multiaddr]
    ) -> Findings:
        """Wait until one of the peers in `join` hands over a passport that admits this peer."""
        transport = network.transport
        caller = Caller(audited)
        peers = [peer_of(address) for address in addresses]
        genesis = read_stored_run(self._state)
        assert genesis is not None, "an inspection has stored the charter"
        run = await apply_documents(genesis, (), DiskStore(self._state))

        # The inspection has already reported the clock. This check also reveals which release each peer can read.
        clock_check = ClockCheck(unix_s, lambda event: None)
        await clock_check.check(caller, peers)

        servers = group_by_peer(self._join_addresses)
        request = wire.AskPassport(proof, self._stated_jurisdiction(run) if proof else "")
        attempts = 0
        while True:
            answers = await asyncio.gather(*(_ask_passport(caller, peer, request) for peer in servers))
            for answer in answers:
                if isinstance(answer, wire.PassportIs) and self._is_admitted(run, answer.passport, clock_check):
                    write_document(self._state / PASSPORT_NAME, answer.passport, PassportError)
                    return Findings(peer_id=self._identity.peer_id)

            attempts += 1
            if proof and attempts >= _MAX_PROOF_ATTEMPTS:
                raise PassportError(
                    "the run's server has not accepted the secret in this invite: ask its host for the current invite"
                )
            if all(answer is None for answer in answers):
                await dial_all(transport, servers)  # A node that was restarted has to be dialled again.
            await asyncio.sleep(ASK_EVERY_S)

    def _stated_jurisdiction(self, run: Run) -> str:
        """Return the code of the country that the user has named, or "" if there is none."""
        if not self._config.jurisdiction:
            return ""
        code = code_of(self._config.jurisdiction, "jurisdiction", run.charter.jurisdictions)
        if code not in run.charter.jurisdictions:
            raise PassportError(f"{format_country(code)} is none of the run's jurisdictions: name another, or none")
        return code

    def _is_admitted(self, run: Run, passport: bytes, clock_check: ClockCheck) -> bool:
        """Return whether a passport admits this peer. Raise `PassportError` if only a wrong clock may prevent that."""
        try:
            verdict = run.rules.admit(passports.decode(passport), self._identity.peer_id, unix_s())
        except PassportError:
            return False

        # Without this error, the peer would keep waiting for a passport that has already arrived.
        if clock_check.is_wrong and verdict in (Refused(Reason.NOT_YET_VALID), Refused(Reason.EXPIRED)):
            with clock_check.explain_errors():
                raise PassportError("a member has signed a passport, and it is not valid at this machine's time")
        return isinstance(verdict, Admitted)


async def _ask_open_round(caller: Caller, peer: PeerId) -> int:
    """Return the round after a peer's newest record, or 0 if it has none or does not answer."""
    answer = await caller.try_ask(peer, wire.Observe(0), wire.Observed, MAX_SUMMARY_BYTES, _ASK_LIMIT_S)
    if answer is None or not 0 < answer.head < wire.MAX_ROUND:
        return 0
    return answer.head + 1


async def _ask_passport(
    caller: Caller, peer: PeerId, request: wire.AskPassport
) -> wire.PassportIs | wire.Missing | None:
    """Ask a peer whether it has a passport for this one, and return None if it does not answer."""
    try:
        return await caller.ask(peer, request, wire.PassportIs | wire.Missing, wire.MAX_HELLO_BYTES, _ASK_LIMIT_S)
    except StreamLostError, ProtocolError:
        return None


async def _measure_link(caller: Caller, peers: Sequence[PeerId]) -> LinkRates:
    """Measure this machine's link, and return the best rate in each direction, or zeros if no peer could take part."""
    best = LinkRates(0.0, 0.0)
    trial_peers = list(peers[:_MAX_TRIAL_PEERS])
    for trial, peer in enumerate(trial_peers * 2):
        # A single stall of either machine could make the link look too slow for the run, which would turn this peer
        # away. Only in that case does each peer get a second trial.
        looks_too_slow = 0 < min(best.up_bps, best.down_bps) < MEASURED_DEADLINES.slowest_bps
        if trial >= len(trial_peers) and not looks_too_slow:
            break

        rates = await try_link(caller, peer)
        if rates is not None:
            best = LinkRates(max(best.up_bps, rates.up_bps), max(best.down_bps, rates.down_bps))
        if min(best.up_bps, best.down_bps) >= _ENOUGH_BPS:
            break
    return best


def check_not_ended(run: Run) -> None:
    """Raise `CharterError` if the run has expired according to the charter in force."""
    expires = run.charter.run.expires
    if unix_s() >= expires:
        day = datetime.fromtimestamp(expires, UTC).date().isoformat()
        raise CharterError(f"the run {run.charter.run.name} ended on {day}: `tapestry export` still takes its model")
