"""`tapestry run set`: members change the rate, the rounds, the text, the length or the admission of a run."""

import math
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from peers.cli import arguments
from peers.cli.output import JsonFlag
from peers.cli.run.enacting import describe_documents, enact, open_steering
from peers.cli.run.visit import InviteArgument, KeyOption, Outcome, Visit, check_member, visit_run
from peers.founding.corpora import parse_corpus_option
from peers.terminal.figures import format_count, format_size
from swarm.charter import proposal, rules
from swarm.charter.amendment import SignedAmendment, changes, format_reason
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Admission, Charter, Corpus
from swarm.charter.needs import with_needs
from swarm.clock import unix_s
from swarm.compat.charters import min_release, passports_end_s
from swarm.errors import CharterError, NetworkError, ProtocolError, UsageError
from swarm.versioning import serialization

if TYPE_CHECKING:
    from swarm.corpora.folder import CorpusFolder

_FASTEST = 16
"""The fastest machine makes so many times the charter's inner steps."""
_STEEP = 4
"""A rate that rises more than this at once gets a warning."""
_STEEPEST = 10
"""A rate above so many times the run's highest is refused: it is probably mistyped, and would ruin the model."""


@dataclass(frozen=True)
class NewCorpus:
    """A corpus on this machine that may be passed on."""

    folder: "CorpusFolder"
    entry: Corpus
    share: float | None
    """Of the mixture; None to go by its tokens."""


def read_corpus(typed: Path) -> NewCorpus:
    """Raises UsageError for a folder that is no corpus, and PolicyError for text that is not open."""
    from peers.data.progress import show_reading
    from peers.data.shards.sharing import describe_for_charter, open_for_serving

    corpus = parse_corpus_option(typed, "--corpus")
    with show_reading(corpus.folder) as progress:
        entry = describe_for_charter(corpus.folder, (), progress)
    return NewCorpus(open_for_serving(corpus.folder, [entry]), entry, corpus.share)


def with_corpus(charter: Charter, text: NewCorpus) -> Charter:
    """The charter with the corpus. The others keep their proportions.

    Raises:
        UsageError: it has other tokens than the run, or a name or share that cannot be.
        PolicyError: the charter does not accept its licence.
    """
    from peers.data.shards.manifest import read_manifest
    from peers.data.shards.sharing import require_open

    folder, entry, old = text.folder.path, text.entry, charter.data.corpora
    packed = read_manifest(folder)
    if not charter.model.tokenizer_digest:
        raise UsageError("--corpus: this run has no tokenizer, so it cannot provide text: peers bring their own")
    if packed.tokenizer != charter.model.tokenizer_digest:
        raise UsageError(
            f"{folder} has other tokens than the run: pack its text again with "
            "`tapestry corpus pack --tokenizer MODEL`, where MODEL is a folder from `tapestry export`"
        )
    require_open(folder, packed, charter.data.licences)
    others = [each for each in old if each.digest != entry.digest]
    if len(others) < len(old) and text.share is None:
        return charter
    if any(each.name.casefold() == entry.name.casefold() for each in others):
        raise UsageError(
            f"the run has another corpus called {entry.name}: pack this text into a folder of another name"
        )
    tokens = sum(each.tokens for each in others)
    if text.share is None and old and not old[0].share:
        return replace(charter, data=replace(charter.data, corpora=(*others, entry)))  # all shards are one set
    share = text.share or entry.tokens / (tokens + entry.tokens)
    if others and share == 1:
        raise UsageError("--corpus: a share of 100% leaves none for the run's other text: give less")
    weights = [each.share or each.tokens / tokens for each in others]
    mixed = [replace(each, share=(1 - share) * part / sum(weights)) for each, part in zip(others, weights, strict=True)]
    return replace(
        charter, data=replace(charter.data, corpora=(*mixed, replace(entry, share=share if others else 1.0)))
    )


async def upload_corpus(
    at: Visit, text: NewCorpus, rules: Rules, amendment: SignedAmendment | None, outcome: Outcome
) -> None:
    """Sends the corpus to the members' auxiliary peers. Without an amendment, the charter in force names it.

    Raises:
        NetworkError: none of them has taken it.
    """
    from swarm.corpora.uploading import upload
    from swarm.net.transport import StreamLostError

    entrance, entry = at.entrance, text.entry
    document = b"" if amendment is None else proposal.encode(proposal.add_signature(amendment, rules, at.key))
    hosts = at.servers
    if not hosts and rules.charter.training.due != "seconds":  # scripts of such runs copy the text themselves
        outcome.add("this run has no auxiliary peers: copy the text to its server, and give it to `bootstrap` there")
        return
    await entrance.dial(hosts)
    faults: list[str] = []
    for host in hosts:

        def tell(done_bytes: int, host: str = host) -> None:
            at.say(
                f"sending {entry.name} to …{host[-8:]}: {done_bytes / entry.bytes:.0%} of {format_size(entry.bytes)}"
            )

        try:
            await upload(entrance.caller, host, text.folder, document, tell)
        except (StreamLostError, ProtocolError) as error:
            faults.append(f"…{host[-8:]} has not taken the text: {error}")
    if len(faults) == len(hosts):
        cause = faults[0] if faults else "no auxiliary peer of a member is online to take the text"
        raise NetworkError(f"{cause}. The run is unchanged; the same command goes on with the files that are missing")
    taken = len(hosts) - len(faults)
    outcome.add(
        *faults, f"{entry.name}, {format_size(entry.bytes)}, is on {format_count(taken, 'auxiliary peer')}", hosts=taken
    )


@dataclass(frozen=True, kw_only=True)
class SetOptions:
    """The typed values; None leaves one as it is."""

    inner_lr: float | None = None
    round_seconds: float | None = None
    tokens: int | None = None
    days: int | None = None
    closed: bool | None = None
    text: NewCorpus | None = None


def set_(
    invite: InviteArgument,
    identity: KeyOption,
    inner_lr: Annotated[
        float | None, typer.Option(metavar="X", min=0, max=rules.MAX_RATE, help="Peak learning rate.")
    ] = None,
    round_seconds: Annotated[
        float | None,
        typer.Option(metavar="S", min=rules.MIN_ROUND_S, max=rules.MAX_ROUND_S, help="Least time between rounds."),
    ] = None,
    corpus: Annotated[
        list[Path] | None,
        typer.Option(metavar="DIR[=SHARE]", help="More text, packed with the run's tokenizer. Not repeatable."),
    ] = None,
    tokens: Annotated[
        str | None, typer.Option(metavar="N", help="Planned tokens of the whole run, such as 30B.")
    ] = None,
    days: Annotated[int | None, typer.Option(metavar="N", min=1, max=36_500, help="Days to add to the run.")] = None,
    closed: Annotated[
        bool | None, typer.Option("--closed/--open", help="Shut all volunteers out, or let them in again.")
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Change a run that goes on. Shows the old and new values, and waits until a record carries them."""
    for option, number in (("--inner-lr", inner_lr), ("--round-seconds", round_seconds)):
        if number is not None and (math.isnan(number) or number <= 0):
            raise UsageError(f"{option} takes a number above 0")
    if corpus and len(corpus) > 1:
        raise UsageError("give one --corpus, and the next one in a second command")
    wanted = SetOptions(
        inner_lr=inner_lr,
        round_seconds=round_seconds,
        tokens=None if tokens is None else arguments.parse_count(tokens, "--tokens", rules.MAX_RUN_TOKENS),
        days=days,
        closed=closed,
        text=read_corpus(corpus[0]) if corpus else None,
    )
    if wanted == SetOptions():
        raise UsageError("say what to change: --inner-lr, --round-seconds, --corpus, --tokens, --days or --closed")
    visit_run(invite, identity, check_member, partial(set_values, wanted)).show(as_json=as_json)


async def set_values(wanted: SetOptions, at: Visit) -> Outcome:
    """Raises CharterError for a change that the run's peers would refuse, and UsageError for a harmful one."""
    steering = await open_steering(at)
    before = steering.rules
    old, charter = before.charter, amend_charter(before.charter, wanted)
    found = changes(old, charter)
    if not found:
        outcome = Outcome({"run_id": before.run_id, "changes": {}, "in_force": True}, ["that is in force already"])
        if wanted.text is not None:  # a server may have lost it
            await upload_corpus(at, wanted.text, before, None, outcome)
        return outcome
    _check_rate(charter.training.inner_lr, before)
    if charter.lr_decay.tokens != old.lr_decay.tokens and charter.lr_decay.tokens <= (had := steering.tokens()):
        raise UsageError(
            f"--tokens counts the whole run, and {had:,} are on record already: give more, "
            "or end the run with `tapestry run finish`"
        )
    amendment = proposal.next_epoch(before, charter, format_reason(found))
    outcome = describe_documents([amendment], before)
    if wanted.text is not None:
        await upload_corpus(at, wanted.text, before, amendment, outcome)
    await enact(at, steering, [amendment], outcome)
    if (old.training.inner_lr, old.lr_decay) != (charter.training.inner_lr, charter.lr_decay):
        outcome.add("built-in trainers take the new rate with the base of that round; warm-up and decay still apply")
    if charter.training.inner_lr > _STEEP * old.training.inner_lr:
        outcome.add("so steep a rise can ruin the model: watch the held-out loss; `tapestry run rollback` goes back")
    if passports_end_s(old, charter.run.expires) < charter.run.expires:
        outcome.add("members' passports keep their old end: `tapestry admit` issues new ones")
    if old.admits_volunteers and not charter.admits_volunteers:
        outcome.add("all volunteers end. `tapestry join` then shows each the `tapestry admit` line to send you")
    return outcome


def amend_charter(charter: Charter, wanted: SetOptions) -> Charter:
    """The charter with the wanted values. Raises CharterError if its release cannot take them."""
    if wanted.round_seconds is not None and charter.training.due != "seconds":
        raise CharterError(
            f"--round-seconds: this run's rounds are due after {charter.training.due}, and no amendment changes that "
            "rule: `tapestry export` the model, and go on with `tapestry found --adopt`"
        )
    if wanted.inner_lr is not None:
        charter = _with_rate(charter, wanted.inner_lr)
    if wanted.round_seconds is not None:
        charter = replace(charter, training=replace(charter.training, round_seconds=wanted.round_seconds))
    if wanted.tokens is not None:
        charter = _readable(replace(charter, lr_decay=replace(charter.lr_decay, tokens=wanted.tokens)), "--tokens")
    if wanted.days is not None:
        expires = max(charter.run.expires, int(unix_s())) + wanted.days * arguments.DAY_S
        charter = replace(charter, run=replace(charter.run, expires=expires))
    if wanted.closed is not None and wanted.closed == charter.admits_volunteers:
        charter = replace(charter, admission=Admission(kind="member" if wanted.closed else "mixed"))
    if wanted.text is not None:
        charter = _readable(with_corpus(charter, wanted.text), "--corpus")
    return charter


def _check_rate(rate: float, before: Rules) -> None:
    """Raises UsageError. All epochs count, so that a rate that was set far too low can be set right at once."""
    highest, earlier = 0.0, before
    while earlier is not None:
        highest, earlier = max(highest, earlier.charter.training.inner_lr), earlier.before
    if rate > (most := float(f"{_STEEPEST * highest:g}")):
        raise UsageError(
            f"--inner-lr {rate:g} would probably ruin the model: the run's highest rate so far is {highest:g}. "
            f"Give at most {most:g}, and watch the held-out loss before the next rise"
        )


def _with_rate(charter: Charter, rate: float) -> Charter:
    """An Adam step moves a weight by about its rate. A tight norm bound must rise too, or honest updates fail."""
    training, bound = charter.training, charter.reduce.max_rms
    raised = min(bound * rate / training.inner_lr, rate * training.inner_steps * _FASTEST)
    reduce = replace(charter.reduce, max_rms=max(bound, raised))
    return replace(charter, training=replace(training, inner_lr=rate), reduce=reduce)


def _readable(charter: Charter, option: str) -> Charter:
    """Raises CharterError if the oldest release that the run admits could not read the charter."""
    admitted, needed = (
        min_release(charter) or serialization.FIRST_RELEASE,
        with_needs(charter).needs or serialization.FIRST_RELEASE,
    )
    if serialization.is_newer(needed, admitted):
        raise CharterError(
            f"{option} needs peers of release {needed}, and this run admits those of {admitted}: "
            "`tapestry export` the model, and go on with `tapestry found --adopt`"
        )
    return charter
