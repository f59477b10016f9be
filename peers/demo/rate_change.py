"""Lowers the learning rate of the demo's run while it trains, as the members of a consortium would.

One member proposes the change with `tapestry run set`, and others approve it with `tapestry run sign`. The command that
adds the last signature waits until a round's record carries the change.
"""

from collections.abc import Callable
from contextlib import suppress
from subprocess import TimeoutExpired

from peers.demo.commands import Command, Commands
from peers.demo.consortium import Consortium
from peers.demo.result import Steering
from swarm.text.escaping import shell_word

_FINISH_TIMEOUT_S = 10.0


class RateChange:
    """A change of the learning rate. Its commands run beside the rounds, so the caller polls it."""

    def __init__(
        self, inner_lr: float, invite: str, consortium: Consortium, commands: Commands, log: Callable[[str], None]
    ) -> None:
        """Start the first member's proposal, without waiting for it."""
        self._inner_lr = inner_lr
        self._invite = invite
        self._consortium = consortium
        self._commands = commands
        self._log = log
        self._approvals: list[Command] = []

        key = consortium.member_key(consortium.members[0])
        self.shown_command = f"tapestry run set INVITE --identity {shell_word(key.name)} --inner-lr {inner_lr}"
        # The command also writes the proposal to a file in its current folder.
        self._proposal = commands.start(
            "run", "set", invite, "--identity", key, "--inner-lr", inner_lr, folder=consortium.charter_path.parent
        )

    def poll(self) -> None:
        """Once the proposal is posted, have as many other members sign it as it needs."""
        if self._approvals or not self._proposal.has_succeeded:
            return

        proposal = self._proposal.wait_for_result()
        signers = self._consortium.members[1 : 1 + proposal["missing_signatures"]]
        self._log(f"{len(signers)} more members approve the new rate with `tapestry run sign`")
        for member in signers:
            options = ("--identity", self._consortium.member_key(member), "--proposal", proposal["proposal"])
            self._approvals.append(self._commands.start("run", "sign", self._invite, *options))

    def finish(self) -> Steering:
        """Return the change and the round that carried it. A short run may end before any round does."""
        from_round = None
        for command in (self._proposal, *self._approvals):
            with suppress(TimeoutExpired):
                command.process.wait(_FINISH_TIMEOUT_S)
            if command.has_succeeded:
                from_round = command.wait_for_result().get("from_round", from_round)
            elif not command.is_running:
                self._log(f"a command that changes the rate failed: {command.cause}")
        return Steering(command=self.shown_command, inner_lr=self._inner_lr, from_round=from_round)
