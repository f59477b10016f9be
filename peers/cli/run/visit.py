"""Visits a run with a founder's or member's key, and signs a command's documents with it.

The key signs a passport for a throw-away key, which dials. Documents that need more signatures go into a file for the
next signer.
"""

import hashlib
import shlex
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeVar

import typer

from peers.cli.long_work import Doing, ended_by_signals
from peers.terminal.figures import counted
from swarm.charter import passport as passports
from swarm.charter import proposal
from swarm.charter.documents import write_document
from swarm.charter.epochs import Rules
from swarm.charter.passport import SignedPassport
from swarm.charter.restart import SignedRestart
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import CharterError, UsageError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId

if TYPE_CHECKING:
    from swarm.chain.run import Run
    from swarm.observer.entrance import Entrance

_NAME_HEX = 8
T = TypeVar("T")

InviteArgument = Annotated[str, typer.Argument(help="An invite to any peer of the run that answers.")]
KeyOption = Annotated[Path, typer.Option("--identity", metavar="KEY", help="The founder's or a member's key file.")]


@dataclass(frozen=True)
class Visit:
    """A command's connection to the run, and its key."""

    entrance: "Entrance"
    key: Identity
    """The key of `--identity`."""
    invite: str
    say: Callable[[str], None]
    """Gets the current work."""

    @property
    def servers(self) -> list[PeerId]:
        """The members' auxiliary peers that are online."""
        return sorted(
            peer
            for peer, told in self.entrance.known.items()
            if told.phase == "auxiliary" and passports.decode(told.passport).payload.member != OPEN_MEMBER
        )


def visit(
    invite: str, identity: Path, check: Callable[["Run", PeerId], None], work: Callable[[Visit], Awaitable[T]]
) -> T:
    """Runs `work` in the run of the invite. Before that, `check` raises if the key may not do this work."""
    from peers.running.visiting import new_passport, run_until_signal
    from swarm.net.invite import decode, encode
    from swarm.node.discovery.client_network import fresh_identity, from_outside
    from swarm.node.discovery.network import Network
    from swarm.observer.entrance import Visitor, enter

    found = decode(invite)
    if not identity.is_file():  # `load` advises a new key, which could sign nothing here
        raise UsageError(
            f"--identity: there is no file {identity}; `tapestry found RUN` wrote RUN-founder.key beside RUN"
        )
    key = Identity.load(identity)
    with ended_by_signals(), Doing() as doing, fresh_identity() as visitor:

        def passport(run: "Run") -> SignedPassport:
            check(run, key.peer_id)
            return new_passport(run, Identity.load(visitor), key)

        async def inside(network: Network) -> T:
            entrance = await enter(network, found, Visitor(visitor, passport))
            await entrance.look()
            return await work(Visit(entrance, key, encode(found), doing.say))

        doing.say("looking for the run")
        return run_until_signal(from_outside(visitor, inside))


def check_member(run: "Run", key: PeerId) -> None:
    """Raises CharterError unless this key signs amendments and revocations."""
    name = run.charter.run.name
    if not run.rules.voters:
        raise CharterError(f"run {name} has no members, so nobody can change its rules: found another run")
    if key not in run.rules.voters:
        raise CharterError(f"{key} is no member of run {name}: give --identity with the founder's or a member's key")


def check_founder(run: "Run", key: PeerId) -> None:
    """Raises CharterError unless this key signs restarts, and peers answer its visit."""
    charter = run.charter
    if key not in charter.founders.keys:
        raise CharterError(f"{key} is no founder of run {charter.run.name}: give --identity with the founder's key")
    if not charter.admits_volunteers and all(member.key != key for member in charter.members):
        raise CharterError("peers answer only members, and this founder is none: use `tapestry charter restart new`")


@dataclass(frozen=True)
class Unsigned:
    """A proposal that waits for signatures."""

    file: Path
    missing: int
    signer: str
    """`member` or `founder`."""
    invite: str

    @property
    def line(self) -> str:
        return f"tapestry run sign {self.invite} --identity KEY {shlex.quote(self.file.name)}"

    @property
    def fields(self) -> dict[str, object]:
        """For `--json`."""
        return {"file": str(self.file), "missing_signatures": self.missing, "next": self.line}

    @property
    def text(self) -> str:
        return (
            f"signed, and not in force yet: it needs {counted(self.missing, 'more signature')}\n"
            f"send {self.file} to another {self.signer}, who types this line with their key file for KEY:\n{self.line}"
        )


def sign_here(
    at: Visit, documents: Sequence[proposal.Document], rules: Rules, file: Path | None = None
) -> list[bytes] | Unsigned:
    """The encoded documents, if this key's signature completes them. Raises CharterError if the key may not sign.

    Otherwise the proposal goes into `file`, by default a new one in the current folder.
    """
    signed = [proposal.signed(document, rules, at.key) for document in documents]
    encoded = [proposal.encode(document) for document in signed]
    missing = proposal.missing(signed, rules)
    if not missing:
        return encoded
    data = b"".join(encoded)
    file = file or Path(f"proposal-{hashlib.sha256(data).hexdigest()[:_NAME_HEX]}.jsonl")
    write_document(file, data, CharterError)
    return Unsigned(file, missing, "founder" if isinstance(signed[0], SignedRestart) else "member", at.invite)
