"""Lets the honest members type the commands of `tapestry run`, and checks that what they have decided stays decided.

A command may fail like any peer, because faults strike meanwhile. It may then have had its effect or not, so the next
command goes by the rules of the peer that it contacts.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from pathlib import Path
from string import ascii_lowercase

from benchmarks.home.charters import without_older_peers
from peers.cli.run import restart
from peers.cli.run.ban import ban_peers
from peers.cli.run.set_ import SetOptions
from peers.cli.run.visit import Outcome, check_founder
from swarm.charter.epochs import Rules, RulesId
from swarm.charter.log import Log, apply_in_order
from swarm.charter.rules import SECURE_MEMBERS
from swarm.errors import TapestryError
from swarm.governance.invitations import admission_amendment
from swarm.identity.key import Identity
from swarm.storage.documents import DocumentStore
from tests.simulated.chaos.schedules.faults import pause
from tests.simulated.chaos.schedules.plan import Family, Faults, Machine
from tests.simulated.chaos.schedules.swarm import Swarm
from tests.simulated.swarm_helpers import id_of
from tests.simulation import MEMBER_KEYS

Action = Callable[[Swarm, list[int]], Awaitable[Outcome | None]]
"""A command. It gets the members that are willing to sign, of which the first types it."""
_PATIENCE_S = 30.0
"""The user then presses Ctrl+C. A command whose key is replaced meanwhile would wait for hundreds of rounds."""
_NEW_MEMBER = 11
"""The number of an admitted member, and of its peer."""


def draw_actions(swarm: Swarm) -> list[Action]:
    """Draw the commands of a schedule, in their order."""
    rng = swarm.random
    actions: list[Action] = []
    if Faults.GOVERNANCE in swarm.plan.faults:
        choices: list[Action] = [amend, admit, rekey, withdraw]
        if _bannable_peers(swarm):
            choices.append(ban)
        # At most one member goes, so that enough stay for a secure sum and for the founders' signatures.
        if len(swarm.charter.members) > SECURE_MEMBERS:
            choices.append(expel if swarm.faulty else rng.choice((leave, expel)))
        actions += rng.sample(choices, rng.randint(1, 3))
    if Faults.ROLLBACKS in swarm.plan.faults:
        # Under a charter that admits earlier releases, two restarts of one term have no order.
        may_repeat = without_older_peers(swarm.charter) == swarm.charter
        actions += [roll_back] * (2 if may_repeat and rng.random() < 0.25 else 1)
    rng.shuffle(actions)
    return actions


async def govern(swarm: Swarm) -> None:
    """Type the schedule's commands. Most wait for the previous ones to end, but some race with them."""
    running: list[asyncio.Task[None]] = []
    for action in draw_actions(swarm):
        if swarm.random.random() < 0.8:
            await asyncio.gather(*running)
        await pause(swarm, 6.0 if action is roll_back else 2.0)
        running.append(asyncio.create_task(perform(swarm, action)))
    await asyncio.gather(*running)


async def perform(swarm: Swarm, action: Action) -> None:
    """Type a command as soon as an invite leads to a peer that has committed a round."""
    while not _contacts(swarm):  # noqa: ASYNC110 - virtual time
        await asyncio.sleep(0.5)
    swarm.through = swarm.random.choice(_contacts(swarm))
    signers = _find_signers(swarm)
    name = action.__name__.replace("_", " ")
    swarm.log(f"command: {name}, by {signers} through {swarm.through}")
    try:
        async with asyncio.timeout(_PATIENCE_S):
            outcome = await action(swarm, signers)
    except (TapestryError, TimeoutError) as error:
        swarm.log(f"{name} has failed: {error!r}")
        swarm.counts["failed_commands"][name] += 1
        return
    is_done = outcome is None or outcome.fields.get("in_force", True)
    swarm.log(f"{name} is done" if is_done else f"{name} lacks signatures")
    swarm.counts["commands" if is_done else "failed_commands"][name] += 1


def _contacts(swarm: Swarm) -> list[int]:
    dialable = [number for number in swarm.admitted() if swarm.machines[number].is_dialable]
    return [n for n in dialable if n in swarm.contexts() and swarm.peers[n].disk.records]


def _find_signers(swarm: Swarm) -> list[int]:
    """Return the honest members in a random order, and let each pick up the key that the rules give it."""
    rules = swarm.contexts()[swarm.through].replica.rulebook.upcoming.rules
    faulty_members = {swarm.machines[number].member for number in swarm.faulty}
    first_keys = [key.peer_id for key in MEMBER_KEYS[: _NEW_MEMBER + 1]]
    signers = []
    for member in rules.active_members:
        number = first_keys.index(member.key)
        if number in faulty_members:
            continue
        if rules.key_of(member) != member.key:
            swarm.keys[number] = Identity.load(Path(f"{rules.key_of(member)}.key"))
        signers.append(number)
    swarm.random.shuffle(signers)
    return signers


# --- the commands -----------------------------------------------------------------------------------------------------


async def amend(swarm: Swarm, signers: list[int]) -> Outcome:
    training = swarm.charter.training
    changes = [SetOptions(days=30), SetOptions(inner_lr=0.9 * training.inner_lr)]
    if training.round_seconds:
        changes.append(SetOptions(round_seconds=training.round_seconds + 1))
    return await swarm.amend(swarm.random.choice(changes), signers)


async def admit(swarm: Swarm, signers: list[int]) -> Outcome | None:
    """Admit a new member and start its peer. A lone founder instead gives another machine a passport."""
    outcome = None
    rules = swarm.contexts()[swarm.through].replica.rulebook.upcoming.rules
    if swarm.plan.family is Family.PUBLIC:
        swarm.add_machine(_NEW_MEMBER, Machine(member=0), rules)
    else:
        signed = admission_amendment(rules, ascii_lowercase[_NEW_MEMBER], "DE", swarm.keys[_NEW_MEMBER].peer_id)
        swarm.add_machine(_NEW_MEMBER, Machine(_NEW_MEMBER), Rules(rules.run_id, signed.amendment.charter))
        outcome = await swarm.enact(signed, signers)
    await swarm.start_unless_alive(_NEW_MEMBER)
    return outcome


def _bannable_peers(swarm: Swarm) -> list[int]:
    """Return the peers that the run can do without: faulty ones, or else those that no member began with."""
    numbers = [n for n in swarm.plan.machines if id_of(n) not in swarm.charter.genesis.peers]
    if swarm.plan.family is Family.PUBLIC:
        numbers.pop()  # A new key may shut out the founder's trainers, so one volunteer has to stay.
    return swarm.faulty or numbers


async def ban(swarm: Swarm, signers: list[int]) -> Outcome:
    peer = id_of(swarm.random.choice(_bannable_peers(swarm)))
    return await swarm.agree(partial(ban_peers, [peer], "as agreed", anyway=True), signers)


async def rekey(swarm: Swarm, signers: list[int]) -> None:
    has_recovery_key = swarm.plan.family is not Family.PUBLIC and signers[0] != _NEW_MEMBER
    await swarm.rekey(signers[0], with_recovery_key=has_recovery_key and swarm.random.random() < 0.5)


async def withdraw(swarm: Swarm, signers: list[int]) -> Outcome:
    return await swarm.withdraw(signers[0])


async def leave(swarm: Swarm, signers: list[int]) -> Outcome:
    return await swarm.leave(signers[0])


async def expel(swarm: Swarm, signers: list[int]) -> Outcome:
    """Expel the faulty member if there is one, since the run may not tolerate it among fewer honest ones."""
    member = swarm.faulty[0] if swarm.faulty else signers.pop()
    return await swarm.expel(member, signers)


async def roll_back(swarm: Swarm, signers: list[int]) -> Outcome:
    wanted_round = swarm.random.randrange(max(1, swarm.committed(swarm.through)))
    return await swarm.roll_back(wanted_round, _founders_among(swarm, signers))


async def recover(swarm: Swarm, signers: list[int]) -> Outcome:
    return await swarm.agree(partial(restart._recover, anyway=True), _founders_among(swarm, signers), check_founder)


def _founders_among(swarm: Swarm, members: list[int]) -> list[int]:
    return [member for member in members if MEMBER_KEYS[member].peer_id in swarm.charter.founders.keys]


# --- the rules that result --------------------------------------------------------------------------------------------


def check_logs(swarm: Swarm) -> None:
    """Check that each peer's log has all that its records carry, and that a newcomer gets the same rules from it."""
    for number, ctx in swarm.contexts().items():
        store = ctx.replica.rulebook.document_store
        is_complete, for_newcomer = _replay(swarm.run_info.rules, ctx.head.rules, store.log, store.held)
        assert is_complete, f"the log of peer {number} lacks a document of its {ctx.head.round} records"
        assert for_newcomer == store.newest.in_force, f"a newcomer gets other rules from peer {number} than it has"


@lru_cache(64)
def _replay(genesis: Rules, on_record: Rules, log: Log, held: tuple[bytes, ...]) -> tuple[bool, RulesId]:
    """Return whether a log includes the rules on record, and the rules that a newcomer derives without records."""
    continued, _ = apply_in_order(on_record, log.documents)
    newcomer = DocumentStore(genesis)
    newcomer.take(held)
    return continued.in_force == log.rules.in_force, newcomer.newest.in_force
