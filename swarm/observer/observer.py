"""Runs an observer on the real network: an identity and daemon of its own, the charter, the DHT, a `Watcher`.

An observer makes a fresh identity unless it is given a key; a passport needs the key that it was issued to. It enters
the DHT as a client: other peers do not find it there, and it keeps no records for them.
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
from swarm.node.discovery.charters import ask_charter
from swarm.node.discovery.entry import dial_all, group_by_peer, unreachable_error
from swarm.node.discovery.network import Network, fresh_identity, request_only_transport, run_as_client
from swarm.observer.watcher import Watcher
from swarm.sovereignty.ledger import Ledger
from swarm.telemetry.seen import Remark, Seen


async def observe(
    joins: Sequence[Multiaddr],
    take: Callable[[Seen], None],
    *,
    run_id: str | None = None,
    passport: Path | None = None,
    identity: Path | None = None,
    looks: int | None = None,
) -> None:
    """Watches the run behind `joins` and hands everything seen to `take`: for so many looks, or until cancelled.

    Raises:
        NetworkError: no peer answers there, or p2pd does not start.
        CharterError: the charter does not hold, or is not that of `run_id`.
        PassportError, IdentityError, UsageError: the papers cannot be used.
    """
    if passport is not None and identity is None:
        raise UsageError("--passport needs the --identity it was issued to")
    shown = b"" if passport is None else read_document(passport, passports.MAX_PASSPORT_BYTES, PassportError)
    if shown and identity is not None and passports.decode(shown).payload.peer_id != Identity.load(identity).peer_id:
        raise PassportError(f"{passport} was issued to another key than {identity}")

    async def watch(key: Path, network: Network) -> None:
        transport = network.transport
        if not (entries := await dial_all(transport, group_by_peer(joins))):
            cause = f"cannot reach {' or '.join(map(str, joins))}"
            raise unreachable_error(transport, joins, cause, "is it running, and is the address the one it printed?")
        seeds = [peer_of(address) for address in entries]
        ledger = network.stack.enter_context(Ledger(None, unix_s))
        direct = request_only_transport(transport, ledger)
        _, charter = await ask_charter(Caller(direct), entries, run_id)
        run = Run(charter)
        hello = wire.Hello(run.id, shown)
        relayed = RelayedTransport(transport, Caller(direct, hello), Identity.load(key), run.id)
        network.stack.push_async_callback(relayed.close)

        watcher: Watcher | None = None

        async def connect(peer: PeerId, addresses: Sequence[str]) -> None:
            try:
                parsed = [parse_join_address(text) for text in addresses]
            except UsageError:
                return  # a peer's own mistake; others reach it, or do not
            if all(peer_of(address) == peer for address in parsed):
                await transport.connect(parsed)

        dht = await network.join_dht(lambda: run if watcher is None else watcher.run_now, seeds, is_dialable=False)
        trust = "as the invite or --run-id asked" if run_id else "trusted because it was found there: --run-id pins it"
        take(Remark(subject="charter", at=unix_s(), text=f"run {run.id[:16]}, {trust}"))
        watcher = Watcher(
            run=run,
            caller=Caller(request_only_transport(relayed, ledger, min_release(run.charter)), hello),
            dht=dht,
            entries=seeds,
            take=take,
            wall_clock=unix_s,
            connect=connect,
            may_relay=bool(shown),
        )
        relayed.announced = lambda: watcher.announced
        await watcher.keep_watching(looks)

    with contextlib.nullcontext(identity) if identity is not None else fresh_identity() as key:
        await run_as_client(key, partial(watch, key))
