"""The pilot's shared rounds: a bootstrap node and a peer per member, and three things that happen to them.

1. One member starts a second peer, which has only its folder, its passport and the invite.
2. A founder lowers the learning rate with `tapestry run set`.
3. That member's first peer is killed. A secure sum needs three members, so this waits for the second peer if it can.

The pilot only watches the peers' events: killing it would not change what they agree on.
"""

import json
from contextlib import suppress
from subprocess import TimeoutExpired

from msgspec.structs import replace

from peers.demo.commands import Command, Commands, format_options
from peers.demo.consortium import Consortium
from peers.demo.members import PilotMember
from peers.demo.peer import PilotPeer
from peers.demo.result import Steering
from peers.demo.screen import Screen
from peers.demo.settings import Settings
from swarm import events
from swarm.charter.rules import SECURE_MEMBERS
from swarm.clock import pause_s, process_s
from swarm.errors import TapestryError
from swarm.text.escaping import shell_word

_LOOPBACK = "/ip4/127.0.0.1/tcp/0"
_POLL_S = 0.1
_BOOTSTRAP_LIMIT_S = 90.0
_STEERING_LIMIT_S = 10.0
_STEERED_SHARE = 0.75
"""Of the charter's learning rate."""
_ROUND_LIMIT_S = 600.0
"""Round 1 includes the start of every trainer, nine of them under `--privacy secagg`."""


class PilotError(TapestryError):
    """The pilot could not be run to its end."""


class SharedRounds:
    """Call `run`. The attributes then tell what happened."""

    def __init__(self, settings: Settings, consortium: Consortium, commands: Commands, screen: Screen) -> None:
        self._settings, self._consortium, self._commands, self._screen = settings, consortium, commands, screen
        self.peers: list[PilotPeer] = []
        self.joined: PilotPeer | None = None
        self.killed: PilotPeer | None = None
        self.steering: Steering | None = None
        self._invite = ""
        self._run_set: Command | None = None

    @property
    def survivors(self) -> list[PilotPeer]:
        return [peer for peer in self.peers if not peer.is_killed]

    def run(self) -> None:
        """Returns when the peers have committed the last round. Raises TapestryError if one fails, or rounds stall."""
        self._start_bootstrap()
        self._screen.say(f"in this run {self._settings.setup.crossing}")
        for member in self._consortium.members:
            self._start_peer(member, member.name)
        reached, since_s = 0, process_s()
        while self._watch():
            if (front := max(peer.round for peer in self.peers)) > reached:
                reached, since_s = front, process_s()
                if self._settings.is_eventful:
                    self._intervene(front)
            self._require_budgets()
            if process_s() - since_s > _ROUND_LIMIT_S:
                raise PilotError(f"no round was committed in {_ROUND_LIMIT_S:.0f} s; see {self._settings.peers}")
            pause_s(_POLL_S)
        self._hear_founder()

    def _require_budgets(self) -> None:
        """Raises PilotError if so many privacy budgets are spent that the peers would wait for a sum for ever."""
        last_round, training, causes = self._settings.rounds, set[str](), list[str]()
        for peer in self.survivors:
            end = peer.last(events.PrivacyBudgetSpent)
            if end is None or end.round > last_round:
                training.add(peer.member.name)
            else:
                causes.append(f"{peer.member.name} (epsilon {end.epsilon:.3g} of {end.budget:g} in round {end.round})")
        if len(training) < SECURE_MEMBERS:
            raise PilotError(
                f"the privacy budget is spent for {' and '.join(causes)}, and a secure sum needs {SECURE_MEMBERS} "
                "members that train: take fewer --rounds, or give --data with more text or a larger [dp] epsilon"
            )

    def _hear_founder(self) -> None:
        """Takes the round of the change from the founder's command. In a short run that may have come too late."""
        if self.steering is None or self._run_set is None:
            return
        with suppress(TimeoutExpired):
            self._run_set.process.wait(_STEERING_LIMIT_S)
        if self._run_set.process.returncode == 0:
            self.steering = replace(self.steering, from_round=self._run_set.document()["from_round"])
        elif not self._run_set.is_running:
            self._screen.say(f"the founder's command failed: {self._run_set.cause}")

    def _intervene(self, front: int) -> None:
        """Does what is due after the commit of round `front`."""
        settings, say, member = self._settings, self._screen.say, self._consortium.members[-1]
        if self.joined is None and front >= settings.join_after_round:
            say(f"round {front}: {member.name} starts a second peer, with only its folder, a passport and the invite")
            self.joined = self._start_peer(member, f"{member.name}-fresh")
        if self.steering is None and front >= settings.steer_after_round:
            key = self._consortium.key(f"member-{self._consortium.members[0].name}")
            rate = round(_STEERED_SHARE * settings.setup.inner_lr, 6)
            line = f"tapestry run set INVITE --identity {shell_word(key.name)} --inner-lr {rate}"
            self.steering = Steering(command=line, inner_lr=rate)
            say(f"round {front}: a founder types `{line}`")
            self._run_set = self._commands.start("run", "set", self._invite, "--identity", key, "--inner-lr", rate)
        if self.joined is not None and self.killed is None:
            is_counted = any(self.joined.id in each.contributors for each in self.peers[0].of(events.RoundCommitted))
            if is_counted or front >= settings.kill_by_round:
                self.killed = next(peer for peer in self.peers if peer.member is member)
                self.killed.command.process.kill()
                self.killed.is_killed = True
                then = (
                    "the others go on" if is_counted else "its sum needs three members, and waits for the second peer"
                )
                say(f"round {front}: SIGKILL to the first peer of {member.name}; {then}")

    def _watch(self) -> bool:
        """Shows new events. Returns whether any peer still runs."""
        running = [peer for peer in self.survivors if peer.command.is_running]  # first, so that no last event is missed
        for peer in self.survivors:
            for event in peer.new_events():
                self._screen.tell(peer, event, speaks_for_all=peer is self.peers[0])
            if peer not in running and peer.command.process.returncode:
                raise PilotError(f"the peer of {peer.region} stopped: {peer.command.cause}")
        self._screen.draw(self.peers)
        return bool(running)

    def _start_bootstrap(self) -> None:
        options = {
            "--charter": self._consortium.charter_path,
            "--identity": self._consortium.key("bootstrap"),
            "--state": self._settings.out / "bootstrap",
            "--listen": _LOOPBACK,
        }
        node, until_s = self._commands.start("bootstrap", *format_options(options)), process_s() + _BOOTSTRAP_LIMIT_S
        while "\n" not in node.output:
            if not node.is_running or process_s() > until_s:
                raise PilotError(f"the bootstrap node did not come up: {node.cause}")
            pause_s(_POLL_S)
        self._invite = json.loads(node.output)["invite"]
        self._screen.say(f"the bootstrap node is up, and the INVITE is {self._invite}")

    def _start_peer(self, member: PilotMember, name: str) -> PilotPeer:
        settings, consortium = self._settings, self._consortium
        peer_id, key = consortium.peer_id(name), consortium.key(name)
        state = settings.peers / peer_id
        state.mkdir(parents=True)
        options = {
            "--data": member.data,
            "--identity": key,
            "--passport": consortium.passport(member, name),
            "--state": state,
            "--listen": _LOOPBACK,
            "--max-rounds": settings.rounds,
            "--seed": settings.seed,
            "--adopt": consortium.tokenizer,
            "--sandbox": settings.sandbox,
            "--archive": settings.build,  # for replaying own models' whole lineage
        }
        command = self._commands.start("peer", self._invite, *format_options(options))
        self.peers.append(PilotPeer(peer_id, member, key, state, command))
        return self.peers[-1]
