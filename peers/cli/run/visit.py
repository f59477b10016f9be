"""Visits a run with a founder's or member's key, and signs a command's documents with it.

The command connects under a throw-away key, for which the user's key signs a passport. Its *documents* are amendments,
revocations or a restart. If they need more signatures, they are posted as an open proposal on the *board* that the
run's nodes keep, and are written into a file for keys that are kept offline.
"""

import asyncio
import hashlib
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from peers.cli.long_work import ProgressReporter, interrupt_on_signals
from peers.cli.output import print_result
from peers.cli.run.access import IF_KEY_IS_LOST, CheckKey, load_key
from peers.terminal.figures import format_count
from swarm.charter import proposal
from swarm.charter.documents import write_document
from swarm.charter.epochs import Rules
from swarm.charter.key_advice import lost_key_advice
from swarm.charter.passport import SignedPassport
from swarm.charter.rules import OPEN_MEMBER
from swarm.clock import WallClock, unix_s
from swarm.errors import CharterError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.text.escaping import printable, shell_word
from swarm.text.names import format_names

if TYPE_CHECKING:
    from swarm.chain.run import Run
    from swarm.governance.board import Board
    from swarm.observer.entrance import Entrance

_FILE_NAME_HEX_DIGITS = 8
_MAX_MEMBER_BOARDS = 3

YesFlag = Annotated[bool, typer.Option("--yes", "-y", description="Do not ask before signing.")]


@dataclass
class Outcome:
    """A command's result, which grows as the command proceeds: fields for `--json`, and lines for people."""

    fields: dict[str, object] = field(default_factory=dict[str, object])
    lines: list[str] = field(default_factory=list[str])
    details: set[str] = field(default_factory=set[str])
    """Those of the lines that a command with `--verbose` prints only on request."""

    def add(self, *lines: str, **fields: object) -> None:
        """Append lines, and set fields."""
        self.lines += lines
        self.fields |= fields

    def add_detail(self, *lines: str, **fields: object) -> None:
        """Like `add`, for lines that most users do not need."""
        self.add(*lines, **fields)
        self.details.update(lines)

    def without_details(self) -> Outcome:
        """Return the outcome with only the lines that everybody needs, and all its fields."""
        return Outcome(self.fields, [line for line in self.lines if line not in self.details])

    def show(self, *, as_json: bool) -> None:
        """Print the result."""
        lines: list[str] = []
        for text in self.lines:
            lines += map(printable, text.splitlines())
        print_result(self.fields, "\n".join(lines), as_json=as_json)


@dataclass
class AwaitsSignatures(Outcome):
    """The outcome of signing documents that others must sign too. It tells the user how they do that."""

    command: str = ""
    """What they type. The field `next` has a form that also works on a machine without the run's folders."""


@dataclass(frozen=True)
class Visit:
    """A command's connection to the run, and its key."""

    entrance: "Entrance"
    """The connection. Its `seeds` are the invite's nodes, and `announcements` has the online peers."""
    key: Identity
    """The key of `--identity`."""
    invite: str
    report: Callable[[str], None]
    """Receives descriptions of the command's progress."""
    wall_clock: WallClock = unix_s

    @property
    def boards(self) -> list[PeerId]:
        """The nodes to ask for open proposals: those of the invite, and the members' first few dialable peers.

        All commands choose the same nodes, and so see each other's proposals at once.
        """
        return list(dict.fromkeys((*self.entrance.seeds, *self.dialable_admitted_peers[:_MAX_MEMBER_BOARDS])))

    @property
    def dialable_admitted_peers(self) -> list[PeerId]:
        """The members' peers that are online and can be dialled."""
        entrance = self.entrance
        online = [peer for peer, entry in entrance.announcements.items() if entry.dialable and entry.phase != "leaving"]
        return sorted(peer for peer in online if entrance.member_of(peer) != OPEN_MEMBER)

    @property
    def servers(self) -> list[PeerId]:
        """The members' auxiliary peers that are online."""
        auxiliary = [peer for peer, entry in self.entrance.announcements.items() if entry.phase == "auxiliary"]
        return sorted(peer for peer in auxiliary if self.entrance.member_of(peer) != OPEN_MEMBER)


def visit_run[T](invite: str, identity: Path, check_key: CheckKey, work: Callable[[Visit], Awaitable[T]]) -> T:
    """Connect to the run of the invite, and return the result of `work`.

    `check_key` is called first, and raises if the key in `identity` may not do this work.
    """
    from peers.cli.invite import read_invite
    from peers.running.visiting import recovery_passport, run_until_signal, visitor_passport
    from swarm.net.invite import encode
    from swarm.node.discovery.network import Network, fresh_identity, run_as_client
    from swarm.observer.entrance import Visitor, enter

    current_invite, dialled_invite = read_invite(invite, identity)
    key = load_key(identity)

    with interrupt_on_signals(), ProgressReporter() as progress, fresh_identity() as visitor_key_file:

        def issue_passport(run: "Run") -> SignedPassport:
            check_key(run, key.peer_id)
            visitor = Identity.load(visitor_key_file)
            history = run.rules.history_with(key.peer_id)
            if history is not None and history.recovery_key == key.peer_id:
                return recovery_passport(run, visitor, key, history.member.name)
            return visitor_passport(run, visitor, key)

        async def enter_and_work(network: Network) -> T:
            entrance = await enter(network, dialled_invite, Visitor(visitor_key_file, issue_passport))
            await entrance.read_dht()
            return await work(Visit(entrance, key, encode(current_invite), progress.report))

        progress.report("looking for the run")
        return run_until_signal(run_as_client(visitor_key_file, enter_and_work))


def should_ask(*, yes: bool) -> bool:
    """Return whether to ask before signing, which needs a terminal and no `--yes`."""
    return not yes and sys.stdin is not None and sys.stdin.isatty()


def check_member(run: "Run", key: PeerId) -> None:
    """Raise a `CharterError` unless this key may sign amendments and revocations."""
    name = run.charter.run.name
    if not run.rules.member_keys:
        raise CharterError(f"run {name} has no members, so nobody can change its rules: found another run")
    if key not in run.rules.member_keys:
        no_member = f"{key} is no member of run {name}: give --identity with the founder's or a member's key"
        raise CharterError(run.rules.why_key_is_unusable(key) or f"{no_member}. {IF_KEY_IS_LOST}")


def check_founder(run: "Run", key: PeerId) -> None:
    """Raise a `CharterError` unless this key may sign restarts, and peers will answer its visit."""
    charter = run.charter
    rules = run.rules
    if key not in rules.founder_keys:
        no_founder = f"{key} is no founder of run {charter.run.name}: give --identity with the founder's key"
        raise CharterError(rules.why_key_is_unusable(key) or no_founder)
    member = rules.member_of(key)
    if rules.revoked.has_key(key) or (member is not None and rules.revoked.has_member(member)):
        raise CharterError(
            "this founder has left the run, so peers do not answer it: ask for the proposal's file, and sign it with "
            "`tapestry charter restart sign FILE --charter STATE/charter.toml --identity KEY`"
        )
    if not charter.admits_volunteers and member is None:
        raise CharterError("peers answer only members, and this founder is none: use `tapestry charter restart new`")


async def fetch_board(visit: Visit, rules: Rules, next_term: int = 0) -> "Board":
    """Return the run's open proposals and invitations. `next_term` is the number that the next restart must have."""
    from swarm.governance.board import Board

    board = Board(lambda: (rules, next_term), visit.wall_clock)
    await visit.entrance.dial(visit.boards)
    await asyncio.gather(*(board.exchange(visit.entrance.caller, peer) for peer in visit.boards))
    return board


async def sign_or_propose(
    visit: Visit, documents: Sequence[proposal.Document], rules: Rules, file: Path | None = None
) -> list[bytes] | AwaitsSignatures:
    """Sign the documents, and return them encoded if this signature and those already in the run complete them.

    Otherwise the signature is posted to the run and written to `file`, and the returned outcome says how the others
    sign. The first signer of a proposal gets a file in the current folder.

    Raises:
        CharterError: The key may not sign.
    """
    from swarm.governance.statements import id_of
    from swarm.governance.wording import SHORT_ID

    signed = [proposal.add_signature(document, rules, visit.key) for document in documents]
    if not proposal.count_missing_signatures(signed, rules):
        return [proposal.encode(document) for document in signed]

    board = await fetch_board(visit, rules)
    proposal_id = id_of(signed)
    # An invited member's admission is listed as soon as it has replied, so a listed proposal may have no signer yet.
    listed = [open_proposal for open_proposal in board.proposals() if open_proposal.id == proposal_id]
    is_first_signer = not any(open_proposal.signers for open_proposal in listed)
    holders = await board.publish(board.statement_for(signed, visit.key), visit.entrance.caller, visit.boards)
    is_posted = bool(holders)
    # Collect the others' signatures only after publishing ours, so that one of two last signers sees the other.
    signed = board.with_signatures(signed)
    encoded = [proposal.encode(document) for document in signed]
    if not proposal.count_missing_signatures(signed, rules):
        return encoded

    short_id = proposal_id[:SHORT_ID] if is_posted else None
    is_named_by_id = bool(listed) and is_posted and not file
    if is_first_signer or not is_named_by_id:
        file = _save_proposal(b"".join(encoded), file, is_posted=is_posted)
    if file and not is_named_by_id:
        next_command = f"tapestry run sign {visit.invite} --identity KEY {shell_word(Path(file.name))}"
    else:
        next_command = f"tapestry run sign {visit.invite} --identity KEY --proposal {short_id}"
    return _explain_how_to_sign(visit, signed, rules, file, short_id, next_command)


def _explain_how_to_sign(
    visit: Visit,
    signed: Sequence[proposal.Document],
    rules: Rules,
    file: Path | None,
    short_id: str | None,
    next_command: str,
) -> AwaitsSignatures:
    """Report who has yet to sign a proposal, which is in `file`, on the run's board under `short_id`, or both."""
    from swarm.governance.wording import unsigned_by

    missing = proposal.count_missing_signatures(signed, rules)
    not_signed = unsigned_by(signed[0], (signature.key for signature in signed[0].signatures), rules)
    outcome = AwaitsSignatures(
        {"file": str(file) if file else None, "next": next_command, "proposal": short_id, "not_signed": not_signed}
    )
    needs = f"it needs {format_count(missing, 'more signature')}; not signed yet: {format_names(not_signed)}"
    outcome.add(f"signed, and not in force yet: {needs}", in_force=False, missing_signatures=missing)
    if missing == len(not_signed):
        outcome.add(*_advise_absent_signers(visit, rules, not_signed))
    if not short_id:
        outcome.command = next_command
        outcome.add(f"send {file} to one of them, who types this with their key for KEY:", next_command)
        return outcome

    if file:
        outcome.add(f"for a key that is kept offline, it is also in {file}")
    outcome.command = f"tapestry run sign --proposal {short_id}"
    outcome.add(f"their peers show proposal {short_id}. To read and sign it, they type:", outcome.command)
    return outcome


def _advise_absent_signers(visit: Visit, rules: Rules, needed: Sequence[str]) -> list[str]:
    """Say what to do if a needed signer has no running peer, because a lost disk may also have taken its key."""
    from swarm.governance.awaited import find_absent_members

    absent = find_absent_members(rules, visit.entrance.announcements.values()).absent
    for member in rules.active_members:
        if member.name in needed and member.name in absent:
            advice = lost_key_advice(rules.revoked.history_of(member))
            return [f"{member.name} has to sign, and has no running peer. {advice}"]
    return []


def _save_proposal(data: bytes, file: Path | None, *, is_posted: bool) -> Path | None:
    """Write a proposal's file, and return its path. If the run holds the proposal, a failure only returns None."""
    if file is None:
        file = Path(f"proposal-{hashlib.sha256(data).hexdigest()[:_FILE_NAME_HEX_DIGITS]}.jsonl")
    try:
        write_document(file, data, CharterError)
    except CharterError:
        if not is_posted:
            raise
        return None
    return file
