"""The metrics process, `python -m swarm.node.sinks.process`, which talks to all metrics services of one peer.

The node starts it with a socket to itself, and sends it each round's metrics (*figures*). The process
has neither the peer's key nor its state, and cannot open them if the kernel has Landlock, Linux's sandbox for files.
Each request waits until the node has recorded it in the ledger.
"""

import asyncio
import os
import socket
import sys
from collections import deque
from collections.abc import Sequence
from importlib import import_module
from typing import NoReturn

import blake3
import msgspec

from swarm.net.tasks import cancel_all
from swarm.net.web import AuditedWeb, HttpWeb, WebLostError, parse_address
from swarm.node.lifecycle.config import Service
from swarm.node.sinks import messages
from swarm.node.sinks.keys import is_space, key_of
from swarm.node.sinks.reporter import Author, Client, Reporter
from swarm.node.sinks.trackio import Trackio
from swarm.node.sinks.wandb import Wandb
from swarm.platform.processes import die_with_parent, ignore_stop_signals, inherited_socket
from swarm.sandbox import landlock


class NodeLink:
    """The connection to the node, which shows notes to the user and records requests."""

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        self._writer = writer
        self._unanswered: deque[asyncio.Future[bool]] = deque()

    def notify(self, text: str) -> None:
        """Have the node show the user a note."""
        self._send(messages.Say(text[: messages.MAX_NOTE_CHARACTERS]))

    async def record(self, address: str, content: bytes) -> None:
        """Wait until the node has recorded a request in the ledger.

        Raises:
            WebLostError: The node has not recorded it, so the request must not be sent.
        """
        answer = asyncio.get_running_loop().create_future()
        self._unanswered.append(answer)
        self._send(messages.Ask(address, len(content), blake3.blake3(content).hexdigest()))
        if not await answer:
            raise WebLostError("the ledger does not take the request")

    def answer(self, may_go: bool) -> None:
        """Deliver the node's answer to the oldest request that is waiting for one."""
        oldest = self._unanswered.popleft()
        if not oldest.cancelled():
            oldest.set_result(may_go)

    def _send(self, message: messages.FromSinks) -> None:
        self._writer.write(msgspec.json.encode(message) + b"\n")


async def forward_figures(settings: messages.Settings, control: socket.socket) -> None:
    """Forward the node's figures to the services, until the node sends `End` or goes away."""
    reader, writer = await asyncio.open_connection(sock=control, limit=messages.MAX_LINE_BYTES)
    node = NodeLink(writer)
    reporters: list[Reporter] = []
    for service in settings.services:
        address = parse_address(service.address)
        web = AuditedWeb(HttpWeb(address), node.record)
        client = client_of(service, settings.author)
        reporters.append(Reporter(f"{service.kind} at {address.origin}", client, web, node.notify))

    decoder = msgspec.json.Decoder(messages.FromNode)
    async with asyncio.TaskGroup() as group:
        running = [group.create_task(reporter.run()) for reporter in reporters]
        while line := await reader.readline():
            message: messages.FromNode = decoder.decode(line)
            match message:
                case messages.Tell(figures):
                    for reporter in reporters:
                        reporter.send_figures(figures)
                case messages.Answer(may_go):
                    node.answer(may_go)
                case messages.End():
                    # This loop has to continue, because the last requests need the node's answers too.
                    group.create_task(_finish(reporters, running, writer))
        for task in running:
            task.cancel()


async def _finish(
    reporters: Sequence[Reporter], running: Sequence[asyncio.Task[NoReturn]], writer: asyncio.StreamWriter
) -> None:
    """Give the queued figures a short time to be sent, and then close the connection to the node."""
    await cancel_all(*running)
    await asyncio.gather(*(reporter.end() for reporter in reporters))
    writer.close()


def client_of(service: Service, author: Author) -> Client:
    """Create the client for a service, with its key from the environment."""
    key = key_of(service.kind, os.environ)
    if service.kind == "wandb":
        return Wandb(service.project, author, key)
    return Trackio(service.project, author, key, is_space=is_space(service.address))


def confine(readable: Sequence[str]) -> None:
    """Prevent this process from opening any other file and from signalling other processes, if there is Landlock."""
    if landlock.abi() < landlock.MIN_ABI:
        return
    rules = landlock.AccessRules(read=tuple(readable), use=("/dev/null", "/dev/urandom"), without_others=True)
    ruleset = landlock.make_ruleset(rules)
    landlock.restrict_self(ruleset)
    os.close(ruleset)


def main() -> None:
    settings = msgspec.json.decode(sys.argv[1], type=messages.Settings)
    die_with_parent(settings.parent_pid)
    ignore_stop_signals()
    # httpx2 would import this lazily inside the sandbox, which lacks the temporary folder that the import needs.
    import_module("httpcore2")
    confine(settings.readable)
    asyncio.run(forward_figures(settings, inherited_socket(int(sys.argv[2]))))


if __name__ == "__main__":
    main()
