"""Two ways to put a rogue, which is an admitted peer that breaks the protocol, into a swarm of three honest peers.

In `start_swarm_with_rogue`, it is a fourth genesis peer that runs the real code, and a test patches what it sends.
A `RogueNewcomer` runs no protocol code at all, and sends only the frames that a test gives it.
"""

import msgspec

from swarm.charter import passport as passports
from swarm.compat.charters import stated_release
from swarm.net import wire
from swarm.net.transport import Stream
from swarm.reduce.attempt import Attempt
from swarm.reduce.plan import ReducePlan
from swarm.reduce.reduction import Reduction
from swarm.round.context import Context
from swarm.vector.grid import Buffer
from tests.charters import consortium_charter
from tests.simulated.swarm_helpers import contributors_by_chunk, id_of, ids_of, number_of, start_swarm
from tests.simulation import CREATED_S, MEMBER_KEYS, Simulation, peer_identity

HONEST = (0, 1, 2)
ROGUE = 3
ROGUE_ID = id_of(ROGUE)
NEWCOMER_KEY = peer_identity(5)
NEWCOMER_ID = NEWCOMER_KEY.peer_id
NAN_BFLOAT16 = 0x7FC0


async def start_swarm_with_rogue(codec: str = "int8") -> Simulation:
    """Start the `HONEST` peers and the `ROGUE`."""
    return await start_swarm(consortium_charter(4, codec=codec, chunk_elements=384, ceiling_s=10.0), seed=1)


def is_rogue(all_reduce: Attempt | Reduction) -> bool:
    """Return whether this side of an all-reduce is the `ROGUE`'s."""
    return all_reduce.roster.peers[all_reduce.index] == ROGUE_ID


def with_first_bfloat16(chunk: Buffer, bits: int) -> bytes:
    """Return an encoded chunk with its first bfloat16 replaced. In a quantised chunk, that is the first scale."""
    return bits.to_bytes(2, "little") + bytes(chunk)[2:]


def rounds_led_by_honest_peers(sim: Simulation, *, first: int, last: int) -> list[int]:
    """Return the rounds in this range that the `ROGUE` has not led. In its own, it may leave any peer out."""
    return [number for number in range(first, last + 1) if sim.decided(0, number).roster.ballot.leader != ROGUE_ID]


async def until_honest_peers_have_led(sim: Simulation, rounds: int) -> int:
    """Wait until the `HONEST` peers have led this many of the first rounds, and return the last of those."""
    last_round = 0
    while len(rounds_led_by_honest_peers(sim, first=1, last=last_round)) < rounds:
        last_round += 1
        assert last_round <= 2 * rounds, "the rogue leads most rounds"
        await sim.until_round(last_round, *HONEST, within_s=120)
    return last_round


def check_only_rogue_is_left_out(sim: Simulation, *, rounds: int) -> None:
    """Check that the first rounds lack parts of the `ROGUE`, and that honest owners counted all honest peers."""
    honest_rounds = rounds_led_by_honest_peers(sim, first=1, last=rounds)
    assert len(honest_rounds) >= 2
    for round_number in honest_rounds:
        decided = sim.decided(0, round_number)
        chunks = contributors_by_chunk(decided)
        # The rogue still counts itself in the chunks that it owns.
        assert not all(ROGUE_ID in contributors for contributors in chunks)

        honest_ids = ids_of(HONEST) & set(decided.roster.peers)
        plan = ReducePlan(decided.roster, len(chunks), sim.charter.reduce.levels)
        for chunk, contributors in enumerate(chunks):
            owner = plan.owner(plan.root, chunk, set())
            if owner is not None and decided.roster.peers[owner] in honest_ids:
                assert honest_ids <= contributors, f"chunk {chunk} of round {round_number}"


def omit_one_join(sim: Simulation, frame: wire.RosterClosed, *, recipient: str) -> wire.RosterClosed:
    """Return a leader's roster, signed again by it, without one peer that is neither the leader nor the recipient."""
    leader = sim.peers[number_of(sim, frame.roster.author)]
    roster = wire.unseal(frame.roster, wire.Roster)
    own_joins = [join for join in roster.joins if join.author in (recipient, leader.id)]
    other_joins = [join for join in roster.joins if join not in own_joins]
    shortened = msgspec.structs.replace(roster, joins=tuple(own_joins + other_joins[1:]))
    return wire.RosterClosed(wire.seal(leader.identity, shortened))


class RogueNewcomer:
    """A peer with a valid passport and the id `NEWCOMER_ID`, which sends any request that a test likes."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._transport = sim.network.transport(NEWCOMER_ID)
        passport = passports.issue(MEMBER_KEYS[5], sim.charter, NEWCOMER_ID, "DE", CREATED_S + 10**7, float(CREATED_S))
        self.passport = passports.encode(passport)

    async def send(self, number: int, frame: wire.Frame) -> Stream:
        """Open a stream to a peer, send a request on it, and return the stream."""
        stream = await self._transport.open(self._sim.peers[number].id)
        await stream.send(wire.encode(wire.Hello(self._sim.run_info.id, self.passport)))
        await stream.send(wire.encode(frame))
        return stream

    def make_join(self, ctx: Context, ballot: wire.Ballot, **changes: object) -> wire.JoinRound:
        """Return a request to join the open round of `ctx` without an update, with the given fields changed."""
        join = wire.Join(
            run_id=self._sim.run_info.id,
            round=ctx.round,
            ballot=ballot,
            base_digest=ctx.head.state_digest,
            passport=self.passport,
            contributes=False,
            dialable=False,
            tokens=0,
            up_bps=0,
            down_bps=0,
            accepted=None,
            release=stated_release(ctx.run.charter),
        )
        return wire.JoinRound(wire.seal(NEWCOMER_KEY, msgspec.structs.replace(join, **changes)))
