"""`tapestry charter restart`: founders give a run a new electorate when its majority is lost for good."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from peers.cli import arguments
from peers.cli.governing import CharterOption
from peers.cli.output import JsonFlag, print_result
from swarm.charter import files
from swarm.charter import restart as restarts
from swarm.charter.documents import read_document, write_document
from swarm.charter.epochs import Rules
from swarm.charter.holdings import newest_of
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

app = typer.Typer(help="Give a run a new electorate when the majority of its old one is lost for good.")

File = Annotated[Path, typer.Argument(help="A restart document.")]


@app.command("new")
def new(
    out: Annotated[Path, typer.Argument(help="Where to write the document; must not exist yet.")],
    charter: CharterOption,
    peer: Annotated[
        list[str],
        typer.Option(
            help="PEERID or MEMBER=PEERID that votes on the next round; --state knows the members. Repeat for each."
        ),
    ],
    state: Annotated[
        Path | None,
        typer.Option(help="State folder of a surviving peer: its last record, or that of --round, is gone on from."),
    ] = None,
    round_number: Annotated[
        int | None, typer.Option("--round", min=0, help="The last round that counts; all after it are taken back.")
    ] = None,
    record: Annotated[
        str, typer.Option(help="Without --state: the hex digest of that round's record; none for round 0.")
    ] = "",
    witness: Annotated[
        list[str] | None, typer.Option(help="Peer id that votes but never reduces; the charter's no longer do.")
    ] = None,
    term: Annotated[
        int | None, typer.Option(min=1, help="Number of this restart; one more than the last one's if left out.")
    ] = None,
    json: JsonFlag = False,
) -> None:
    """Write an unsigned restart: the last record, the new electorate, the next term."""
    arguments.require_new_file(out)
    rules = verify_charter(files.read(charter))
    if state is None and round_number is None:
        raise UsageError("give --state, --round, or both")
    known: dict[PeerId, str] = {}
    in_force, banned, taken_back = rules, set[str](), dict[str, int]()
    if state is not None:
        mark, last, newest, usual_term = _marks(rules, arguments.require_existing(state, "--state"), round_number)
        banned = {entry.peer for entry in newest.revoked.entries if entry.key == entry.peer}
        banned |= last.voter_set.withdrawn(newest) | (mark.voter_set.withdrawn(newest) - last.voter_set.peers)
        if mark.round < last.round:
            taken_back = rollback_fields(rules, undoes=last.round - mark.round, epoch=last.rules.epoch)
        number, digest = mark.round, mark.digest.hex()
        known, in_force = dict(mark.voter_set.members), mark.rules.charter
    else:
        number, digest, usual_term = round_number or 0, record, 1
    electors = [arguments.parse_voting_peer(text, "--peer") for text in peer]
    document = restarts.new_restart(
        rules,
        term=term or usual_term,
        round_number=number,
        record=digest,
        voting_peers=[(name or known.get(one, ""), one) for name, one in electors],
        witnesses=[arguments.parse_peer(text, "--witness") for text in witness or []],
    )
    check_voter_members("--peer", document.peers, document.members, in_force)
    if named := sorted(banned.intersection(document.peers)):
        raise UsageError(f"--peer {named[0]} is banned, so its vote would not count: name another peer")
    write_document(out, restarts.encode(SignedRestart(restart=replace(document, **taken_back))), CharterError)
    if doubt := _doubt(state, number):
        print(f"warning: {doubt}. If no peer has that state, all peers wait for ever", file=sys.stderr)
    needed, founders = rules.founders.threshold, len(rules.founders.keys)
    print_result(
        {"file": str(out), **restart_fields(document)},
        f"restart of term {document.term} after round {number} in {out}\n"
        f"next: {needed} of {founders} founders run `tapestry charter restart sign {shell_word(out)} "
        f"--charter {shell_word(charter)} --identity KEY`, and one surviving peer is started again with "
        "`tapestry join --restart`",
        as_json=json,
    )


@app.command("sign")
def sign(
    file: File,
    charter: CharterOption,
    identity: Annotated[Path, typer.Option(help="Key file of a founder.")],
    json: JsonFlag = False,
) -> None:
    """Add a founder's signature to a restart."""
    rules = verify_charter(files.read(charter))
    signed = restarts.sign_restart(_read(file), rules, Identity.load(identity))
    write_document(file, restarts.encode(signed), CharterError)
    valid, needed = len(restarts.valid_signers(signed)), rules.founders.threshold
    print_result(
        {"term": signed.restart.term, "signatures": valid, "threshold": needed},
        f"signed: {valid} valid signatures, {needed} needed",
        as_json=json,
    )


@app.command("verify")
def verify(file: File, charter: CharterOption, json: JsonFlag = False) -> None:
    """Print what a valid restart does; exit 1 with the cause of an invalid one."""
    restart = restarts.verify_restart(_read(file), verify_charter(files.read(charter)))
    print_result(
        {"valid": True, **restart_fields(restart), "peers": list(restart.peers), "witnesses": list(restart.witnesses)},
        f"term {restart.term} of run {restart.run_id}: after round {restart.round}, "
        f"{len(restart.peers)} peers and {len(restart.witnesses)} witnesses vote",
        as_json=json,
    )


def restart_fields(restart: restarts.Restart) -> dict[str, object]:
    return {"run_id": restart.run_id, "term": restart.term, "round": restart.round, "record": restart.record}


def _read(file: Path) -> SignedRestart:
    return restarts.decode(read_document(file, restarts.MAX_RESTART_BYTES, CharterError))


def _doubt(state: Path | None, round_number: int) -> str:
    """Why the state after a round may be gone; empty if the folder has it. A bootstrap node keeps state 0."""
    from swarm.storage.past_rounds import restorable

    if not round_number:
        return ""
    if state is None:
        return f"without --state, nothing shows that round {round_number} can be restored"
    reached, _ = restorable([state], round_number) or (0, state)
    if reached == round_number:
        return ""
    return f"{state} cannot restore round {round_number}; the nearest earlier one is --round {reached}"


def _marks(rules: Charter, state: Path, round_number: int | None) -> "tuple[ChainPosition, ChainPosition, Rules, int]":
    """Verifies the chain in a state folder from the charter on. Returns the point after a round (None: the last one).

    Also returns the chain's end, the newest rules, and the next term, which is later than that of any round. Raises
    CharterError if the run is over by the newest charter in the folder, since an amendment may have moved its end.
    """
    from swarm.chain.position import ChainPosition, walk_stored_chain
    from swarm.chain.restarts import next_term
    from swarm.chain.run import Run
    from swarm.storage.documents import DocumentStore
    from swarm.storage.past_rounds import record_reader
    from swarm.storage.store import DiskStore

    last = found = ChainPosition.genesis(Run(rules))
    for last, _ in walk_stored_chain(
        Run(rules), record_reader(state)
    ):  # one at a time: a long chain does not fit into memory
        if round_number is None or last.round <= round_number:
            found = last
    if round_number is not None and found.round != round_number:
        raise StateError(f"the records in {state} end at round {last.round}: round {round_number} is not among them")
    document_store = DocumentStore(DiskStore(state, read_only=True), lambda event: None)
    if (state / "governance").is_dir():
        document_store.look(last.rules)
    newest = newest_of(last.rules, document_store.held)
    check_not_expired(newest.charter, unix_s())
    return found, last, newest, next_term(Run(rules), last.voter_set.term)
