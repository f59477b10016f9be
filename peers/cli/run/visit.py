"""Visits a run with a founder's or member's key, and signs a command's documents with it.

The key signs a passport for a throw-away key, which dials. Documents that need more signatures go to the run's nodes
as an open proposal, and into a file for keys that are kept offline.
"""

import asyncio
import hashlib
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeVar

import typer

from peers.cli.long_work import ProgressReporter, interrupt_on_signals
from peers.cli.output import print_result
from peers.terminal.figures import format_count
from swarm.charter import proposal
from swarm.charter.documents import write_document
from swarm.charter.epochs import Rules
from swarm.charter.passport import SignedPassport
from swarm.charter.rules import OPEN_MEMBER
from swarm.clock import WallClock, unix_s
from swarm.errors import CharterError, UsageError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.text.escaping import printable, shell_word

if TYPE_CHECKING:
    from swarm.chain.run import Run
    from swarm.governance.board import Board
    from swarm.observer.entrance import Entrance

_NAME_HEX = 8
_MAX_ASKED = 3
T = TypeVar("T")

InviteArgument = Annotated[str, typer.Argument(help="An invite to any peer of the run that answers.")]
KeyOption = Annotated[Path, typer.Option("--identity", metavar="KEY", help="The founder's or a member's key file.")]
YesFlag = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask before signing.")]


@dataclass
class Outcome:
    """A command's result, for programs and for people."""

    fields: dict[str, object] = field(default_factory=dict[str, object])
    lines: list[str] = field(default_factory=list[str])

    def add(self, *lines: str, **fields: object) -> None:
        self.lines += lines
        self.fields |= fields

    def show(self, *, as_json: bool) -> None:
        lines = (printable(line) for text in self.lines for line in text.splitlines())
        print_result(self.fields, "\n".join(lines), as_json=as_json)


@dataclass(frozen=True)
class Visit:
    """A command's connection to the run, and its key."""

    entrance: "Entrance"
    key: Identity
    """The key of `--identity`."""
    invite: str
    say: Callable[[str], None]
    """Gets the current work."""
    wall_clock: WallClock = unix_s

    @property
    def boards(self) -> list[PeerId]:
        """The nodes to ask for open proposals. All commands take the same ones, and so see each other at once."""
        known, member = self.entrance.known, self.entrance.member
        there = (peer for peer, told in known.items() if told.dialable and told.phase != "leaving")
        of_members = sorted(peer for peer in there if member(peer) != OPEN_MEMBER)
        return list(dict.fromkeys((*self.entrance.seeds, *of_members[:_MAX_ASKED])))

    @property
    def servers(self) -> list[PeerId]:
        """The members' auxiliary peers that are online."""
        auxiliary = (peer for peer, told in self.entrance.known.items() if told.phase == "auxiliary")
        return sorted(peer for peer in auxiliary if self.entrance.member(peer) != OPEN_MEMBER)


def visit_run(
    invite: str, identity: Path, check: Callable[["Run", PeerId], None], work: Callable[[Visit], Awaitable[T]]
) -> T:
    """Runs `work` in the run of the invite. Before that, `check` raises if the key may not do this work."""
    from peers.running.visiting import run_until_signal, visitor_passport
    from swarm.net.invite import decode, encode
    from swarm.node.discovery.network import Network, fresh_identity, run_as_client
    from swarm.observer.entrance import Visitor, enter

    found = decode(invite)
    if not identity.is_file():  # `load` advises a new key, which could sign nothing here
        raise UsageError(
            f"--identity: there is no file {identity}; `tapestry found RUN` wrote RUN-founder.key beside RUN"
        )
    key = Identity.load(identity)
    with interrupt_on_signals(), ProgressReporter() as doing, fresh_identity() as visitor:

        def passport(run: "Run") -> SignedPassport:
            check(run, key.peer_id)
            return visitor_passport(run, Identity.load(visitor), key)

        async def inside(network: Network) -> T:
            entrance = await enter(network, found, Visitor(visitor, passport))
            await entrance.look()
            return await work(Visit(entrance, key, encode(found), doing.report))

        doing.report("looking for the run")
        return run_until_signal(run_as_client(visitor, inside))


def should_ask(*, yes: bool) -> bool:
    return not yes and sys.stdin is not None and sys.stdin.isatty()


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
    if run.rules.revoked.has_key(key):
        raise CharterError(
            "this founder has left the run, so peers do not answer it: ask for the proposal's file, and sign it with "
            "`tapestry charter restart sign FILE --charter STATE/charter.toml --identity KEY`"
        )
    if not charter.admits_volunteers and all(member.key != key for member in charter.members):
        raise CharterError("peers answer only members, and this founder is none: use `tapestry charter restart new`")


async def fetch_board(at: Visit, rules: Rules, next_term: int = 0) -> "Board":
    """The run's open proposals and invitations."""
    from swarm.governance.board import Board

    board = Board(lambda: (rules, next_term), at.wall_clock)
    await at.entrance.dial(at.boards)
    await asyncio.gather(*(board.exchange(at.entrance.caller, peer) for peer in at.boards))
    return board


async def sign_or_propose(
    at: Visit, documents: Sequence[proposal.Document], rules: Rules, file: Path | None = None
) -> list[bytes] | Outcome:
    """The encoded documents, if this key's signature and those in the run complete them.

    Otherwise the run gets the signature, and so does `file`. A new proposal gets a file in the current folder.
    The outcome then says how the others sign.

    Raises:
        CharterError: the key may not sign.
    """
    from swarm.governance.board import id_of
    from swarm.governance.wording import SHORT_ID, some, unsigned_by

    signed = [proposal.add_signature(document, rules, at.key) for document in documents]
    if not proposal.count_missing_signatures(signed, rules):
        return [proposal.encode(document) for document in signed]
    board, name = await fetch_board(at, rules), id_of(signed)
    is_new = all(each.id != name for each in board.proposals())
    holders = await board.publish(board.statement_for(signed, at.key), at.entrance.caller, at.boards)
    signed = board.with_signatures(signed)  # only now, so that one of two last signers sees the other
    encoded = [proposal.encode(document) for document in signed]
    if not (missing := proposal.count_missing_signatures(signed, rules)):
        return encoded
    if file or is_new or not holders:
        data = b"".join(encoded)
        file = file or Path(f"proposal-{hashlib.sha256(data).hexdigest()[:_NAME_HEX]}.jsonl")
        try:
            write_document(file, data, CharterError)
        except CharterError:
            if not holders:
                raise
            file = None
    others = unsigned_by(signed[0], (each.key for each in signed[0].signatures), rules)
    posted, command = name[:SHORT_ID] if holders else None, f"tapestry run sign {at.invite} --identity KEY"
    by_id = f"tapestry run sign {at.invite} --identity KEY --proposal {posted}"
    line = f"{command} {shell_word(Path(file.name))}" if file else by_id
    outcome = Outcome({"file": file and str(file), "next": line, "proposal": posted, "not_signed": others})
    needs = f"it needs {format_count(missing, 'more signature')}; not signed yet: {some(others)}"
    outcome.add(f"signed, and not in force yet: {needs}", in_force=False, missing_signatures=missing)
    if not posted:
        outcome.add(f"send {file} to one of them, who types this with their key for KEY:", line)
        return outcome
    if file:
        outcome.add(f"for a key that is kept offline, it is also in {file}")
    outcome.add(f"their peers show proposal {posted}. They type this with their key for KEY:", command)
    return outcome
