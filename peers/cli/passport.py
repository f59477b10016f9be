"""`tapestry passport` issues, revokes and checks passports as files. `tapestry admit` sends one to a waiting peer."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from peers.cli import arguments
from peers.cli.governing import CharterOption, DocumentsOption, read_rules
from peers.cli.output import JsonFlag, print_message, print_result
from swarm.charter import countries, epochs, proposal
from swarm.charter import passport as passports
from swarm.charter.admission import Reason, Refused
from swarm.charter.documents import read_document, write_document
from swarm.charter.epochs import Rules, revocation_signers
from swarm.charter.passport import SignedPassport
from swarm.charter.revocation import Revocation, SignedRevocation, describe_scope, revocation_digest
from swarm.clock import unix_s
from swarm.errors import CharterError, PassportError, UsageError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.text.escaping import shell_word

app = typer.Typer(help="Admit a peer to a run as one of a member's own, withdraw it, or check a passport.")

_CAUSES = {
    Reason.WRONG_RUN: "it is for another run than this charter's",
    Reason.WRONG_PEER: "it is for another peer",
    Reason.UNKNOWN_MEMBER: "the charter has no member of its name",
    Reason.BAD_SIGNATURE: "its member's signature does not hold",
    Reason.EXPIRED: "it has expired",
    Reason.NOT_YET_VALID: "it is not valid yet",
    Reason.WRONG_REGION: "the charter does not place its jurisdiction in its region",
    Reason.SELF_SIGNED: "the peer signed it itself, and this run does not admit volunteers",
    Reason.REVOKED: "it is revoked",
}
_ValidDays = Annotated[
    int | None, typer.Option(min=1, max=36_500, help="Days until the passport expires; as long as the run if left out.")
]


@app.command("revoke")
def revoke(
    file: Annotated[Path, typer.Argument(help="Where to write the revocation; one that exists is signed as well.")],
    charter: CharterOption,
    identity: Annotated[Path, typer.Option(help="Key file of a member in force.")],
    peer: Annotated[str | None, typer.Option(help="Peer id whose passports are withdrawn.")] = None,
    passport: Annotated[Path | None, typer.Option(help="The one passport that is withdrawn.")] = None,
    member: Annotated[
        str | None,
        typer.Option(help="Key id whose passports are withdrawn, all of them if --peer is left out; else your own."),
    ] = None,
    reason: Annotated[str, typer.Option(help="Why, in a sentence that every peer shows.")] = "",
    documents: DocumentsOption = None,
    json: JsonFlag = False,
) -> None:
    """Withdraw passports: from the next group on no peer lets them in.

    Your own need your signature only. Those of another member, or of a volunteer (its key is its peer id), need as many
    members as an amendment: each signs the same file with this command.
    """
    rules = read_rules(charter, documents)
    signer = Identity.load(identity)
    if signer.peer_id not in rules.voters:
        raise CharterError(f"{signer.peer_id} is not the key of a member in force")
    if file.exists():
        if peer or passport or member or reason:
            raise UsageError(f"{file} exists: to sign it give --identity only, to make another one another name")
        found = _revocations_in(file)
    else:
        arguments.require_new_file(file)
        found = [SignedRevocation(revocation=_made(rules.run_id, signer, peer, passport, member, reason))]
    signed = [proposal.add_signature(each, rules, signer) for each in found]
    write_document(file, b"".join(map(epochs.encode, signed)), CharterError)
    revocation, scopes = signed[0].revocation, ", ".join(describe_scope(each.revocation) for each in signed)
    valid = min(len(revocation_signers(each, rules.voters)) for each in signed)
    needed = 1 if all(each.revocation.key == signer.peer_id for each in signed) else rules.threshold
    step = f"put {file} into the STATE/governance of one peer; the others get it from there"
    if len(signed) > 1:  # a peer reads one document from each file
        step = f"a member runs `tapestry run sign INVITE --identity KEY {shell_word(file)}`"
    if peer and not (member or passport) and rules.charter.admits_volunteers:
        print_message(f"warning: --peer covers only passports that you issued. To ban a volunteer, use --member {peer}")
    print_result(
        {
            "file": str(file),
            "digest": revocation_digest(revocation),
            "key": revocation.key,
            "peer": revocation.peer,
            "passport": revocation.passport,
            "signatures": valid,
            "threshold": needed,
        },
        f"{scopes} withdrawn: {valid} valid signatures, {needed} needed\nnext: {step}",
        as_json=json,
    )


def _revocations_in(file: Path) -> list[SignedRevocation]:
    """`tapestry run ban` writes a line for each peer."""
    documents = proposal.decode(read_document(file, proposal.MAX_PROPOSAL_BYTES, CharterError))
    found = [each for each in documents if isinstance(each, SignedRevocation)]
    if len(found) < len(documents):
        raise CharterError(f"{file} is an amendment or a restart, not a revocation")
    return found


def _made(
    run: str, signer: Identity, peer: str | None, passport: Path | None, member: str | None, reason: str
) -> Revocation:
    if passport is not None:
        signed = passports.read(passport)
        if signed.signer == signed.payload.peer_id:  # a volunteer would sign itself another one
            return Revocation(run_id=run, key=signed.signer, peer=signed.signer, reason=reason)
        return Revocation(run_id=run, key=signed.signer, passport=passports.digest(signed), reason=reason)
    if peer is None and member is None:
        raise UsageError("say what is withdrawn: --peer, --passport or --member")
    key = signer.peer_id if member is None else arguments.parse_peer(member, "--member")
    whose = PeerId("") if peer is None else arguments.parse_peer(peer, "--peer")
    return Revocation(run_id=run, key=key, peer=whose, reason=reason)


@app.command("issue")
def issue(
    out: Annotated[Path, typer.Argument(help="Where to write the passport; must not exist yet.")],
    charter: CharterOption,
    identity: Annotated[Path, typer.Option(help="Key file of the member that owns the peer.")],
    peer: Annotated[str, typer.Option(help="Peer id of the peer that is admitted.")],
    jurisdiction: arguments.CountryOption,
    valid_days: _ValidDays = None,
    observer: Annotated[
        bool, typer.Option("--observer", help="For somebody who watches: it may take no part and see no update.")
    ] = False,
    documents: DocumentsOption = None,
    json: JsonFlag = False,
) -> None:
    """Sign a passport with a member's key: this peer is ours, and stands here."""
    arguments.require_new_file(out)
    rules = read_rules(charter, documents)
    member, peer_id = Identity.load(identity), arguments.parse_peer(peer, "--peer")
    signed = _issued(rules, member, peer_id, jurisdiction, valid_days, observer=observer)
    write_document(out, passports.encode(signed), PassportError)
    print_result(_document(signed) | {"file": str(out)}, f"{_line(signed)}, written to {out}", as_json=json)


def _issued(
    rules: Rules, member: Identity, peer: PeerId, country: str, days: int | None, *, observer: bool = False
) -> SignedPassport:
    code = countries.code_of(country, "--jurisdiction", rules.charter.jurisdictions)
    now_s, role = unix_s(), "observer" if observer else "peer"
    until_s = passports.RUN_END if days is None else now_s + days * arguments.DAY_S
    return passports.issue(member, rules.charter, peer, code, until_s, now_s, role, run=rules.run_id)


@app.command("verify")
def verify(
    file: Annotated[Path, typer.Argument(help="A passport file.")],
    charter: CharterOption,
    documents: DocumentsOption = None,
    json: JsonFlag = False,
) -> None:
    """Check a passport against a charter; exit 1 with the cause when the run would refuse it."""
    rules = read_rules(charter, documents)
    signed = passports.read(file)
    verdict = rules.admit(signed, signed.payload.peer_id, unix_s())
    if isinstance(verdict, Refused):
        raise PassportError(f"passport refused ({verdict.reason}): {_CAUSES[verdict.reason]}")
    print_result(_document(signed), f"valid: {_line(signed)}", as_json=json)


def _document(signed: SignedPassport) -> dict[str, Any]:
    payload: dict[str, Any] = msgspec.to_builtins(signed.payload)
    return payload | {"signer": signed.signer, "digest": passports.digest(signed), "valid": True}


def _line(signed: SignedPassport) -> str:
    payload = signed.payload
    what = "a peer" if payload.role == "peer" else "an observer"
    is_dated = payload.expires < passports.RUN_END
    until = datetime.fromtimestamp(payload.expires, UTC).date().isoformat() if is_dated else "the run ends"
    return (
        f"{payload.peer_id} is {what} of {payload.member} in {countries.format_country(payload.jurisdiction)}, "
        f"region {payload.region}, until {until}"
    )


def admit(
    peer: Annotated[str, typer.Argument(metavar="PEERID", help="What `tapestry join` shows on the waiting machine.")],
    identity: Annotated[Path, typer.Option(help="Key file of the member that answers for the peer.")],
    jurisdiction: arguments.CountryOption,
    invite: Annotated[str, typer.Option(help="The run's invite; the line that the waiting machine shows has it.")],
    valid_days: _ValidDays = None,
    as_json: JsonFlag = False,
) -> None:
    """Let a peer into a members' run as one of this member's own. It starts by itself; no file is sent.

    Signs the same passport as `tapestry passport issue`, and leaves it where the waiting peer asks for it.
    """
    from swarm.net.invite import decode

    found, peer_id = decode(invite), arguments.parse_peer(peer, "PEERID")
    countries.code_of(jurisdiction, "--jurisdiction")  # refused before the network starts

    import uvloop

    from peers.running.visiting import deliver_passport

    member = Identity.load(identity)
    signing = deliver_passport(found, lambda run: _issued(run.rules, member, peer_id, jurisdiction, valid_days))
    payload = uvloop.run(signing).payload
    document = {"peer_id": payload.peer_id, "member": payload.member, "region": payload.region}
    where = countries.format_country(payload.jurisdiction)
    text = f"{payload.peer_id} takes part as a peer of {payload.member} from now on, under the law of {where}"
    print_result(document | {"jurisdiction": payload.jurisdiction}, text, as_json=as_json)
