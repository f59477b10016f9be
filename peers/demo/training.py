"""Runs the shared rounds of the demo's run, the *pilot*, with a bootstrap node and one peer process per member.

Each member joins with its invitation, and signs the charter. If the run is long enough, the pilot then intervenes
three times to show how the swarm copes:

1. One member starts a second peer, which has only its data folder, its passport and the invite.
2. The members lower the learning rate (`rate_change.py`).
3. The first peer of the member in step 1 is killed. A secure sum needs three members, so the pilot waits until the
   second peer contributes, if there is time.

Apart from that, the pilot only watches the peers' events. It has no part in what they agree on.
"""

import json
from collections.abc import Mapping
from functools import cached_property

from peers.demo.commands import Commands, format_options
from peers.demo.consortium import Consortium
from peers.demo.members import PilotMember
from peers.demo.peer import PilotPeer
from peers.demo.rate_change import RateChange
from peers.demo.result import Steering
from peers.demo.screen import Screen
from peers.demo.settings import Settings
from swarm import events
from swarm.charter.rules import SECURE_MEMBERS
from swarm.clock import pause_s, process_s
from swarm.errors import TapestryError

_LOOPBACK = "/ip4/127.0.0.1/tcp/0"
_POLL_INTERVAL_S = 0.1
_BOOTSTRAP_TIMEOUT_S = 90.0
_ROUND_TIMEOUT_S = 600.0
"""This is long because round 1 includes the start of every trainer, and `--privacy secagg` has nine of them."""
_STEERED_LR_FACTOR = 0.75
"""The members lower the learning rate to this fraction of the charter's."""


class PilotError(TapestryError):
    """The pilot could not be completed."""


class SharedRounds:
    """Starts the pilot's processes and supervises them. After `run` returns, the attributes describe what happened."""

    def __init__(self, settings: Settings, consortium: Consortium, commands: Commands, screen: Screen) -> None:
        self._settings = settings
        self._consortium = consortium
        self._commands = commands
        self._screen = screen
        self._bootstrap_address = ""
        self._rate_change: RateChange | None = None

        self.peers: list[PilotPeer] = []
        """All peers in the order in which they were started, including the killed one."""
        self.joined: PilotPeer | None = None
        """The peer that joined late."""
        self.killed: PilotPeer | None = None
        self.steering: Steering | None = None
        """The members' change of the learning rate."""

    @property
    def survivors(self) -> list[PilotPeer]:
        """The peers that were not killed."""
        return [peer for peer in self.peers if not peer.is_killed]

    def run(self) -> None:
        """Start the bootstrap node and the peers, and return when they have committed the last round.

        Raises:
            TapestryError: A process failed, or the rounds stalled.
        """
        invitations = self._start_bootstrap()
        self._screen.log(f"in this run {self._settings.setup.crossing}")
        for member in self._consortium.members:
            # With `--yes` a member signs without comparing fingerprints, which is safe because all are on this machine.
            member_key = self._consortium.member_key(member)
            self._start_peer(member, member.name, invitations[member.name], {"--member-key": member_key})

        previous_round = 0
        last_progress_s = process_s()
        while self._poll_peers():
            latest_round = max(peer.round for peer in self.peers)
            if latest_round > previous_round:
                previous_round = latest_round
                last_progress_s = process_s()
                if self._settings.is_eventful:
                    self._intervene(latest_round)

            if self._rate_change is not None:
                self._rate_change.poll()
            self._require_budgets()
            if process_s() - last_progress_s > _ROUND_TIMEOUT_S:
                raise PilotError(f"no round was committed in {_ROUND_TIMEOUT_S:.0f} s; see {self._settings.peers}")
            pause_s(_POLL_INTERVAL_S)

        if self._rate_change is not None:
            self.steering = self._rate_change.finish()

    def _require_budgets(self) -> None:
        """Check that enough members have privacy budget left, because the peers would otherwise wait for ever."""
        training_members: set[str] = set()
        causes: list[str] = []
        for peer in self.survivors:
            name = peer.member.name
            spent = peer.find_last_event(events.PrivacyBudgetSpent)
            if spent is None or spent.round > self._settings.rounds:
                training_members.add(name)
            else:
                causes.append(f"{name} (epsilon {spent.epsilon:.3g} of {spent.budget:g} in round {spent.round})")

        if len(training_members) < SECURE_MEMBERS:
            raise PilotError(
                f"the privacy budget is spent for {' and '.join(causes)}, and a secure sum needs {SECURE_MEMBERS} "
                "members that train: take fewer --rounds, or give --data with more text or a larger [dp] epsilon"
            )

    def _intervene(self, round_number: int) -> None:
        """Carry out the interventions that are due now that this round is committed."""
        member = self._consortium.members[-1]
        if self.joined is None and round_number >= self._settings.join_after_round:
            self._screen.log(
                f"round {round_number}: {member.name} starts a second peer, with only its folder, a passport and the "
                "invite"
            )
            name = f"{member.name}-fresh"
            passport = self._consortium.issue_passport(member, name)
            self.joined = self._start_peer(member, name, self._invite, {"--passport": passport})

        if self._rate_change is None and round_number >= self._settings.steer_after_round:
            self._lower_learning_rate(round_number)

        if self.joined is not None and self.killed is None:
            commits = self.peers[0].find_events(events.RoundCommitted)
            has_replacement = any(self.joined.id in commit.contributors for commit in commits)
            if has_replacement or round_number >= self._settings.kill_by_round:
                self._kill_first_peer(member, round_number, has_replacement=has_replacement)

    def _lower_learning_rate(self, round_number: int) -> None:
        rate = round(_STEERED_LR_FACTOR * self._settings.setup.inner_lr, 6)
        self._rate_change = RateChange(rate, self._invite, self._consortium, self._commands, self._screen.log)
        self._screen.log(f"round {round_number}: a member types `{self._rate_change.shown_command}`")

    def _kill_first_peer(self, member: PilotMember, round_number: int, *, has_replacement: bool) -> None:
        """Send SIGKILL to the member's first peer. `has_replacement` tells whether its second one contributes yet."""
        self.killed = next(peer for peer in self.peers if peer.member is member)
        self.killed.command.process.kill()
        self.killed.is_killed = True

        if has_replacement:
            consequence = "the others continue"
        else:
            consequence = "its sum needs three members, and waits for the second peer"
        self._screen.log(f"round {round_number}: SIGKILL to the first peer of {member.name}; {consequence}")

    def _poll_peers(self) -> bool:
        """Show the peers' new events, and return whether any peer is still running."""
        # Check the processes before reading their logs, so that the last events of an exiting peer are not missed.
        running = [peer for peer in self.survivors if peer.command.is_running]
        for peer in self.survivors:
            for event in peer.read_new_events():
                self._screen.log_event(peer, event, include_run_events=peer is self.peers[0])
            if peer not in running and peer.command.process.returncode:
                raise PilotError(f"the peer of {peer.region} stopped: {peer.command.cause}")
        self._screen.draw(self.peers)
        return bool(running)

    def _start_bootstrap(self) -> dict[str, str]:
        """Start the bootstrap node, and return the invitations that it prints, by the members' names."""
        options = {
            "--charter": self._consortium.charter_path,
            "--state": self._settings.out / "bootstrap",
            "--listen": _LOOPBACK,
        }
        node = self._commands.start("bootstrap", *format_options(options))

        deadline_s = process_s() + _BOOTSTRAP_TIMEOUT_S
        while "\n" not in node.output:
            if not node.is_running or process_s() > deadline_s:
                raise PilotError(f"the bootstrap node did not come up: {node.cause}")
            pause_s(_POLL_INTERVAL_S)
        document = json.loads(node.output)
        self._bootstrap_address = document["join"]
        self._screen.log("the bootstrap node is up, and each member types `tapestry join INVITATION` to sign and train")
        return document["invitations"]

    @cached_property
    def _invite(self) -> str:
        """The run's invite, which exists only once all members have signed."""
        options = {"--charter": self._consortium.charter_path, "--address": self._bootstrap_address}
        return self._commands.run("invite", *format_options(options))["invite"]

    def _start_peer(self, member: PilotMember, name: str, invite: str, credentials: Mapping[str, object]) -> PilotPeer:
        """Start a peer of `member` with the key of this name, and add it to `peers`.

        Args:
            invite: The member's invitation, or the run's invite.
            credentials: The option that goes with it: the member's key, or the peer's passport.
        """
        settings = self._settings
        consortium = self._consortium
        peer_id = consortium.peer_id(name)
        key = consortium.key(name)
        state_folder = settings.peers / peer_id
        state_folder.mkdir(parents=True)

        options = {
            "--data": member.data,
            "--identity": key,
            **credentials,
            "--yes": True,
            "--state": state_folder,
            "--listen": _LOOPBACK,
            "--max-rounds": settings.rounds,
            "--seed": settings.seed,
            "--sandbox": settings.sandbox,
            # Verifying an own model's whole lineage replays the rounds from the archive.
            "--archive": settings.build,
        }
        command = self._commands.start("join", invite, *format_options(options))
        peer = PilotPeer(peer_id, member, key, state_folder, command)
        self.peers.append(peer)
        return peer
