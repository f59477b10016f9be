"""The running swarm of a schedule, with the hooks at which faults strike and the log of all that happens."""

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Set
from itertools import count

from benchmarks.memory_network import Link
from swarm.chain.run import Run
from swarm.charter import passport
from swarm.charter.admission import Admitted
from swarm.charter.epochs import Rules
from swarm.errors import NetworkError, PassportError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net.transport import Transport
from swarm.round.context import Context
from swarm.storage.placement import IN_FILES, IN_MEMORY
from tests.faulty_owner import OwnerFault
from tests.simulated.chaos.schedules.plan import WITNESS, Faults, Machine, Plan
from tests.simulated.chaos.schedules.seeds import extend_digest
from tests.simulated.chaos.secure_phases import CuttableNetwork
from tests.simulated.consortium import Command, Consortium
from tests.simulated.steering import CheckKey, run_with_key
from tests.simulated.swarm_helpers import id_of, ids_of
from tests.simulation import CREATED_S, SimPeer, peer_identity

_RATES_BPS = (0, 10_000_000, 40_000_000, 100_000_000)
_UNTIMED_STEP_S = 3.0
_FIRST_VISITOR = 200
"""This keeps the temporary identities of commands apart from the members' new keys."""


class _BridgedNetwork(CuttableNetwork):
    """A network whose partitions do not stop the faulty peers, which can therefore tell each side its own story."""

    def __init__(self, seed: int, link: Link, faulty: Set[PeerId]) -> None:
        super().__init__(seed, link)
        self._faulty = faulty

    def connected(self, a: PeerId, b: PeerId) -> bool:
        return a in self._faulty or b in self._faulty or super().connected(a, b)


class Swarm(Consortium):
    """The simulation of a plan. Its `peers` are only the honest ones, because the adversary runs the others."""

    def __init__(self, plan: Plan, notify: Callable[[str], None]) -> None:
        """Prepare the swarm. `notify` receives a line for each fault and each event."""
        super().__init__(plan.charter, seed=plan.seed)
        self.plan = plan
        self._notify = notify
        self.events_digest = ""
        self.counts = defaultdict[str, Counter[str]](Counter)
        """How often things have happened, by their heading in the summary."""

        self.faulty = [number for number, machine in plan.machines.items() if machine.is_faulty]
        self.faulty_documents: set[bytes] = set()
        """The governance documents that the faulty member has made."""
        self.honest = [WITNESS] if plan.charter.genesis.witnesses else []
        self.number_of = {id_of(number): number for number in self.honest}
        """The honest peers' numbers, by their ids."""
        self.machines: dict[int, Machine] = {}
        self.passports: dict[int, passport.SignedPassport] = {}
        self._visitors = count(_FIRST_VISITOR)
        for number, machine in plan.machines.items():
            self.add_machine(number, machine, self.run_info.rules)

        self.trainer_slowdowns: dict[int, float] = {}
        self.owner_fault = OwnerFault()
        self.frame_hooks: list[Callable[[PeerId, PeerId, bytes], None]] = []
        """These see the source, the target and the bytes of each frame that an honest peer is about to send."""
        self.write_hooks: list[Callable[[PeerId], None]] = []
        self.on_write = self._on_write
        self.may_give_up = True
        self._draw_hardware(self.random)

    def _draw_hardware(self, rng: random.Random) -> None:
        # On distant links, many rounds would pass during each command, and a faulty member's deadlines are too short.
        latency_s = rng.choice((0.002, 0.02, 0.15 if self.plan.has_only_accidents else 0.01))
        link = Link(min_latency_s=latency_s / 4, max_latency_s=latency_s, bytes_per_s=1e6, window_bytes=4096)
        self.network = _BridgedNetwork(self.plan.seed, link, ids_of(self.faulty))
        self.network.on_frame = self._on_frame
        if rng.random() < 0.3:
            for number in self.machines:
                self.network.declare_rates(id_of(number), rng.choice(_RATES_BPS), rng.choice(_RATES_BPS))
        # A ban may remove the last dialable holder of some results, which only a relay can make up for.
        self.has_relays = rng.random() < 0.5 or not {Faults.GOVERNANCE, Faults.DOCUMENTS}.isdisjoint(self.plan.faults)

        # In timed rounds, the trainer's last step must end within the grace time.
        step_s = 0.5 if self.charter.training.round_seconds else _UNTIMED_STEP_S
        self.training_s = lambda: rng.uniform(0.7, 1.0) * step_s
        self.trainers_overlap_rounds = not self.charter.training.waits
        self.write_s = lambda: rng.uniform(0.0, 0.004)
        self.placement = IN_FILES if rng.random() < 0.15 else IN_MEMORY

    # --- peers --------------------------------------------------------------------------------------------------------

    def add_machine(self, number: int, machine: Machine, rules: Rules) -> None:
        """Give a machine its passport under these rules, without starting it."""
        if machine.member is None:
            signed = passport.volunteer(
                peer_identity(number), self.charter, machine.country, CREATED_S + 10**5, CREATED_S
            )
        else:
            key = self.keys[machine.member]
            signed = rules.issue_passport(key, id_of(number), machine.country, passport.RUN_END, CREATED_S)
        self.passports[number] = signed
        self.machines[number] = machine
        if not machine.is_faulty:
            self.honest.append(number)
            self.number_of[id_of(number)] = number

    async def start_unless_alive(self, number: int) -> None:
        if self.is_alive(number):
            return
        self.log(f"start {number} (…{id_of(number)[-4:]})")
        if number == WITNESS:
            await self.start_witness(number)
            return
        machine = self.machines[number]
        peer = await self.start(
            number,
            dialable=machine.is_dialable,
            training_s=lambda: self.training_s() * self.trainer_slowdowns.get(number, 1.0),
            trains=machine.trains,
            is_part_time=machine.is_part_time,
            passport=self.passports[number],
        )
        peer.store.keeps_initial_state = True
        peer.on_event = lambda event: self.log(f"  {number} {event}")

    def transport_for(self, peer: SimPeer, *, dialable: bool) -> Transport:
        return self.network.transport(peer.id, dialable=dialable or self.has_relays)

    async def _live(self, peer: SimPeer, training_s: Callable[[], float]) -> None:
        try:
            await super()._live(peer, training_s)
        except PassportError as error:
            # A ban is no bug. If the records admit this peer, the recovery fails unless a later start succeeds.
            self.log(f"{peer.number} exits: {error}")
            self.kill(peer.number)

    def is_alive(self, number: int) -> bool:
        return number in self.peers and super().is_alive(number)

    def contexts(self) -> dict[int, Context]:
        """Return the context of the rounds of each live peer that has a state."""
        engines = {number: peer.engine for number, peer in self.peers.items() if self.is_alive(number)}
        return {number: engine.ctx for number, engine in engines.items() if engine and engine.ctx}

    def furthest(self) -> Context | None:
        """Return the context of the live peer with the newest record in the highest term."""
        return max(self.contexts().values(), key=lambda ctx: (ctx.voter_set.term, ctx.round), default=None)

    def admitted(self) -> list[int]:
        """Return the honest peers, apart from the witness, that the furthest peer's rules admit."""
        numbers = [number for number in self.honest if number != WITNESS]
        ctx = self.furthest()
        if ctx is None:
            return numbers
        verdicts = {
            n: ctx.replica.rulebook.upcoming.rules.admit(self.passports[n], id_of(n), CREATED_S) for n in numbers
        }
        return [number for number, verdict in verdicts.items() if isinstance(verdict, Admitted)]

    @property
    def was_restarted(self) -> bool:
        """Whether any peer has taken a rollback or a recovery, which may abandon committed rounds."""
        return any(peer.store.load_restarts() for peer in self.peers.values())

    async def visit[T](self, key: Identity, work: Command[T], check_key: CheckKey) -> T:
        """Run a command under an identity of its own, since several may run at once. Its contact may die meanwhile."""
        contact = self.through

        def check_contact() -> None:
            if contact not in self.contexts():
                raise NetworkError("nobody answers at the invite's address")

        def check_contact_and_key(run: Run, key_id: PeerId) -> None:
            check_contact()
            check_key(run, key_id)

        check_contact()
        return await run_with_key(self, key, work, check_contact_and_key, through=contact, visitor=next(self._visitors))

    # --- hooks and the log --------------------------------------------------------------------------------------------

    def _on_frame(self, source: PeerId, target: PeerId, frame: bytes) -> None:
        # A task of a killed peer may take one last step, whose frame goes nowhere.
        if source in self.number_of and self.network.is_alive(source):
            for hook in self.frame_hooks:
                hook(source, target, frame)

    def _on_write(self, number: int) -> None:
        for hook in self.write_hooks:
            hook(self.peers[number].id)

    def log(self, text: str) -> None:
        line = f"{asyncio.get_running_loop().time():8.3f}  {text}"
        self.events_digest = extend_digest(self.events_digest, line)
        self._notify(line)

    def log_fault(self, kind: str, details: object) -> None:
        self.counts["faults"][kind] += 1
        self.log(f"{kind} {details}")
