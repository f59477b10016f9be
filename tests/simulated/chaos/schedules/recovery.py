"""Demands progress once the honest peers' faults have ended. A faulty member keeps misbehaving meanwhile."""

import asyncio
from collections import defaultdict
from collections.abc import Collection

from swarm.chain.position import last_position
from swarm.chain.records import Value, VoterSet, value_digest
from swarm.chain.roster import read_roster
from swarm.charter.rules import SECURE_MEMBERS
from swarm.net import wire
from tests.simulated.chaos.schedules import governance
from tests.simulated.chaos.schedules.plan import WITNESS
from tests.simulated.chaos.schedules.swarm import Swarm
from tests.simulated.swarm_helpers import contributors_by_chunk, ids_of

MORE_ROUNDS = 2
"""The new rounds with honest updates that must follow the storm."""
RECOVERY_LIMIT_S = 240.0
"""Enough virtual time for a few attempts that wait for their longest deadline, and for peers to catch up."""
_DEATH_NOTICED_S = 0.1
"""Seconds until a death is noticed, after which a leader's proposals no longer count on the dead peer."""
_POLL_S = 0.25


async def wait_for_recovery(swarm: Swarm, commands: asyncio.Task[None]) -> float:
    """Restart the peers, wait for the commands and then for progress, and return the seconds that the latter took."""
    loop = asyncio.get_running_loop()
    lost = await _lose_peers_for_good(swarm)
    swarm.may_give_up = False
    began_s = loop.time()
    while not commands.done():
        assert loop.time() - began_s < RECOVERY_LIMIT_S, (
            f"no recovery in {RECOVERY_LIMIT_S:.0f} s: commands find no peer"
        )
        await _restart_peers(swarm, lost)
        await asyncio.wait([commands], timeout=_POLL_S)
    commands.result()

    began_s = loop.time()
    earlier_records = {data for peer in swarm.peers.values() for data in peer.disk.records}
    while True:
        await _restart_peers(swarm, lost)
        if _have_rules_removed_the_quorum(swarm):
            await governance.perform(swarm, governance.recover)
        lack = _find_lack(swarm, [number for number in swarm.admitted() if number not in lost], earlier_records)
        if not lack:
            return loop.time() - began_s
        assert loop.time() - began_s < RECOVERY_LIMIT_S, f"no recovery in {RECOVERY_LIMIT_S:.0f} s: {lack}"
        await asyncio.sleep(_POLL_S)


async def _restart_peers(swarm: Swarm, lost: Collection[int]) -> None:
    admitted = {*swarm.admitted(), WITNESS}
    for number in swarm.honest:
        if number in admitted and number not in lost:
            await swarm.start_unless_alive(number)


def _have_rules_removed_the_quorum(swarm: Swarm) -> bool:
    """Return whether documents shut out so many voters that the commands tell the founders to recover the run."""
    ctx = swarm.furthest()
    if ctx is None:
        return False
    staying = ids_of({*swarm.admitted(), WITNESS})
    excluded = ctx.voter_set.voters & (swarm.number_of.keys() - staying)
    return bool(excluded) and not ctx.voter_set.has_quorum(staying)


def _find_lack(swarm: Swarm, live: list[int], earlier_records: Collection[bytes]) -> str:
    """Return what the live peers have yet to achieve in new rounds, or "" if they have recovered."""
    contexts = [ctx for number, ctx in swarm.contexts().items() if number in live and not ctx.inbox.restarts]
    if len(contexts) < len(live) or len({ctx.head.record_digest for ctx in contexts}) > 1:
        heads = {number: swarm.committed(number) for number in live}
        return f"the peers have different heads: {heads}"

    useful_rounds = 0
    absent = ids_of(live)
    # A faulty owner may keep any one update out of its chunks, which cannot be proved.
    uncounted = set() if swarm.faulty else ids_of(_summable_trainers(swarm, live))
    for round_number in range(swarm.committed(live[0]), 0, -1):
        if swarm.peers[live[0]].store.load_record(round_number) in earlier_records:
            break
        decided = swarm.decided(live[0], round_number)
        absent -= set(decided.roster.peers)
        chunks = contributors_by_chunk(decided)
        trained = [peers for peers in chunks if not peers.isdisjoint(swarm.number_of)]
        if trained and 2 * len(trained) >= len(chunks):
            useful_rounds += 1
            uncounted -= set.intersection(*chunks)

    if useful_rounds < MORE_ROUNDS:
        return f"only {useful_rounds} new rounds have an honest update in half of their chunks"
    if absent:
        return f"no new roster has {sorted(map(swarm.number_of.get, absent))}"
    if uncounted:
        return f"no new round counts the whole updates of {sorted(map(swarm.number_of.get, uncounted))}"
    # The faulty member never stops sending new ones.
    waiting = {data for ctx in contexts for data in ctx.replica.rulebook.own_choice.documents}
    if waiting - swarm.faulty_documents:
        return "a document is on no record"
    return ""


def _summable_trainers(swarm: Swarm, live: Collection[int]) -> list[int]:
    """Return the trainers whose region has a dialable peer, and enough members to hide a single update."""
    is_secure = swarm.run_info.secure is not None
    has_borders = len(swarm.charter.regions) > 1 and not (is_secure and swarm.charter.aggregation.across_regions)
    min_members = swarm.charter.reduce.min_members if has_borders else 1
    if is_secure:
        min_members = SECURE_MEMBERS
    machines = swarm.machines
    regions = defaultdict[str, list[int]](list)
    for number in live:
        regions[machines[number].country if has_borders else ""].append(number)

    summable = []
    for numbers in regions.values():
        trainers = [number for number in numbers if machines[number].trains]
        members = {machines[number].member for number in trainers}
        if len(members) >= min_members and any(machines[number].is_dialable for number in numbers):
            summable += trainers
    return summable


async def _lose_peers_for_good(swarm: Swarm) -> set[int]:
    """Kill some peers that the others can do without, and return them. This needs one chain under constant rules."""
    if not swarm.plan.has_only_accidents or swarm.owner_fault.struck or swarm.charter.quorum.kind == "available":
        return set()
    lost = set[int]()
    for number in swarm.peers:
        if swarm.random.random() < 0.3 and _can_continue_without(swarm, lost | {number}):
            swarm.log_fault("kill for good", number)
            swarm.kill(number)
            lost.add(number)
    await asyncio.sleep(_DEATH_NOTICED_S)
    return lost if _can_continue_without(swarm, lost) else set()


def _can_continue_without(swarm: Swarm, lost: set[int]) -> bool:
    """Return whether each current or possible voter set keeps a quorum and a dialable peer.

    Dialable peers must also hold the last round, and the results of every value voted for since, because peers that
    cannot be dialled may be unable to serve them.
    """
    run = swarm.run_info
    alive = set(swarm.peers) - lost
    sources = [number for number in alive - {WITNESS} if swarm.machines[number].is_dialable]
    positions = {number: last_position(run, peer.store.load_record) for number, peer in swarm.peers.items()}
    head = max(positions.values(), key=lambda position: position.round)
    states = [state for peer in swarm.peers.values() for state in peer.disk.promises]
    open_values = {state.accepted.value for state in states if state.round == head.round + 1 and state.accepted}

    voter_sets = [head.voter_set]
    for encoded in open_values:
        value = wire.decode(encoded, Value)
        roster = read_roster(value.roster, run, value.base_digest)
        voter_sets.append(VoterSet.after(run, roster, service=value.service, absent=value.absent))
        has_source = any(value_digest(encoded) in swarm.peers[number].disk.results for number in sources)
        if not has_source and not value.is_empty:
            return False
        # If faults are tolerated, a join has only the digest of a voted value, and the leader dials its voter for it.
        if head.voter_set.faults and not swarm.has_relays and not _has_voted_for(swarm, sources, encoded):
            return False

    can_vote = all(voters.has_quorum(ids_of(alive)) and voters.peers & ids_of(sources) for voters in voter_sets)
    has_head = any(positions[number].round == head.round for number in sources)
    trainers = _summable_trainers(swarm, alive - {WITNESS})
    members = {swarm.machines[number].member for number in trainers}
    # No member may have more than the charter's share of the weight, so a lone one may be unable to train.
    can_train = len(members) * swarm.charter.weights.cap_percent >= 100
    return can_vote and has_head and can_train


def _has_voted_for(swarm: Swarm, numbers: Collection[int], encoded_value: bytes) -> bool:
    """Return whether any of these peers has voted for a value."""
    states = [state for number in numbers for state in swarm.peers[number].disk.promises]
    return any(state.accepted is not None and state.accepted.value == encoded_value for state in states)
