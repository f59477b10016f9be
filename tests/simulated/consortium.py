"""A simulated consortium whose members type the ordinary commands of `tapestry run`.

Members are known by their numbers. Member n is named "a", "b" and so on, and runs peer n. Commands write proposals and
keys into the current folder, and read the date, so tests need the fixtures `in_temporary_folder` and `simulated_date`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import count
from pathlib import Path
from string import ascii_lowercase
from typing import NamedTuple

from peers.cli.run import rekey, restart, sign
from peers.cli.run.expel import expel_member
from peers.cli.run.members import leave_run
from peers.cli.run.set_ import SetOptions, set_values
from peers.cli.run.visit import Outcome, Visit, check_founder, check_member
from swarm import events
from swarm.charter import passport, proposal
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Charter
from swarm.charter.restart import SignedRestart
from swarm.charter.revocation import Revocation, SignedRevocation
from swarm.charter.withdrawal import Withdrawal
from swarm.errors import CharterError, PassportError
from swarm.governance.invitations import admission_amendment
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from tests.charters import founded_charter, recovery_key, shrink_charter
from tests.simulated.relayed import RelayedSimulation
from tests.simulated.steering import CheckKey, run_with_key
from tests.simulated.swarm_helpers import id_of, round_context
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity

type Command[T] = Callable[[Visit], Awaitable[T]]
_FIRST_NEW_KEY = 1000


class Decisions(NamedTuple):
    """What members would notice of a run's rules."""

    epoch: int
    member_keys: dict[str, PeerId]
    withdrawals: frozenset[str]

    @classmethod
    def of(cls, rules: Rules) -> Decisions:
        member_keys = {member.name: rules.key_of(member) for member in rules.active_members}
        return cls(rules.epoch, member_keys, frozenset(entry.data.id for entry in rules.revoked.withdrawals))


class Consortium(RelayedSimulation):
    """A swarm, and its members' current keys."""

    def __init__(self, charter: Charter, *, seed: int = 0) -> None:
        super().__init__(charter, seed=seed)
        self.reseeds_restarted_trainers = True
        self.training_s = lambda: 4.0
        self.keys = list(MEMBER_KEYS)
        self.through = 0
        """The peer that the members' invites name."""
        self._serial = count(_FIRST_NEW_KEY)

    @property
    def rules(self) -> Rules:
        """The rules on record."""
        return round_context(self, self.through).head.rules

    def name_of(self, member: int) -> str:
        founding_members = self.charter.members
        return founding_members[member].name if member < len(founding_members) else ascii_lowercase[member]

    async def join(self, member: int) -> None:
        """Start a member's peer, with a passport from the member's current key."""
        signed = self.rules.issue_passport(self.keys[member], id_of(member), "DE", passport.RUN_END, CREATED_S)
        peer = await self.start(member, passport=signed)
        peer.store.keeps_initial_state = True

    async def train(self, rounds: int = 2, within_s: float = 300.0) -> None:
        """Wait for more rounds with updates, or raise TimeoutError."""
        peer = self.peers[self.through]
        goal = len(peer.events_of(events.RoundCommitted)) + rounds
        async with asyncio.timeout(within_s):
            while len(peer.events_of(events.RoundCommitted)) < goal:
                await asyncio.sleep(1.0)
                self.end_excluded_peers()

    def end_excluded_peers(self) -> None:
        """End the peers that have found out that the rules no longer admit them, as their real processes would."""
        for number, peer in self.peers.items():
            if peer.engine is None or not self.is_alive(number):
                continue
            ended = [task for task in peer.engine.background_tasks if task.done() and not task.cancelled()]
            if any(isinstance(task.exception(), PassportError | CharterError) for task in ended):
                self.kill(number)

    async def command[T](self, member: int, work: Command[T], check_key: CheckKey = check_member) -> T:
        """Run a command with a member's current key."""
        return await self.visit(self.keys[member], work, check_key)

    async def visit[T](self, key: Identity, work: Command[T], check_key: CheckKey) -> T:
        """Run a command with any key."""
        return await run_with_key(self, key, work, check_key, through=self.through)

    async def agree(
        self, work: Command[Outcome], signers: Sequence[int], check_key: CheckKey = check_member
    ) -> Outcome:
        """Let the first signer type a command, and the others `run sign` until it has enough signatures."""
        outcome = await self.command(signers[0], work, check_key)
        return await self.sign(outcome, signers[1:], check_key)

    async def sign(self, outcome: Outcome, signers: Sequence[int], check_key: CheckKey = check_member) -> Outcome:
        """Let members `run sign` what a command has proposed, until it has enough signatures."""
        for member in signers:
            if outcome.fields.get("in_force", True) or not outcome.fields.get("file"):
                break
            file = Path(str(outcome.fields["file"]))
            documents = sign._read_proposal_file(file)
            signing = sign.sign_restart if isinstance(documents[0], SignedRestart) else sign.sign_documents
            outcome = await self.command(member, partial(signing, documents, file), check_key)
        return outcome

    async def enact(self, document: proposal.Document, signers: Sequence[int]) -> Outcome:
        return await self.agree(partial(sign.sign_documents, [document], None), signers)

    async def amend(self, options: SetOptions, signers: Sequence[int]) -> Outcome:
        return await self.agree(partial(set_values, options), signers)

    async def admit(self, member: int, signers: Sequence[int]) -> None:
        """Admit a new member, and start its peer."""
        amendment = admission_amendment(self.rules, ascii_lowercase[member], "DE", self.keys[member].peer_id)
        await self.enact(amendment, signers)
        await self.join(member)

    def expulsion(self, member: int, proposer: int) -> SignedRevocation:
        """Return an unsigned proposal to expel a member."""
        proposer_key = self.keys[proposer].peer_id
        revocation = proposal.new_revocation(self.rules, proposer_key, self.keys[member].peer_id, "expelled")
        return SignedRevocation(revocation=revocation)

    async def expel(self, member: int, signers: Sequence[int]) -> Outcome:
        return await self.agree(partial(expel_member, self.name_of(member), "expelled"), signers)

    async def leave(self, member: int) -> Outcome:
        return await self.command(member, leave_run)

    async def rekey(self, member: int, *, with_recovery_key: bool = False) -> None:
        """Replace a member's key."""
        new_key = peer_identity(next(self._serial))
        file = Path(f"{new_key.peer_id}.key")
        new_key.save(file)
        signer = recovery_key(member) if with_recovery_key else self.keys[member]
        deliver = partial(rekey.deliver_change, rekey.Request(new=file))
        await self.visit(signer, deliver, rekey.check_owner)
        self.keys[member] = new_key

    async def withdraw(self, member: int, first_round: int = 1) -> Outcome:
        """Let a member withdraw a data set that has counted since `first_round`."""
        data_id = f"{next(self._serial):064x}"
        data = Withdrawal(id=data_id, member=self.name_of(member), kind="dataset", first_round=first_round)
        revocation = Revocation(run_id=self.run_info.id, key=self.keys[member].peer_id, reason="withdrawn", data=data)
        return await self.enact(SignedRevocation(revocation=revocation), [member])

    async def roll_back(self, to_round: int, signers: Sequence[int]) -> Outcome:
        go_back = partial(restart._go_back, to_round, or_earlier=True, keep_rate=True)
        return await self.agree(go_back, signers, check_founder)


async def start_consortium(members: int) -> Consortium:
    """Found a run with plain means, start each member's peer, and wait for two rounds."""
    consortium = Consortium(shrink_charter(founded_charter("plain", countries=("DE",) * members), chunks=1))
    for number in range(members):
        peer = await consortium.start(number)
        peer.store.keeps_initial_state = True
    await consortium.until_round(2)
    return consortium
