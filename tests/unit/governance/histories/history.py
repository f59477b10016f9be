"""Plays one random history of a consortium's decisions, and compares every node with the model after every step.

The nodes choose what the records carry. The model says whether that was allowed, whether anything was left out, and
which rules follow.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import permutations
from random import Random

from swarm.charter.epochs import Rules, RulesId, digest_of
from swarm.errors import CharterError
from swarm.net import wire
from swarm.node.discovery.charters import apply_documents
from swarm.observer.restart_documents import can_supply, listed_by_recovery, listed_by_rollback, omitted_by_restart
from swarm.storage.documents import DocumentStore
from swarm.storage.memory_store import MemoryStore
from tests.unit.governance.histories import model
from tests.unit.governance.histories.caching import cached_computations
from tests.unit.governance.histories.drawing import ACTIONS, draw_document, signed_by_all
from tests.unit.governance.histories.nodes import Chain, Peer, Server, sign_head
from tests.unit.governance.histories.translation import FOUNDED, RUN, assert_same_rules, encode

STEPS = 30
_FAULTY_MEMBER = "m0"
_HONEST_MEMBERS = ("m1", "m2", "m3")


@dataclass(frozen=True)
class _Rollback:
    """A rollback that waits for the founders' signatures, while the run goes on."""

    round: int
    listed: tuple[str, ...]


def play(seed: int, notify: Callable[[str], None] = lambda line: None) -> Counter[str]:
    """Play a history, and return how often each thing has happened. Raises AssertionError if the product differs."""
    with cached_computations():
        return asyncio.run(History(seed, notify).play())


class History:
    """The nodes of one run, beside what the model knows to be decided."""

    def __init__(self, seed: int, notify: Callable[[str], None]) -> None:
        self.rng = Random(seed)
        self.notify = notify
        self.happened: Counter[str] = Counter()
        self.written: dict[bytes, model.Document] = {}
        self.action_of: dict[model.Statement, str] = {}

        self.chain = Chain()
        self.rollback: _Rollback | None = None
        self.peers = [Peer(member) for member in _HONEST_MEMBERS]
        self.server = Server()
        self.commands_memory = MemoryStore()

        self.recorded = [FOUNDED]
        """The model's rules after each record of `chain`."""
        self.decided = FOUNDED
        """The model's rules after all decisions, including those that a rollback has yet to record again."""
        self.past: dict[frozenset[model.Statement], model.State] = {frozenset(): FOUNDED}
        """The model's rules after each record so far, by the decisions up to then. No node may have any other log."""
        self.seen: dict[Server, model.State] = {}
        self._state_by_log: dict[tuple[bytes, ...], model.State] = {}
        self._compared: dict[RulesId, model.State] = {}

    @property
    def nodes(self) -> list[Server]:
        return [*self.peers, self.server]

    async def play(self) -> Counter[str]:
        weight_of = {
            self.write_document: 20,
            self.sign_again: 2,
            self.deliver_old_documents: 3,
            self.gossip: 5,
            self.commit_round: 10,
            self.catch_up: 3,
            self.restart_process: 3,
            self.crash_after_storing_records: 1,
            self.roll_back: 5,
            self.recover_lost_quorum: 1,
            self.forge_head: 1,
            self.compare_all: 1,
        }
        for step in self.rng.choices(list(weight_of), list(weight_of.values()), k=STEPS):
            await step()
            for node in self.nodes:
                self.check_log(node)
        await self.compare_all()
        return self.happened

    def note(self, event: str, details: object = "") -> None:
        self.happened[event] += 1
        self.notify(f"{event} {details}")

    # --- requests -----------------------------------------------------------------------------------------------------

    async def write_document(self) -> None:
        """Write a document under the rules that some node has, which may be outdated, and send it to that node."""
        node = self.rng.choice(self.nodes)
        believed = self.rng.choice([self.newest_at(node), self.newest_at(node), self.log_at(node)])
        action = self.rng.choice(ACTIONS)
        document = draw_document(action, believed, self.rng, self.chain.head + 1)
        if document is not None:
            self.action_of[document.statement] = action
            await self.publish(document, node)

    async def sign_again(self) -> None:
        """Send a proposal that has not passed with the signatures of all who are members by now."""
        statements = [document.statement for document in self.written.values()]
        proposals = [one for one in statements if isinstance(one, model.Amendment | model.Expulsion | model.Ban)]
        undecided = [one for one in proposals if one not in self.decided.decided]
        if undecided:
            self.note("a proposal is signed again")
            await self.publish(signed_by_all(self.rng.choice(undecided), self.decided), self.rng.choice(self.nodes))

    async def publish(self, document: model.Document, first: Server) -> None:
        data = encode(document)
        self.written[data] = document
        await self.deliver(data, first)
        for node in self.nodes:
            if node is not first and self.rng.random() < 0.5:
                await self.deliver(data, node)

    async def deliver(self, data: bytes, node: Server) -> None:
        """Send one document to a node, which must keep it exactly if it could be decided after those that it has."""
        if isinstance(node, Peer) and node.chain.listed:
            await node.receive(wire.DocumentsAre(()))  # Any message makes it put the listed requests first.
        document = self.written[data]
        requests = self.read(node.documents.requests)
        # An amendment may wait for a much later round, so a request that is valid until then is kept too.
        unscheduled = [request for request in requests if request.from_round == 1]
        is_valid = self.log_at(node).after(requests).allows(document)
        if not isinstance(document.statement, model.Amendment):
            is_valid = is_valid or self.log_at(node).after(unscheduled).allows(document)
        was_held = document.statement in self.statements(node.documents.held)
        self.notify(f"node {self.nodes.index(node)} gets {document}")

        await node.receive(wire.DocumentsAre((data,)))

        is_held = document.statement in self.statements(node.documents.held)
        is_listed = isinstance(node, Peer) and digest_of(data) in node.chain.listed
        assert is_held == (was_held or is_valid) or (is_held and is_listed), f"the verdict on {document}"
        if not is_held:
            self.note("a document is refused")

    async def deliver_old_documents(self) -> None:
        """Send a node any documents that were ever written, in any order."""
        documents = self.rng.sample(list(self.written), self.rng.randint(0, len(self.written)))
        node = self.rng.choice(self.nodes)
        self.note("old documents are shuffled and sent", self.nodes.index(node))
        await node.receive(wire.DocumentsAre(tuple(documents)))

    async def gossip(self) -> None:
        sender, recipient = self.rng.sample(self.nodes, 2)
        self.note("a node sends all that it has", (self.nodes.index(sender), self.nodes.index(recipient)))
        await recipient.receive(sender.answer())

    async def forge_head(self) -> None:
        """Let one faulty member claim that a node's requests are in the log."""
        documents = self.rng.choice(self.nodes).documents
        log = documents.log.extended(documents.requests)
        state = FOUNDED.after(self.read(log.documents))
        head = sign_head(log, _FAULTY_MEMBER, self.key_of(_FAULTY_MEMBER, state))
        self.note("a faulty member signs a head")
        await self.rng.choice(self.nodes).receive(wire.DocumentsAre(log.documents, (head,)))

    # --- records ------------------------------------------------------------------------------------------------------

    async def commit_round(self) -> None:
        """Commit the choice of the first leader whose follower accepts it."""
        for leader, follower in self.rng.sample(list(permutations(self.peers, 2)), 6):
            if await self.attempt(leader, follower):
                break
        else:
            raise AssertionError("no leader can make the next record")

        documents = leader.rulebook.own_choice.documents
        state = self.check_record(self.read(documents), self.read(leader.documents.requests))
        for statement in state.decided:
            if statement not in self.decided.decided:
                self.note(f"decided: {self.action_of[statement]}")

        self.chain = self.chain.with_record(documents)
        self.recorded.append(state)
        self.decided = self.past[frozenset(state.decided)] = state
        await self.follow(leader)
        await self.follow(follower)

    async def attempt(self, leader: Peer, follower: Peer) -> bool:
        """Return whether a quorum accepts a leader's documents. Only the first record after a restart may fail."""
        await self.follow(leader)
        await self.follow(follower)
        if self.chain.listed:
            for node in self.nodes:
                await leader.receive(node.answer())

        choice = leader.rulebook.own_choice
        self.notify(f"node {self.nodes.index(leader)} leads round {self.chain.head + 1}: {self.read(choice.documents)}")
        try:
            for peer in (leader, follower):
                assert peer.rulebook.check_choice(choice.documents).rules_id == choice.rules_id
        except CharterError:
            assert self.recorded[-1] != self.decided, "a follower refuses an honest leader"
            self.note("a leader lacks an undone decision")
            return False
        return True

    def check_record(self, carried: list[model.Document], requests: list[model.Document]) -> model.State:
        """Check a leader's choice, and return the rules after its record."""
        state = self.recorded[-1].after(carried)
        assert len(state.decided) == len(self.recorded[-1].decided) + len(carried), "a record has an invalid document"
        assert set(self.decided.decided) <= set(state.decided), "a decision has come undone"

        def is_required(document: model.Document) -> bool:
            return document.statement in self.decided.decided or digest_of(encode(document)) in self.chain.listed

        assert all(is_required(document) or self.is_due(document) for document in carried), "an amendment is early"
        if self.recorded[-1] == self.decided and not self.chain.listed:
            assert state == self.decided.after(filter(self.is_due, requests)), "a valid request is left out"
        return state

    def is_due(self, document: model.Document) -> bool:
        return document.from_round <= self.chain.head + 1

    async def follow(self, peer: Peer) -> None:
        """Bring a peer to the run's head, where it vouches for its log."""
        await peer.store_records(self.chain)
        peer.follow_records()
        log = peer.documents.log
        if log.documents and log.rules.in_force == self.chain.rules[-1].in_force:
            peer.documents.take((), [sign_head(log, peer.member, self.key_of(peer.member, self.recorded[-1]))])
        await peer.documents.save()

    async def catch_up(self) -> None:
        peer = self.rng.choice(self.peers)
        self.note("a peer catches up", self.nodes.index(peer))
        await self.follow(peer)

    # --- restarts -----------------------------------------------------------------------------------------------------

    async def restart_process(self) -> None:
        node = self.rng.choice(self.nodes)
        self.note("a process restarts", self.nodes.index(node))
        before = node.documents
        node.start_again()
        assert node.documents.log.rules.in_force == before.log.rules.in_force, "the log after a restart"
        assert node.documents.certified_length >= before.certified_length, "the certificate after a restart"
        assert node.documents.newest.in_force == before.newest.in_force, "the requests after a restart"

    async def crash_after_storing_records(self) -> None:
        peer = self.rng.choice(self.peers)
        self.note("a peer dies before it saves its log", self.nodes.index(peer))
        await peer.store_records(self.chain)
        peer.start_again()
        assert set(self.recorded[-1].decided) <= self.statements(peer.documents.log.documents), "the stored records"

    async def roll_back(self) -> None:
        """Plan a rollback, or put one in force that was planned earlier."""
        if self.rollback is None:
            round_number = self.rng.randint(0, self.chain.head)
            command = await self.visit(self.rng.sample(self.nodes, 2))
            listed = listed_by_rollback(command, self.chain.rules[round_number])
            self.rollback = _Rollback(round_number, listed)
            self.note("a rollback is planned", self.rollback)
            if self.rng.random() < 0.5:
                return

        rollback, self.rollback = self.rollback, None
        command = await self.visit(self.nodes)
        restored = self.chain.rules[rollback.round]
        if omitted_by_restart(command, restored, rollback.listed) or not can_supply(command, restored, rollback.listed):
            self.note("a rollback is refused")
            return
        is_second = len(self.decided.decided) > len(self.recorded[-1].decided)
        self.note("a rollback comes before the last one's first record" if is_second else "a rollback")
        await self.restart_run(rollback, command)

    async def recover_lost_quorum(self) -> None:
        """Lose all peers but one for good. What only they knew to be decided is lost with them."""
        survivor = self.rng.choice(self.peers)
        if self.chain.records[: survivor.chain.head] != survivor.chain.records:
            await self.follow(survivor)  # It has missed a rollback.
        self.peers = [peer if peer is survivor else Peer(peer.member) for peer in self.peers]
        self.chain = survivor.chain

        command = await self.visit([survivor, self.server])
        logs = [self.log_at(survivor), self.log_at(self.server), self.state_of(command.log.documents)]
        known = max(logs, key=lambda state: len(state.decided))
        self.note("a quorum is lost" if known == self.decided else "a quorum is lost with its last decisions")
        self.decided = known

        listed = listed_by_recovery(command, self.chain.rules[-1], self.chain.head + 1)
        await self.restart_run(_Rollback(self.chain.head, listed), command, survivor)

    async def restart_run(self, restart: _Rollback, command: DocumentStore, holder: Peer | None = None) -> None:
        """Hand a restart to one peer, with the documents that the command has."""
        holder = holder or self.rng.choice(self.peers)
        await self.follow(holder)
        self.chain = self.chain.restarted(restart.round, restart.listed)
        del self.recorded[restart.round + 1 :]
        self.rollback = None
        await self.follow(holder)
        await holder.receive(wire.DocumentsAre(command.held, command.heads))

    async def visit(self, nodes: Sequence[Server]) -> DocumentStore:
        """Return what a member's command reads from its own memory, from the records and from these nodes."""
        command = DocumentStore(RUN.rules, self.commands_memory)
        command.load_log()
        command.follow_records(self.chain.load_record, self.chain.rules[-1])
        command.take_answers([node.answer() for node in nodes])
        await command.save_log()
        return command

    # --- comparing ----------------------------------------------------------------------------------------------------

    async def compare_all(self) -> None:
        """Let the run settle. Running peers, a restarted one, the server, a newcomer and commands must then agree."""
        await self.commit_round()
        first = self.peers[0]
        for peer in self.peers:
            await self.follow(peer)
            await first.receive(peer.answer())
        await self.server.receive(first.answer())
        restarted = self.rng.choice(self.peers)
        restarted.start_again()

        for peer in self.peers:
            self.compare(peer.rulebook.run.rules, self.decided)
        for node in self.nodes:
            self.compare(node.documents.log.rules, self.decided)
            self.compare(node.documents.newest, self.newest_at(node))

        # A newcomer, and a command on a machine that has never seen the run, have only the server's word.
        newcomer = Server()
        run = await apply_documents(RUN, [self.server.answer()], newcomer.store)
        newcomer.start_again()
        self.compare(run.rules, self.newest_at(self.server))
        self.compare(newcomer.documents.log.rules, self.decided)

        command = await self.visit([self.server])
        self.compare(command.log.rules, self.decided)
        self.compare(command.newest_after(self.chain.rules[-1]), self.newest_at(self.server))

    def check_log(self, node: Server) -> None:
        """Check that a node has only decisions in its log, has forgotten none, and derives the model's rules."""
        state = self.log_at(node)
        before = self.seen.get(node, FOUNDED)
        assert before == state or set(before.decided) <= set(state.decided), "a node has forgotten a decision"
        self.seen[node] = state
        self.compare(node.documents.log.rules, state)

        if isinstance(node, Peer) and not node.chain.listed:
            self.compare(node.rulebook.run.rules, state)

    def compare(self, rules: Rules, state: model.State) -> None:
        if self._compared.get(rules.in_force) != state:
            assert_same_rules(rules, state)
            self._compared[rules.in_force] = state

    def log_at(self, node: Server) -> model.State:
        return self.state_of(node.documents.log.documents)

    def newest_at(self, node: Server) -> model.State:
        return self.log_at(node).after(self.read(node.documents.requests))

    def state_of(self, log: tuple[bytes, ...]) -> model.State:
        if log not in self._state_by_log:
            decisions = self.statements(log)
            assert decisions in self.past, "a node has a log that no chain has had"
            self._state_by_log[log] = self.past[decisions]
        return self._state_by_log[log]

    def read(self, documents: Iterable[bytes]) -> list[model.Document]:
        return [self.written[data] for data in documents]

    def statements(self, documents: Iterable[bytes]) -> frozenset[model.Statement]:
        return frozenset(self.written[data].statement for data in documents)

    def key_of(self, name: str, state: model.State) -> str:
        return next(state.keys(member).key for member in state.members if member.name == name)
