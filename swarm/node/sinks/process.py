"""The metrics process, `python -m swarm.node.sinks.process`: speaks with all metrics services of one peer.

The node starts it, with a socket to itself as standard input. The process holds neither the peer's key nor its state,
and cannot open them where the kernel has Landlock. Each request waits until the node has it in the ledger.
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

from swarm.net.lifeline import die_with_parent, ignore_stop_signals
from swarm.net.tasks import cancel_all
from swarm.net.web import AuditedWeb, HttpWeb, WebLostError, parse_address
from swarm.node.lifecycle.config import Service
from swarm.node.sinks import messages
from swarm.node.sinks.keys import is_space, key_of
from swarm.node.sinks.reporter import Author, Client, Reporter
from swarm.node.sinks.trackio import Trackio
from swarm.node.sinks.wandb import Wandb
from swarm.sandbox import landlock


class NodeLink:
    """The way to the node, which takes notes and puts requests on record."""

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        self._writer = writer
        self._asked: deque[asyncio.Future[bool]] = deque()

    def say(self, text: str) -> None:
        self._send(messages.Say(text[: messages.MAX_NOTE_CHARACTERS]))

    async def record(self, address: str, content: bytes) -> None:
        """Waits until the node has a request on record. Raises WebLostError if it has not: the request must not go."""
        answer = asyncio.get_running_loop().create_future()
        self._asked.append(answer)
        self._send(messages.Ask(address, len(content), blake3.blake3(content).hexdigest()))
        if not await answer:
            raise WebLostError("the ledger does not take the request")

    def answer(self, may_go: bool) -> None:
        """Takes the node's answer to the oldest request without one."""
        asked = self._asked.popleft()
        if not asked.cancelled():
            asked.set_result(may_go)

    def _send(self, message: messages.FromSinks) -> None:
        self._writer.write(msgspec.json.encode(message) + b"\n")


async def speak(settings: messages.Settings, control: socket.socket) -> None:
    """Sends the node's figures to the services until the node says that this is the end, or is gone."""
    reader, writer = await asyncio.open_unix_connection(sock=control, limit=messages.MAX_LINE_BYTES)
    node = NodeLink(writer)
    reporters: list[Reporter] = []
    for each in settings.services:
        address = parse_address(each.address)
        web = AuditedWeb(HttpWeb(address), node.record)
        reporters.append(Reporter(f"{each.kind} at {address.origin}", client_of(each, settings.author), web, node.say))
    orders = msgspec.json.Decoder(messages.FromNode)
    async with asyncio.TaskGroup() as group:
        running = [group.create_task(reporter.run()) for reporter in reporters]
        while line := await reader.readline():
            message: messages.FromNode = orders.decode(line)
            match message:
                case messages.Tell(figures):
                    for reporter in reporters:
                        reporter.tell(figures)
                case messages.Answer(may_go):
                    node.answer(may_go)
                case messages.End():
                    group.create_task(_end(reporters, running, writer))
        for task in running:
            task.cancel()


async def _end(
    reporters: Sequence[Reporter], running: Sequence[asyncio.Task[NoReturn]], writer: asyncio.StreamWriter
) -> None:
    """Sends waiting figures, for a short while."""
    await cancel_all(*running)
    await asyncio.gather(*(reporter.end() for reporter in reporters))
    writer.close()


def client_of(service: Service, author: Author) -> Client:
    """The client that speaks to a service."""
    key = key_of(service.kind, os.environ)
    if service.kind == "wandb":
        return Wandb(service.project, author, key)
    return Trackio(service.project, author, key, is_space=is_space(service.address))


def shut_in(readable: Sequence[str]) -> None:
    """Keeps this process from all other files, and from signals to other processes, where the kernel has Landlock."""
    if landlock.abi() >= landlock.MIN_ABI:
        rules = landlock.Rules(read=tuple(readable), use=("/dev/null", "/dev/urandom"), without_others=True)
        ruleset = landlock.make_ruleset(rules)
        landlock.restrict_self(ruleset)
        os.close(ruleset)


def main() -> None:
    settings = msgspec.json.decode(sys.argv[1], type=messages.Settings)
    die_with_parent(settings.parent_pid)
    ignore_stop_signals()
    import_module("httpcore2")  # httpx2 would import it in the sandbox, which lacks the temporary folder for that
    shut_in(settings.readable)
    asyncio.run(speak(settings, socket.socket(fileno=0)))


if __name__ == "__main__":
    main()
