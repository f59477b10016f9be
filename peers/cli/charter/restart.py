"""`tapestry charter restart`: founders give a run new voters when the majority of its old ones is lost for good.

A *restart* is a document that names the last record that counts, the new voters, and its *term*, a sequence number of
which the highest wins. These commands work on files alone. `tapestry run recover` and `run rollback` do the same over
the network.
"""

import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from peers.cli import arguments
from peers.cli.governing import CharterOption, DocumentsOption, read_rules
from peers.cli.output import JsonFlag, print_result
from swarm.charter import files
from swarm.charter import restart as restarts
from swarm.charter.documents import read_document, write_document
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Charter
from swarm.charter.restart import SignedRestart
from swarm.charter.rules import check_voter_members
from swarm.charter.signing import check_not_expired, verify_charter
from swarm.clock import unix_s
from swarm.compat.charters import rollback_fields
from swarm.errors import CharterError, StateError, UsageError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.text.escaping import shell_word

if TYPE_CHECKING:
    from swarm.chain.position import ChainPosition

app = typer.Typer(description="Give a run new voters when the majority of its old ones is lost for good.")

File = Annotated[Path, typer.Argument(description="A restart document.")]


@app.command("new")
def new(
    out: Annotated[Path, typer.Argument(description="Where to write the document; must not exist yet.")],
    charter: CharterOption,
    peer: Annotated[
        list[str],
        typer.Option(
            description="PEERID or MEMBER=PEERID that votes on the next round; --state knows the members. "
            "Repeat for each."
        ),
    ],
    state: Annotated[
        Path | None,
        typer.Option(
            description="State folder of a surviving peer. The run resumes from its last record, or from --round."
        ),
    ] = None,
    round_number: Annotated[
        int | None,
        typer.Option("--round", ge=0, description="The last round that counts; all after it are taken back."),
    ] = None,
    record: Annotated[
        str, typer.Option(description="Without --state: the hex digest of that round's record; none for round 0.")
    ] = "",
    witness: Annotated[
        list[str] | None, typer.Option(description="Peer id that votes but never reduces; the charter's no longer do.")
    ] = None,
    term: Annotated[
        int | None, typer.Option(ge=1, description="Number of this restart; one more than the last one's if left out.")
    ] = None,
    json: JsonFlag = False,
) -> None:
    """Write an unsigned restart, which names the last record, the new voters and the next term."""
    arguments.require_new_file(out)
    founding_charter = verify_charter(files.read(charter))
    if state is not None:
        point = _read_restart_point(founding_charter, arguments.require_existing(state, "--state"), round_number)
    elif round_number is not None:
        point = _RestartPoint(round=round_number, record=record, charter=founding_charter)
    else:
        raise UsageError("give --state, --round, or both")

    voting_peers = [arguments.parse_voting_peer(text, "--peer") for text in peer]
    restart = restarts.new_restart(
        founding_charter,
        term=term or point.next_term,
        round_number=point.round,
        record=point.record,
        voting_peers=[(member or point.members.get(peer_id, ""), peer_id) for member, peer_id in voting_peers],
        witnesses=[arguments.parse_peer(text, "--witness") for text in witness or []],
    )
    check_voter_members("--peer", restart.peers, restart.members, point.charter)
    banned = sorted(point.banned.intersection(restart.peers))
    if banned:
        raise UsageError(f"--peer {banned[0]} is banned, so its vote would not count: name another peer")
    restart = replace(restart, documents=point.documents, **point.rollback)
    write_document(out, restarts.encode(SignedRestart(restart=restart)), CharterError)

    warning = _unrestorable_warning(state, point.round)
    if warning:
        print(f"warning: {warning}. If no peer has that state, all peers wait for ever", file=sys.stderr)
    founders = founding_charter.founders
    print_result(
        {"file": str(out), **restart_fields(restart)},
        f"restart of term {restart.term} after round {point.round} in {out}\n"
        f"next: {founders.threshold} of {len(founders.keys)} founders run "
        f"`tapestry charter restart sign {shell_word(out)} --charter {shell_word(charter)} --identity KEY`, "
        "and one surviving peer is started again with `tapestry join --restart`",
        as_json=json,
    )


@app.command("sign")
def sign(
    file: File,
    charter: CharterOption,
    identity: Annotated[Path, typer.Option(description="Key file of a founder.")],
    documents: DocumentsOption = None,
    json: JsonFlag = False,
) -> None:
    """Add a founder's signature to a restart. A founder that has replaced its key gives --documents."""
    founding_charter = verify_charter(files.read(charter))
    histories = read_rules(charter, documents).founder_histories if documents else ()
    signed = restarts.sign_restart(_read_restart(file), founding_charter, Identity.load(identity), histories)
    write_document(file, restarts.encode(signed), CharterError)

    signatures = len(restarts.valid_signers(signed))
    needed = founding_charter.founders.threshold
    print_result(
        {"term": signed.restart.term, "signatures": signatures, "threshold": needed},
        f"signed: {signatures} valid signatures, {needed} needed",
        as_json=json,
    )


@app.command("verify")
def verify(file: File, charter: CharterOption, json: JsonFlag = False) -> None:
    """Print what a valid restart does; exit 1 with the cause of an invalid one."""
    restart = restarts.verify_restart(_read_restart(file), verify_charter(files.read(charter)))
    print_result(
        {"valid": True, **restart_fields(restart), "peers": list(restart.peers), "witnesses": list(restart.witnesses)},
        f"term {restart.term} of run {restart.run_id}: after round {restart.round}, "
        f"{len(restart.peers)} peers and {len(restart.witnesses)} witnesses vote",
        as_json=json,
    )


def restart_fields(restart: restarts.Restart) -> dict[str, object]:
    """Return the fields that every command prints about a restart with `--json`."""
    return {"run_id": restart.run_id, "term": restart.term, "round": restart.round, "record": restart.record}


def _read_restart(file: Path) -> SignedRestart:
    return restarts.decode(read_document(file, restarts.MAX_RESTART_BYTES, CharterError))


def _unrestorable_warning(state: Path | None, round_number: int) -> str:
    """Return why the state after a round may be gone, or an empty string if the folder can restore it."""
    from swarm.storage.past_rounds import find_restorable

    if not round_number:  # A bootstrap node keeps the initial weights.
        return ""
    if state is None:
        return f"without --state, nothing shows that round {round_number} can be restored"
    nearest_round, _ = find_restorable([state], round_number) or (0, state)
    if nearest_round == round_number:
        return ""
    return f"{state} cannot restore round {round_number}; the nearest earlier one is --round {nearest_round}"


@dataclass(frozen=True, kw_only=True)
class _RestartPoint:
    """The round from which a run resumes, and what is known about the run at that round."""

    round: int
    record: str
    """The hex digest of that round's record."""
    charter: Charter
    """The charter that was in force then."""
    next_term: int = 1
    members: dict[PeerId, str] = field(default_factory=dict[PeerId, str])
    """The member of each peer that voted then."""
    banned: frozenset[str] = frozenset()
    rollback: dict[str, int] = field(default_factory=dict[str, int])
    """The additional fields of a restart that takes later rounds back."""
    documents: tuple[str, ...] = ()
    """The digests of the governance documents that the first new record has to carry."""


def _read_restart_point(charter: Charter, state: Path, round_number: int | None) -> _RestartPoint:
    """Verify the chain in a state folder, and return the point after a round, or after the last one for None.

    Raises:
        StateError: The chain does not reach that round.
        CharterError: The run has expired according to the newest charter in the folder.
    """
    from swarm.chain.position import ChainPosition, walk_stored_chain
    from swarm.chain.restarts import next_term
    from swarm.chain.run import Run
    from swarm.observer.restart_documents import listed_by_rollback
    from swarm.storage.documents import read_documents
    from swarm.storage.past_rounds import record_reader

    # Walk the records one at a time, because a long chain does not fit into memory.
    target = ChainPosition.genesis(Run(charter))
    last = target
    for last, _ in walk_stored_chain(Run(charter), record_reader(state)):
        if round_number is None or last.round <= round_number:
            target = last
    if round_number is not None and target.round != round_number:
        raise StateError(f"the records in {state} end at round {last.round}: round {round_number} is not among them")

    # Documents that no record carries yet count too. An amendment among them may have moved the run's end.
    documents = read_documents(Run(charter).rules, state)
    newest_rules = documents.newest_after(last.rules)
    check_not_expired(newest_rules.charter, unix_s())

    rollback: dict[str, int] = {}
    if target.round < last.round:
        rollback = rollback_fields(charter, undoes=last.round - target.round, epoch=last.rules.epoch)
    return _RestartPoint(
        round=target.round,
        record=target.digest.hex(),
        charter=target.rules.charter,
        next_term=next_term(Run(charter), last.voter_set.term),  # It is later than the term of any round.
        members=dict(target.voter_set.members),
        banned=_banned_peers(newest_rules, target, last),
        rollback=rollback,
        documents=listed_by_rollback(documents, target.rules),
    )


def _banned_peers(rules: Rules, target: "ChainPosition", last: "ChainPosition") -> frozenset[str]:
    """Return the peers whose votes would not count under these rules, after a restart from `target`."""
    # A volunteer issues its own passport, so a revocation names it both as the issuer and as the peer.
    banned: set[str] = {entry.peer for entry in rules.revoked.entries if entry.key == entry.peer}
    # A voter is banned if the rules now refuse the passport with which it last voted.
    banned |= last.voter_set.withdrawn(rules)
    banned |= target.voter_set.withdrawn(rules) - last.voter_set.peers
    return frozenset(banned)
