"""Connects a trainer process and its node process, with vectors in shared memory and small messages on a socket.

The trainer's side (`TrainerEnd`) is synchronous, while the node's side (`NodeEnd`) uses asyncio. The shared vectors
have no locks, because the messages decide who may touch them:

  a base       Only the node writes it. The node pins each base that a message names, until the trainer has moved on to
               a newer one or has finished scoring it.
  update_F     It belongs to the trainer from `Base` until its `UpdateMade`, and then to the node until the next `Base`.

A *base* is a version of the Shared Base, and a *pin* keeps its memory from being reused. A message names a base by its
*table*, which says where each of its chunks is in the shared memory.
"""

import asyncio
import math
import select
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from swarm.charter.manifest import SecureSum
from swarm.clock import process_s
from swarm.errors import ModelError, NetworkError
from swarm.node.training import messages
from swarm.node.training.control import BUDGET_BYTES, ControlSocket
from swarm.node.training.interface import Update
from swarm.node.training.shared_vectors import SharedVectors
from swarm.node.training.spending import PrivacySettings
from swarm.platform.processes import inherited_socket
from swarm.round.votes.scorer import Losses
from swarm.storage.head import Head
from swarm.vector import passes
from swarm.vector.grid import Readable
from swarm.vector.stored import StoredVector

_READ_BYTES = 64 * 1024
_NODE_GONE = "the node process has ended; its last message says why"
_PLAN_IS_DONE = (
    "the run has reached its planned tokens, and continues at a hundredth of its rate: its founder ends it with "
    "`tapestry run finish --now`, or plans more with `tapestry run set --tokens N`"
)


class TrainerEnd:
    """The trainer's end of the socket. Its methods block, and raise `NetworkError` once the node process has ended.

    `explain_end` returns that error's message. Only the node's parent knows the cause.
    """

    def __init__(self, control: socket.socket, explain_end: Callable[[], str] = lambda: _NODE_GONE) -> None:
        self._control = control
        self._explain_end = explain_end
        self._buffer = b""

    def send(self, message: messages.FromTrainer) -> None:
        """Send a message to the node."""
        try:
            self._control.sendall(msgspec.json.encode(message) + b"\n")
        except OSError:
            raise NetworkError(self._explain_end()) from None

    def receive(self) -> messages.FromNode:
        """Wait for the next message."""
        pieces = [self._buffer]  # joined only once, because the table of a large base has megabytes
        while b"\n" not in pieces[-1]:
            data = b""
            with suppress(OSError):
                data = self._control.recv(_READ_BYTES)
            if not data:
                raise NetworkError(self._explain_end())
            pieces.append(data)
        line, self._buffer = b"".join(pieces).split(b"\n", 1)
        return messages.read_order(line)

    def await_charter(self) -> str:
        """Wait until the node has verified the run's charter, and return it as TOML."""
        message = self.receive()
        assert isinstance(message, messages.Begin), "a node begins with Begin"
        return message.charter

    def wait(self, limit_s: float | None) -> messages.FromNode | None:
        """Return the next message, or None if none begins to arrive within `limit_s`."""
        if b"\n" not in self._buffer and not self._is_readable(limit_s):
            return None
        return self.receive()

    def poll(self) -> messages.FromNode | None:
        """Return the next message if there is one, without waiting."""
        return self.wait(0.0)

    def has_message(self, limit_s: float) -> bool:
        """Return whether a message arrives within `limit_s`, and leave it unread."""
        if b"\n" in self._buffer:
            return True
        if not self._is_readable(limit_s):
            return False

        # A closed socket is readable too, but has no data.
        with suppress(OSError):
            if self._control.recv(1, socket.MSG_PEEK):
                return True
        raise NetworkError(self._explain_end())

    def _is_readable(self, limit_s: float | None) -> bool:
        readable, _, _ = select.select([self._control], [], [], limit_s)
        return bool(readable)


@dataclass(eq=False)
class NodeEnd:
    """The node's end of the socket, which implements `Trainer` (`interface.py`) for the trainer process."""

    control: ControlSocket
    shared: SharedVectors
    schema_digest: str
    """The digest of the parameter names and shapes that the trainer's model must have."""
    on_message: Callable[[messages.FromTrainer], None]
    private: PrivacySettings | None = None
    """The settings for differential privacy, if the policy demands it."""
    declares_optimizer: bool = False
    """Whether updates come with the optimizer's settings. Such a run has only open data, so longer reports are safe."""

    def __post_init__(self) -> None:
        self._round = 0
        self._update: asyncio.Future[Update] | None = None
        """The update that the trainer was last asked for."""
        self._score: asyncio.Future[Losses | None] | None = None
        """The answer to the latest `Score` request."""
        self._score_number = 0
        """The number of the latest `Score` request. Answers to earlier ones are ignored."""
        self._first_batches = 0
        """The checksum of the trainer's first batches. It never changes, so that it cannot carry data out."""
        self._has_measured = False
        """Whether the trainer scores bases on its own data."""
        self.has_last_scores = asyncio.Event()
        """Set except while the trainer scores the base that `stop` has sent it."""
        self.has_last_scores.set()

        self._pinned_bases: list[StoredVector] = []
        """The pinned bases, oldest first. The trainer may need the older ones until it has moved to the newest."""
        self._sending_base: asyncio.Task[None] | None = None
        """The task that sends a base, which may take a while. Later messages must not overtake it."""
        self._has_base_since_release = False
        """Whether a base was sent after the last `Release`. The trainer then answers before it moves to that base."""
        self._unanswered_releases = 0
        """How many `Release` messages are not answered yet. Only the last answer means that the trainer is free."""
        self._is_free = asyncio.Event()
        """Set while the trainer is not working on a base."""
        self._is_free.set()

        self._reported_plan_tokens = 0
        """The planned number of tokens whose end has been reported."""
        self.tokens_at: Callable[[int, bytes], int] = lambda round_number, digest: 0
        """Counts the tokens in the records up to a round. The node sets this once it has its records."""
        self.account: Callable[[], messages.Account] = messages.Account
        """Returns what has become of the trainer's updates. The node sets this once its rounds have begun."""
        self.hello: asyncio.Future[messages.TrainerHello] = asyncio.get_running_loop().create_future()
        """Completes once the trainer has built its model, and that model matches the charter."""

    @classmethod
    async def open(
        cls,
        control_fd: int,
        shared: SharedVectors,
        charter: str,
        schema_digest: str,
        on_message: Callable[[messages.FromTrainer], None],
        private: PrivacySettings | None = None,
        *,
        declares_optimizer: bool = False,
    ) -> NodeEnd:
        """Take over the socket `control_fd`, and send the trainer the charter."""
        max_report_bytes = BUDGET_BYTES if declares_optimizer else messages.MAX_REPORT_BYTES
        control = ControlSocket(inherited_socket(control_fd), max_report_bytes)
        end = cls(control, shared, schema_digest, on_message, private, declares_optimizer)
        end._write(messages.Begin(charter))
        return end

    # --- messages from the trainer ------------------------------------------------------------------------------------

    async def listen(self) -> None:
        """Handle the trainer's messages, and pass each to `on_message`, until the trainer closes its end.

        Raises:
            ModelError: The trainer has another model, or sends something that it may not send.
        """
        is_first = True
        while line := await self.control.readline():
            message = messages.read_report(line)
            # The launcher sends the first message before the trainer's code runs. Later ones are not trusted this far.
            if isinstance(message, messages.Confined) and not is_first:
                raise ModelError("the trainer reported on its own sandbox, which only its launcher may do")
            is_first = False

            if self.private is not None:
                message = await self._enforce_privacy(message, self.private)
            self._handle(message)
            self.on_message(message)

    async def _enforce_privacy(self, message: messages.FromTrainer, private: PrivacySettings) -> messages.FromTrainer:
        """Return a message without its private figures. An update without a valid receipt is also set to zero."""
        if isinstance(message, messages.UpdateMade):
            receipt = await private.spending.confirm(message.receipt)
            private.spending.begin()
            if receipt is None:
                await passes.clear(self.shared.update_F)  # or the residual would carry it into the next update
            message = msgspec.structs.replace(message, receipt=receipt)
        return messages.without_private_figures(message, private.step_tokens)

    def _handle(self, message: messages.FromTrainer) -> None:
        match message:
            case messages.TrainerHello():
                if message.schema_digest != self.schema_digest:
                    raise ModelError(
                        "the trainer's parameters (names and shapes) are not those the charter was made for"
                    )
                self.hello.set_result(message)
            case messages.UpdateMade():
                self._on_update(message)
            case messages.Released():
                self._on_released()
            case messages.Scored():
                self._on_scored(message)
            case messages.Measured():
                self._has_measured = True
            case messages.Evaluated():
                self.has_last_scores.set()
            case _:
                pass

        # A report about the current round shows that the trainer has moved to the newest base.
        if isinstance(message, messages.Progress | messages.UpdateMade) and message.round == self._round:
            self._unpin_older_bases()

    def _on_update(self, message: messages.UpdateMade) -> None:
        self._first_batches = self._first_batches or message.first_batches
        if not self._unanswered_releases:
            self._is_free.set()
        if self._update is not None and not self._update.done():
            update = Update(
                self.shared.update_F,
                message.tokens,
                message.tokens_per_s,
                message.step_s,
                message.receipt,
                message.fragment_steps,
                message.optimizer,
                message.wants_momentum,
                self._first_batches,
            )
            self._update.set_result(update)

    def _on_released(self) -> None:
        self._unanswered_releases = max(0, self._unanswered_releases - 1)
        if self._unanswered_releases:
            return
        self._is_free.set()
        if not self._has_base_since_release:
            self._unpin_older_bases()  # a trainer that waits for memory sends no other report

    def _on_scored(self, message: messages.Scored) -> None:
        if message.number != self._score_number or self._score is None or self._score.done():
            return
        if message.has_diverged:
            self._score.set_result(math.inf)
        else:
            self._score.set_result(message.pieces if message.pieces else message.loss)

    def _unpin_older_bases(self) -> None:
        while len(self._pinned_bases) > 1:
            self._pinned_bases.pop(0).release()

    # --- messages to the trainer --------------------------------------------------------------------------------------

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps_steps: bool = False, is_fresh: bool = False
    ) -> asyncio.Future[Update]:
        """Send the trainer the base of `head` in the background, and return the future update."""
        self._round = head.round + 1
        self._update = asyncio.get_running_loop().create_future()
        charter = head.rules.charter
        is_amended = bool(head.rules.epoch)
        order = messages.Base(
            round=self._round,
            seconds=seconds,
            lr_decay=head.rules.lr_decay,
            keeps_steps=keeps_steps,
            is_fresh=is_fresh,
            # A trainer that does not wait is in the middle of a step, and reads this message only afterwards.
            since_s=None if seconds is None or charter.training.waits else process_s(),
            inner_lr=charter.training.inner_lr if is_amended else None,
            outer_step=head.step_settings,
            waits=charter.training.waits if is_amended else None,
            is_secure=isinstance(charter.aggregation, SecureSum),
        )
        if self._round == head.rules.scoring_round:  # the run's last round, which only scores the final model
            order = msgspec.structs.replace(order, seconds=0.0, is_final=True)
        if charter.run.rests_after_plan:
            self._reported_plan_tokens = charter.lr_decay.tokens  # `RestWatch` reports the end of such a plan
        self._sending_base = asyncio.create_task(self._send_base(order, head.record_digest, head.base_N.pin()))
        return self._update

    async def _send_base(self, order: messages.Base, record_digest: bytes, base_N: StoredVector) -> None:
        """Complete an order with the run's token count, and send it. This releases the pin `base_N`."""
        with base_N:
            # Count in a thread, because a newcomer's first count reads all records.
            tokens = await asyncio.to_thread(self.tokens_at, order.round - 1, record_digest)
            order = msgspec.structs.replace(order, tokens=tokens)
            planned_tokens = order.lr_decay.tokens
            trains_beyond_plan = tokens >= planned_tokens and not order.is_final
            if trains_beyond_plan and planned_tokens > self._reported_plan_tokens:
                self._reported_plan_tokens = planned_tokens
                self.on_message(messages.Warned(_PLAN_IS_DONE))
            await self._send_with_base(order, base_N)

    async def _send_with_base(self, order: messages.Base | messages.Stop, base_N: Readable) -> None:
        shared_N = await self._share(base_N)
        self._pinned_bases.append(shared_N)
        self._has_base_since_release = True
        self._is_free.clear()
        self.control.grant()  # lets the trainer send the bytes of one more report
        if self.declares_optimizer:
            self.control.grant(BUDGET_BYTES)
        self._write(msgspec.structs.replace(order, table=shared_N.version.table, account=self.account()))

    async def _share(self, base_N: Readable) -> StoredVector:
        """Return a pinned copy of a base in the shared store. This peer's own heads are there already."""
        return await StoredVector.copy_async(self.shared.grid, base_N, self.shared.bases)

    async def release(self) -> None:
        """Wait until the trainer is between two steps, stopping it if it still owes an update."""
        if self._sending_base is not None:
            await asyncio.wait([self._sending_base])
        if self._update is not None and not self._update.done():
            self.pause()
        await self._is_free.wait()

    def pause(self) -> None:
        """Tell the trainer to stop after its current step."""
        if self._sending_base is not None and not self._sending_base.done():
            self._sending_base.add_done_callback(lambda _: self.pause())
            return
        self._is_free.clear()
        self._has_base_since_release = False
        self._unanswered_releases += 1
        self._write(messages.Release())

    def keep_training(self) -> None:
        """Tell the trainer to make more steps instead of waiting for a base."""
        self._write(messages.GoOn())

    def finish(self) -> None:
        """Tell the trainer to deliver its update after the current step."""
        order = messages.Finish(self._round)
        if self._sending_base is not None and not self._sending_base.done():
            self._sending_base.add_done_callback(lambda _: self._write(order))
        elif self._update is not None and not self._update.done():
            self._write(order)

    async def score(self, base_N: Readable) -> Losses | None:
        """Have the trainer score a base between two steps, and return the loss (see `Trainer.score`)."""
        self._score_number += 1
        number = self._score_number
        # If this call is cancelled, the trainer may still read the released base. Its answer is then ignored.
        with await self._share(base_N) as shared_N:
            self._score = asyncio.get_running_loop().create_future()
            self.control.grant()
            self._write(messages.Score(number, shared_N.version.table))
            return await self._score

    async def stop(self, head: Head, reason: str, limit_s: float) -> None:
        """Send the trainer the final base, provided that it lets go of the previous one within `limit_s`."""
        with head.base_N.pin() as base_N, suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                await self.release()
                # A person who stops the peer should not have to wait for scores.
                wants_scores = self._has_measured and reason == messages.LAST_ROUND
                await self._send_with_base(messages.Stop(head.round, reason, wants_scores=wants_scores), base_N)
                if wants_scores:
                    self.has_last_scores.clear()
                    self.control.grant(BUDGET_BYTES)

    def _write(self, message: messages.FromNode) -> None:
        self.control.write(msgspec.json.encode(message) + b"\n")
