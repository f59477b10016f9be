"""Sets up one peer of our own engine for a benchmark: its keys, libp2p daemon, charter, DHT and passport.

The *engine* is the protocol code that a real node runs. Each peer is a worker process of the benchmark, and its *rank*
is its number among them.

Three things differ from a real peer. The keys and the charter are made for this one run, the store has no disk
(`volatile_store.py`), and the ledger only keeps totals, without writing lines or hashing messages.
"""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import cast

import msgspec
import numpy as np
import torch
from msgspec.structs import replace
from multiaddr import Multiaddr

from benchmarks.allreduce.run import SECURE_CODECS, SECURE_IN_GROUPS
from benchmarks.workers.interface import WorkerContext
from peers.founding.claims import with_member_cap
from peers.founding.faults import USUAL_FAULTS, with_faults
from peers.founding.masking_groups import with_counted_members
from swarm import events
from swarm.chain.run import Run
from swarm.charter import files, manifest
from swarm.charter.faults import max_faults
from swarm.charter.manifest import CROSSING_MEMBERS, Charter, Codec, Reduce
from swarm.charter.needs import with_needs
from swarm.charter.passport import SignedPassport, issue
from swarm.charter.rules import MAX_GROUP_SIZE
from swarm.charter.signing import SignedCharter, sign_charter, verify_charter
from swarm.clock import unix_s
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net.transport import NodeDHT, StreamLostError, Transport
from swarm.node.discovery.network import open_network
from swarm.node.discovery.node_transport import NodeTransport
from swarm.node.engine import Engine
from swarm.node.lifecycle.heap import keep_freed_chunks, leave_imports_out_of_collections
from swarm.platform.machine import schedule_as_batch
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.storage.store import Store
from swarm.vector.codec import BLOCK_ELEMENTS, BUILT_IN_CODECS
from swarm.vector.digest import state_digest
from swarm.vector.grid import Vector

_LIFETIME_S = 7 * 24 * 3600
_DEADLINES = manifest.Deadlines(floor_s=30.0, ceiling_s=120.0)
"""Longer than the charter's defaults, so that peers on a machine with too few cores do not count as lost."""
_DIALS = 5
_DIAL_PAUSE_S = 3.0
_NO_DIGEST = "0" * 64


class Introduction(msgspec.Struct, frozen=True, kw_only=True):
    """A peer's introduction to the others, before there is a charter."""

    peer: PeerId
    member: PeerId
    jurisdiction: str
    addresses: tuple[str, ...]
    is_late: bool
    """Whether the peer is a newcomer, which the charter does not name as a first voter."""


def zeros(elements: int) -> Vector:
    return np.zeros(elements, np.float32)


@dataclass(frozen=True, kw_only=True)
class PeerSetup:
    """Everything that an engine is built from: its network, its run, its identity and its passport."""

    stack: AsyncExitStack
    """Closes the network."""
    transport: NodeTransport
    dht: NodeDHT
    identity: Identity
    run: Run
    charter_bytes: bytes
    passport: SignedPassport
    addresses: tuple[str, ...]
    peers: tuple[PeerId, ...]
    """Every peer of the bench in the order of ranks."""
    abroad: frozenset[PeerId]
    """Peers of another jurisdiction."""
    base: Callable[[int], Vector]
    """Makes the initial weights, given their number."""
    ledger: Ledger = field(default_factory=lambda: Ledger(None, unix_s))

    async def start_engine(self, store: Store, sink: events.Sink, transport: Transport | None = None) -> Engine:
        """Start a real engine from the initial weights. `transport` may be a wrapper around this peer's own."""
        await store.save_snapshot(0, _initial_state(self.run, self.base))
        engine = Engine(
            run=self.run,
            identity=self.identity,
            passport=self.passport,
            charter_bytes=self.charter_bytes,
            transport=transport or self.transport,
            dht=self.dht,
            ledger=self.ledger,
            gate=self.gate(),
            store=store,
            sink=sink,
            wall_clock=unix_s,
            addresses=self.addresses,
        )
        await engine.start([peer for peer in self.peers if peer in self.run.charter.genesis.peers])
        return engine

    def gate(self) -> Gate:
        """Return the data-policy gate of a peer whose data is open."""
        return Gate(region=self.passport.payload.region, label=Label.OPEN, min_contributors=self.run.min_members)


async def connect_peers(
    context: WorkerContext,
    make_charter: Callable[[WorkerContext, list[Introduction]], Charter],
    base: Callable[[int], Vector] = zeros,
    *,
    is_late: bool = False,
) -> PeerSetup:
    """Connect this peer to all others, which it finds in the rendezvous folder, and agree on one charter.

    Args:
        make_charter: Drafts the charter. Only rank 0 calls it, and then adds the digest of the initial state.
        base: Makes the initial weights from their number.
        is_late: Whether this peer is a newcomer, which the charter does not name as a first voter.
    """
    _tune_process_like_a_node()

    identity = Identity.generate()
    member = Identity.generate()
    key = context.rendezvous.folder / f"key-{context.rank}"
    identity.save(key)
    stack = AsyncExitStack()
    network = await stack.enter_async_context(open_network(key, [Multiaddr(f"/ip4/{context.site.listen}/tcp/0")]))
    transport = network.transport
    addresses = tuple(str(address) for address in await transport.addresses())

    introduction = Introduction(
        peer=identity.peer_id,
        member=member.peer_id,
        jurisdiction=context.site.jurisdiction,
        addresses=addresses,
        is_late=is_late,
    )
    introductions = await _exchange_introductions(context, introduction)
    if context.rank == 0:
        unsigned = SignedCharter(charter=_with_state_digest(make_charter(context, introductions), base))
        context.rendezvous.publish("charter", files.encode_toml(sign_charter(unsigned, member)))
    signed = files.decode_toml(await context.rendezvous.read("charter"))
    charter = verify_charter(signed)
    run = Run(charter)

    lower_ranks = introductions[: context.rank]
    for other in lower_ranks:  # each pair dials once
        await _connect(transport, other)
    # Start the DHT only when all are connected. If it dialled a peer that is dialling it, libp2p would back off.
    await context.exchange("connected")
    dht = await network.join_dht(lambda: run, [other.peer for other in lower_ranks])

    jurisdiction = context.site.jurisdiction
    return PeerSetup(
        stack=stack,
        transport=transport,
        dht=dht,
        identity=identity,
        run=run,
        charter_bytes=files.encode_toml(signed).encode(),
        passport=issue(member, charter, identity.peer_id, jurisdiction, unix_s() + _LIFETIME_S, unix_s()),
        addresses=addresses,
        peers=tuple(other.peer for other in introductions),
        abroad=frozenset(other.peer for other in introductions if other.jurisdiction != jurisdiction),
        base=base,
    )


def _tune_process_like_a_node() -> None:
    torch.set_num_threads(1)
    keep_freed_chunks()
    schedule_as_batch()
    leave_imports_out_of_collections()


async def _exchange_introductions(context: WorkerContext, own: Introduction) -> list[Introduction]:
    """Publish this peer's introduction, and return those of all peers in the order of their ranks."""
    texts = await context.exchange("card", msgspec.json.encode(own).decode())
    return [msgspec.json.decode(text, type=Introduction) for text in texts]


def _initial_state(run: Run, base: Callable[[int], Vector]) -> tuple[Vector, ...]:
    """Return the initial weights, followed by the outer optimizer's vectors."""
    return (base(run.grid.elements), *run.outer_optimizer.zero_state(run.grid.elements))


def _with_state_digest(charter: Charter, base: Callable[[int], Vector]) -> Charter:
    run = Run(charter)
    base_N, *outer_VN = _initial_state(run, base)
    digest = state_digest(run.grid, base_N, outer_VN)
    return replace(charter, model=replace(charter.model, state_digest=digest.hex()))


async def _connect(transport: NodeTransport, introduction: Introduction) -> None:
    """Dial a peer, with a few retries.

    Two peers that dial each other at the same moment may both fail, and libp2p then waits before it dials again.
    """
    for _ in range(_DIALS - 1):
        try:
            await transport.connect([Multiaddr(address) for address in introduction.addresses])
            return
        except StreamLostError:
            await asyncio.sleep(_DIAL_PAUSE_S)
    await transport.connect([Multiaddr(address) for address in introduction.addresses])


def bench_charter(context: WorkerContext, introductions: list[Introduction]) -> Charter:
    """Draft a charter with a member for each peer and a region for each jurisdiction.

    Its outer step simply subtracts the mean from the base.
    """
    is_secure = context.plan.codec in SECURE_CODECS
    now_s = int(unix_s())
    codec = "int8" if is_secure else cast(Codec, context.plan.codec)
    reduce = Reduce(
        codec=codec,
        chunk_elements=context.plan.chunk_elements,
        block_elements=BLOCK_ELEMENTS.get(codec, Reduce().block_elements),
        result_codec=BUILT_IN_CODECS[codec].result_codec,
        levels=context.site.levels,
        min_contributors=context.site.min_contributors,
        single_update_may_cross=context.site.min_contributors < CROSSING_MEMBERS,
    )
    charter = Charter(
        run=manifest.RunTable(name="bench", created=now_s, expires=now_s + _LIFETIME_S),
        model=manifest.Model(parameters=context.plan.elements, schema_digest=_NO_DIGEST, state_digest=_NO_DIGEST),
        outer=manifest.Nesterov(lr=1.0, momentum=0.0),
        reduce=reduce,
        # A bench's vectors have a root mean square of 1.
        aggregation=manifest.SecureSum(initial_rms=1.0) if is_secure else manifest.Mean(),
        deadlines=_DEADLINES,
        regions=tuple(
            manifest.Region(name=code.lower(), jurisdictions=(code,))
            for code in sorted({introduction.jurisdiction for introduction in introductions})
        ),
        members=tuple(
            manifest.Member(name=f"member {rank}", key=introduction.member)
            for rank, introduction in enumerate(introductions)
        ),
        founders=manifest.Founders(keys=(introductions[0].member,), threshold=1),
        genesis=manifest.Genesis(
            peers=tuple(introduction.peer for introduction in introductions if not introduction.is_late)
        ),
    )
    if context.plan.codec == SECURE_IN_GROUPS:
        in_groups = replace(charter.aggregation, group_size=MAX_GROUP_SIZE)
        charter = with_counted_members(replace(with_verified_means(charter), aggregation=in_groups))
    return with_needs(charter)


def with_verified_means(charter: Charter) -> Charter:
    """Return the charter with verified means, and from four members on a tolerated fault, as after `found --member`."""
    faults = min(USUAL_FAULTS, max_faults(len(charter.members)))
    return with_member_cap(with_faults(charter, faults))
