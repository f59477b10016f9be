"""Runs a `Watcher` on the real network, for `tapestry watch` and the dashboard.

This module starts a libp2p daemon, fetches the charter and joins the DHT. It joins as a client, so other peers do not
find it there, and it stores no entries for them. An observer uses a fresh identity unless it is given a passport with
its key. A member's key never goes on the network, and only signs passports for the fresh identity.
"""

import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from multiaddr import Multiaddr

from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.documents import read_document
from swarm.clock import unix_s
from swarm.compat.charters import min_release
from swarm.errors import PassportError, UsageError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address, peer_of
from swarm.net.calls import Caller
from swarm.net.nat.relayed import RelayedTransport
from swarm.node.discovery.charters import apply_documents, ask_charter, ask_documents
from swarm.node.discovery.entry import IF_MOVED, dial_or_fall_back, unreachable_error
from swarm.node.discovery.network import Network, fresh_identity, request_only_transport, run_as_client
from swarm.observer.watcher import Watcher
from swarm.sovereignty.ledger import Ledger
from swarm.storage.memory_store import MemoryStore
from swarm.telemetry.seen import Remark, Seen


async def observe(
    joins: Sequence[Multiaddr],
    on_observation: Callable[[Seen], None],
    *,
    fallback: Sequence[str] = (),
    run_id: str | None = None,
    passport: Path | None = None,
    identity: Path | None = None,
    polls: int | None = None,
) -> None:
    """Watch the run at the addresses `joins`, and pass every observation to `on_observation`.

    Args:
        fallback: addresses to dial if nobody answers at `joins`.
        run_id: the id that the run must have. Without it, whatever run is found there is trusted.
        passport: a passport, with which peers also report their own figures.
        identity: the key that the passport was issued to, or without a passport, a member's key.
        polls: how often to poll the peers; by default until the task is cancelled.

    Raises:
        NetworkError: no peer answers there, or p2pd does not start.
        CharterError: the charter is not valid, or is not that of `run_id`.
        PassportError, IdentityError, UsageError: the credentials cannot be used.
    """
    passport_bytes = _read_passport(passport, identity)
    member = Identity.load(identity) if identity is not None and passport is None else None

    key_context = fresh_identity() if identity is None or passport is None else contextlib.nullcontext(identity)
    with key_context as key:

        async def watch(network: Network) -> None:
            entries = await _dial_run(network, joins, fallback)
            watcher = await _connect_watcher(network, entries, on_observation, run_id, key, member or passport_bytes)
            await watcher.keep_watching(polls)

        await run_as_client(key, watch)


async def _dial_run(network: Network, joins: Sequence[Multiaddr], fallback: Sequence[str]) -> list[Multiaddr]:
    """Return an address of each node that answers, or raise NetworkError if none does."""
    entries = await dial_or_fall_back(network.transport, joins, fallback)
    if not entries:
        cause = f"cannot reach {' or '.join(map(str, joins))}"
        remedy = f"is it running, and is the address the one it printed? {IF_MOVED}"
        raise unreachable_error(network.transport, joins, cause, remedy)
    return entries


async def _connect_watcher(
    network: Network,
    entries: Sequence[Multiaddr],
    on_observation: Callable[[Seen], None],
    run_id: str | None,
    key: Path,
    credentials: bytes | Identity,
) -> Watcher:
    """Fetch the charter from the dialled nodes, join the DHT, and return a watcher that uses these connections.

    Args:
        credentials: The passport of `key`, which may be empty, or the member's key that signs one.
    """
    transport = network.transport
    seeds = [peer_of(address) for address in entries]

    # Every message passes through a ledger. That of an observer has no file, and only keeps totals.
    ledger = network.stack.enter_context(Ledger(None, unix_s))
    direct = request_only_transport(transport, ledger)
    _, charter = await ask_charter(Caller(direct), entries, run_id)
    run = Run(charter)

    if isinstance(credentials, Identity):
        amended = await apply_documents(run, await ask_documents(Caller(direct), entries), MemoryStore())
        hello = _MemberVisit(amended, credentials, Identity.load(key).peer_id).hello
    else:
        hello = wire.Hello(run.id, credentials)

    # This transport also reaches peers behind NAT, through the relays that they announce.
    relayed = RelayedTransport(transport, Caller(direct, hello), Identity.load(key), run.id)
    network.stack.push_async_callback(relayed.close)

    # The DHT needs the rules in force, which the watcher tracks once it exists.
    watcher: Watcher | None = None
    dht = await network.join_dht(lambda: run if watcher is None else watcher.run_now, seeds, is_dialable=False)
    if not run_id:
        text = f"run {run.id[:16]}, trusted because it was found there: --run-id pins it"
        on_observation(Remark(subject="charter", at=unix_s(), text=text))
    watcher = Watcher(
        run=run,
        caller=Caller(request_only_transport(relayed, ledger, min_release(run.charter)), hello),
        dht=dht,
        entries=seeds,
        on_observation=on_observation,
        wall_clock=unix_s,
        connect=partial(_dial_announced, network),
        may_relay=bool(credentials),
        is_member=isinstance(credentials, Identity),
    )
    relayed.announced = lambda: watcher.announced
    return watcher


class _MemberVisit:
    """Signs the passports with which a fresh key watches for a member. They are short-lived, and so are renewed."""

    def __init__(self, run: Run, member: Identity, visitor: PeerId) -> None:
        """Raises PassportError if the key is no member's."""
        if member.peer_id not in run.rules.member_keys:
            no_member = (
                f"{member.peer_id} is no member of run {run.charter.run.name}: give --identity a member's key, add "
                "the --passport of this one, or leave it out"
            )
            raise PassportError(run.rules.why_key_is_unusable(member.peer_id) or no_member)
        self._run = run
        self._member = member
        self._visitor = visitor
        self._renew_at_s = 0.0
        self._passport = b""

    def hello(self) -> wire.Hello:
        now_s = unix_s()
        if now_s >= self._renew_at_s:
            # Any country will do, because a visitor asks for nothing that a border stops.
            country = self._run.charter.jurisdictions[0]
            expires_s = now_s + passports.VISIT_S
            signed = self._run.rules.issue_passport(self._member, self._visitor, country, expires_s, now_s)
            self._passport = passports.encode(signed)
            self._renew_at_s = now_s + passports.VISIT_S / 2
        return wire.Hello(self._run.id, self._passport)


async def _dial_announced(network: Network, peer: PeerId, addresses: Sequence[str]) -> None:
    """Connect to a peer at the addresses that it has announced, unless one is malformed or another peer's."""
    try:
        parsed = [parse_join_address(text) for text in addresses]
    except UsageError:
        return
    if all(peer_of(address) == peer for address in parsed):
        await network.transport.connect(parsed)


def _read_passport(passport: Path | None, identity: Path | None) -> bytes:
    """Return the passport after checking that it belongs to the key, or b"" if there is none."""
    if passport is None:
        return b""
    if identity is None:
        raise UsageError("--passport needs the --identity it was issued to")
    data = read_document(passport, passports.MAX_PASSPORT_BYTES, PassportError)
    if data and passports.decode(data).payload.peer_id != Identity.load(identity).peer_id:
        raise PassportError(f"{passport} was issued to another key than {identity}")
    return data
