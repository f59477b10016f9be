"""Connects a trainer process and its node process: vectors in shared memory and small typed messages on a socket.

The trainer's side is synchronous (`TrainerEnd`), the node's is asyncio (`NodeEnd`). Access to the vectors:

  a base     only the node writes it. The node pins each base that a message names, until the trainer has followed a
             newer one or has scored it
  update_F   the trainer's from `Base` to its `UpdateMade`; then the node's until the next `Base`
"""

import asyncio
import math
import select
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from swarm.clock import process_s
from swarm.errors import ModelError, NetworkError
from swarm.node.training import messages
from swarm.node.training.control import ControlSocket
from swarm.node.training.interface import Update
from swarm.node.training.shared_vectors import SharedVectors
from swarm.node.training.spending import PrivacySettings
from swarm.round.scorer import Losses
from swarm.storage.head import Head
from swarm.vector import threads
from swarm.vector.grid import Readable
from swarm.vector.stored import StoredVector

_READ_BYTES = 64 * 1024
_NODE_GONE = "the node process has ended; its last message says why"
_PLAN_IS_DONE = (
    "the run has reached its planned tokens, and goes on at a hundredth of its rate: its founder ends it with "
    "`tapestry run finish --now`, or plans more with `tapestry run set --tokens N`"
)


class TrainerEnd:
    """The trainer's side; blocks where it must wait for the node."""

    def __init__(self, control: socket.socket) -> None:
        self._control = control
        self._buffer = b""

    def send(self, message: messages.FromTrainer) -> None:
        try:
            self._control.sendall(msgspec.json.encode(message) + b"\n")
        except OSError:
            raise NetworkError(_NODE_GONE) from None

    def receive(self) -> messages.FromNode:
        """Waits for the next message. Raises NetworkError when the node process has ended."""
        pieces = [self._buffer]  # joined only once, since the table of a large base has megabytes
        while b"\n" not in pieces[-1]:
            data = b""
            with suppress(OSError):
                data = self._control.recv(_READ_BYTES)
            if not data:
                raise NetworkError(_NODE_GONE)
            pieces.append(data)
        line, self._buffer = b"".join(pieces).split(b"\n", 1)
        return messages.read_order(line)

    def await_charter(self) -> str:
        """Waits for the node to have verified the run's charter (TOML). Raises NetworkError when it ends first."""
        message = self.receive()
        assert isinstance(message, messages.Begin), "a node begins with Begin"
        return message.charter

    def wait(self, limit_s: float | None) -> messages.FromNode | None:
        """The next message; None if none comes within a limit. Raises NetworkError when the node process has ended."""
        if b"\n" not in self._buffer and not select.select([self._control], [], [], limit_s)[0]:
            return None
        return self.receive()

    def has_message(self, limit_s: float) -> bool:
        """Whether a message comes within a limit; it stays unread. Raises NetworkError when the node has ended."""
        if b"\n" in self._buffer:
            return True
        if not select.select([self._control], [], [], limit_s)[0]:
            return False
        with suppress(OSError):
            if self._control.recv(1, socket.MSG_PEEK):
                return True
        raise NetworkError(_NODE_GONE)

    def poll(self) -> messages.FromNode | None:
        """The next message if there is one."""
        return self.wait(0.0)


@dataclass(eq=False)
class NodeEnd:
    """The node's side: a `swarm.node.training.interface.Trainer`."""

    control: ControlSocket
    shared: SharedVectors
    schema_digest: str
    on_message: Callable[[messages.FromTrainer], None]
    private: PrivacySettings | None = None

    def __post_init__(self) -> None:
        self._update: asyncio.Future[Update] | None = None
        self._round = 0
        self._asked = 0
        """How many bases the trainer was asked to score."""
        self._score: asyncio.Future[Losses | None] | None = None
        self._given: list[StoredVector] = []
        """Pins of the newest base, and of older ones that the trainer may still follow from."""
        self._is_base_last = False
        """Whether a base went out after the last `Release`. The answer to that then comes before it is followed."""
        self._is_free = asyncio.Event()
        """Set while the trainer makes no step for a base."""
        self._is_free.set()
        self._releases = 0
        """`Release` messages that are not answered yet: only the last answer sets the trainer free."""
        self._giving: asyncio.Task[None] | None = None
        """The task that gives a base, which may take a while."""
        self._told_plan = 0
        """The planned tokens whose end was reported."""
        self.tokens_at: Callable[[int, bytes], int] = lambda round_number, digest: 0
        """Counts the tokens on record; set when the node has its records."""
        self.account: Callable[[], messages.Account] = messages.Account
        """Says what has become of the trainer's updates; set when the node has its rounds."""
        self.hello: asyncio.Future[messages.TrainerHello] = asyncio.get_running_loop().create_future()

    @classmethod
    async def open(
        cls,
        control_fd: int,
        shared: SharedVectors,
        charter: str,
        schema_digest: str,
        on_message: Callable[[messages.FromTrainer], None],
        private: PrivacySettings | None = None,
    ) -> "NodeEnd":
        """Takes the socket over and sends the trainer the charter. `private` is set for differential privacy."""
        control = ControlSocket(socket.socket(fileno=control_fd), messages.MAX_REPORT_BYTES)
        end = cls(control, shared, schema_digest, on_message, private)
        end._write(messages.Begin(charter))
        return end

    async def listen(self) -> None:
        """Takes the trainer's messages until it closes its end.

        Raises:
            ModelError: the trainer has another model, or sends something that it may not send.
        """
        is_first = True
        while line := await self.control.readline():
            message = messages.read_report(line)
            if isinstance(message, messages.Confined) and not is_first:
                raise ModelError("the trainer speaks of its own sandbox: only what started it can")
            is_first = False
            if self.private is not None:
                message = await self._withhold(message, self.private)
            match message:
                case messages.TrainerHello():
                    if message.schema_digest != self.schema_digest:
                        raise ModelError(
                            "the trainer's parameters (names and shapes) are not those the charter was made for"
                        )
                    self.hello.set_result(message)
                case messages.UpdateMade(tokens=tokens, tokens_per_s=pace, step_s=step_s, receipt=receipt):
                    if not self._releases:
                        self._is_free.set()
                    if self._update is not None and not self._update.done():
                        self._update.set_result(Update(self.shared.update_F, tokens, pace, step_s, receipt))
                case messages.Released():
                    self._releases = max(0, self._releases - 1)
                    if not self._releases:
                        self._is_free.set()
                        if not self._is_base_last:
                            self._drop_older_bases()  # a trainer that waits for memory reports nothing else
                case messages.Scored(number, loss, has_diverged, pieces) if number == self._asked:
                    if self._score is not None and not self._score.done():
                        self._score.set_result(math.inf if has_diverged else pieces or loss)
                case _:
                    pass
            if isinstance(message, messages.Progress | messages.UpdateMade) and message.round == self._round:
                self._drop_older_bases()
            self.on_message(message)

    async def _withhold(self, message: messages.FromTrainer, private: PrivacySettings) -> messages.FromTrainer:
        """Removes private figures from a report. An update without a good receipt is emptied, too."""
        if isinstance(message, messages.UpdateMade):
            receipt = await private.spending.confirm(message.receipt)
            private.spending.begin()
            if receipt is None:
                await threads.clear(self.shared.update_F)  # else the residual would carry it into the next update
            message = msgspec.structs.replace(message, receipt=receipt)
        return messages.without_private_figures(message, private.step_tokens)

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps: bool = False, is_fresh: bool = False
    ) -> "asyncio.Future[Update]":
        self._round = head.round + 1
        self._update = asyncio.get_running_loop().create_future()
        charter = head.rules.charter
        since_s = None if seconds is None or charter.training.waits else process_s()
        rate = charter.training.inner_lr if head.rules.epoch else None
        decay = head.rules.lr_decay
        order = messages.Base(
            self._round, seconds, decay, keeps, is_fresh, since_s=since_s, inner_lr=rate, outer_step=head.step
        )
        if self._round == head.rules.scoring_round:
            order = msgspec.structs.replace(order, seconds=0.0, is_final=True)
        self._giving = asyncio.create_task(self._give_base(order, head.record_digest, head.base_N.pin()))
        return self._update

    async def _give_base(self, order: messages.Base, record_digest: bytes, base_N: StoredVector) -> None:
        with base_N:
            # In a thread, since a newcomer's first count reads all records.
            tokens = await asyncio.to_thread(self.tokens_at, order.round - 1, record_digest)
            order = msgspec.structs.replace(order, tokens=tokens)
            if self._told_plan < order.lr_decay.tokens <= tokens:
                self._told_plan = order.lr_decay.tokens
                self.on_message(messages.Warned(_PLAN_IS_DONE))
            await self._give(order, base_N)

    async def _give(self, order: messages.Base | messages.Stop, base_N: Readable) -> None:
        self._given.append(given := await self._share(base_N))
        self._is_base_last = True
        self._is_free.clear()
        self.control.grant()
        self._write(msgspec.structs.replace(order, table=given.version.table, account=self.account()))

    async def _share(self, base_N: Readable) -> StoredVector:
        """A pin in the shared store. A peer's own heads lie there already."""
        return await StoredVector.copy_async(self.shared.grid, base_N, self.shared.bases)

    def _drop_older_bases(self) -> None:
        while len(self._given) > 1:
            self._given.pop(0).release()

    async def release(self) -> None:
        if self._giving is not None:
            await asyncio.wait([self._giving])
        if self._update is not None and not self._update.done():
            self.pause()
        await self._is_free.wait()

    def pause(self) -> None:
        if self._giving is not None and not self._giving.done():
            self._giving.add_done_callback(lambda _: self.pause())  # behind the base
            return
        self._is_free.clear()
        self._is_base_last = False
        self._releases += 1
        self._write(messages.Release())

    def keep_training(self) -> None:
        self._write(messages.GoOn())

    def finish(self) -> None:
        order = messages.Finish(self._round)
        if self._giving is not None and not self._giving.done():
            self._giving.add_done_callback(lambda _: self._write(order))  # behind the base
        elif self._update is not None and not self._update.done():
            self._write(order)

    async def score(self, base_N: Readable) -> Losses | None:
        """The loss of a base on the trainer's held-out data, or on pieces of it; infinite if it is no finite number.

        None if the trainer has no such data. A trainer at work scores between two steps.
        """
        self._asked += 1
        number = self._asked
        # A trainer may still read after a cancelled call has released the base. Its answer is then ignored.
        with await self._share(base_N) as given:
            score = self._score = asyncio.get_running_loop().create_future()
            self.control.grant()
            self._write(messages.Score(number, given.version.table))
            return await score

    async def stop(self, head: Head, reason: str, limit_s: float) -> None:
        """Hands the trainer the final base, if the trainer lets go of the old one within `limit_s`."""
        with head.base_N.pin() as base_N, suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                await self.release()
                await self._give(messages.Stop(head.round, reason), base_N)

    def _write(self, message: messages.FromNode) -> None:
        self.control.write(msgspec.json.encode(message) + b"\n")
