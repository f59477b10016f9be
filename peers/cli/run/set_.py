"""`tapestry run set`: members change the rate, the rounds, the text, the length, the admission or the safeguards."""

import math
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from peers.cli import arguments
from peers.cli.output import JsonFlag
from peers.cli.run.access import InviteArgument, KeyOption, find_access
from peers.cli.run.enacting import describe_documents, enact, open_steering
from peers.cli.run.visit import Outcome, Visit, check_member, visit_run
from peers.founding.claims import with_member_cap
from peers.founding.corpora import REPLAY_SHARE, parse_corpus_option
from peers.founding.faults import with_faults
from peers.founding.masking_groups import with_counted_members, with_masking_groups, with_wide_ranges
from peers.terminal.figures import format_count, format_size
from swarm.charter import proposal, rules
from swarm.charter.amendment import SignedAmendment, changes
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Admission, Charter, Corpus, NoFloor, QualityVotes
from swarm.charter.revocation import NO_RETRACTIONS, Retractions
from swarm.charter.wording import format_reason
from swarm.clock import unix_s
from swarm.compat.charters import passports_end_s, with_ordered_log
from swarm.errors import CharterError, NetworkError, ProtocolError, UsageError
from swarm.node.training.short_updates import min_update_steps

if TYPE_CHECKING:
    from swarm.corpora.folder import CorpusFolder

_FASTEST_PEER_FACTOR = 16
"""The fastest machine is assumed to make this many times the charter's inner steps."""
_STEEP_RISE_FACTOR = 4
"""A rate that rises by more than this factor at once gets a warning."""
_MAX_RISE_FACTOR = 10
"""A rate above this many times the run's highest is refused: it is probably mistyped, and would ruin the model."""


@dataclass(frozen=True)
class NewCorpus:
    """A corpus on this machine that may be passed on."""

    folder: "CorpusFolder"
    entry: Corpus
    """Its entry for the charter."""
    share: float | None
    """Its fraction of the training mixture, or None for a fraction in proportion to its tokens."""


def read_corpus(typed: Path, option: str = "--corpus") -> NewCorpus:
    """Read the corpus of `--corpus DIR[=SHARE]`, or of the option `--replay`.

    Raises:
        UsageError: The folder is not a corpus.
        PolicyError: Its text is not open.
    """
    from peers.data.progress import show_reading
    from peers.data.shards.sharing import describe_for_charter, open_for_serving

    is_replay = option == "--replay"
    corpus = parse_corpus_option(typed, option, REPLAY_SHARE if is_replay else None)
    with show_reading(corpus.folder) as progress:
        entry = describe_for_charter(corpus.folder, (), progress)
    return NewCorpus(open_for_serving(corpus.folder, [entry]), replace(entry, replay=is_replay), corpus.share)


def with_corpus(charter: Charter, text: NewCorpus) -> Charter:
    """Return the charter with a new corpus, or with a new share for one that it has. The others keep their proportions.

    The replay corpus keeps its share, which peers with text of their own use too, unless a new one replaces it.

    Raises:
        UsageError: The corpus has other tokens than the run, or an impossible name, share or role.
        PolicyError: The charter does not accept its licence.
    """
    from peers.data.shards.manifest import read_manifest
    from peers.data.shards.sharing import require_open

    folder = text.folder.path
    packed = read_manifest(folder)
    if not charter.model.tokenizer_digest:
        raise UsageError("this run has no tokenizer, so it cannot provide text: peers bring their own")
    if packed.tokenizer != charter.model.tokenizer_digest:
        raise UsageError(
            f"{folder} has other tokens than the run: pack its text again with "
            "`tapestry corpus pack --tokenizer MODEL`, where MODEL is a folder from `tapestry export`"
        )
    require_open(folder, packed, charter.data.licences)

    entry = text.entry
    current = charter.data.corpora
    others = [corpus for corpus in current if corpus.digest != entry.digest]
    is_in_run = len(others) < len(current)
    if is_in_run and text.share is None:
        return charter
    replay = charter.data.replay
    if replay is not None and replay.digest == entry.digest:
        entry = replace(entry, replay=True)
    if entry.replay:
        others = [corpus for corpus in others if not corpus.replay]
    if entry.replay and charter.data.main_corpora and not others:
        raise UsageError(
            f"{entry.name} is the only text of peers that bring none, and replay alone would end them: give --replay "
            "other text, or add a --corpus first"
        )
    if any(corpus.name.casefold() == entry.name.casefold() for corpus in others):
        raise UsageError(
            f"the run has another corpus called {entry.name}: pack this text into a folder of another name"
        )

    if text.share is None and current and not current[0].share:
        corpora = (*others, entry)  # The run has no shares, and treats the shards of all corpora as one set.
    else:
        corpora = _mix_in(entry, text.share, others)
    return replace(charter, data=replace(charter.data, corpora=corpora))


def _mix_in(entry: Corpus, share: float | None, others: list[Corpus]) -> tuple[Corpus, ...]:
    """Return all corpora with shares: the new one as typed or by its tokens, and the others scaled to fill the rest."""
    replay = [corpus for corpus in others if corpus.replay]
    others = [corpus for corpus in others if not corpus.replay]
    free_share = 1 - sum(corpus.share for corpus in replay)
    if not others and not entry.replay:
        return (*replay, replace(entry, share=free_share))

    other_tokens = sum(corpus.tokens for corpus in others)
    if not share:
        share = free_share * entry.tokens / (other_tokens + entry.tokens)
    if share >= free_share:
        raise UsageError(f"a share of {share:.0%} for {entry.name} leaves none for the run's other text: give less")

    weights = [corpus.share or corpus.tokens / other_tokens for corpus in others]
    scaled = [
        replace(corpus, share=(free_share - share) * weight / sum(weights))
        for corpus, weight in zip(others, weights, strict=True)
    ]
    return (*scaled, *replay, replace(entry, share=share))


def _has_auxiliary_server(charter: Charter) -> bool:
    """Return whether the run is sure to have a server that takes uploads. A consortium's server only lets peers in."""
    is_consortium = len(set(charter.genesis.members)) > 1
    return charter.training.due == "seconds" and not is_consortium


async def upload_corpus(
    visit: Visit, text: NewCorpus, rules: Rules, amendment: SignedAmendment | None, outcome: Outcome
) -> None:
    """Send the corpus to the members' auxiliary peers. Without an amendment, the charter in force must name it.

    Raises:
        NetworkError: None of them has taken it.
    """
    from swarm.corpora.uploading import upload
    from swarm.net.transport import StreamLostError

    document = b"" if amendment is None else proposal.encode(proposal.add_signature(amendment, rules, visit.key))
    hosts = visit.servers
    if not hosts and not _has_auxiliary_server(rules.charter):
        outcome.add(
            "this run has no auxiliary peers: copy the text to its server. Once the change is in force, restart "
            "`bootstrap` there with --corpus DIR"
        )
        return

    entry = text.entry

    def report_progress(host: str, sent_bytes: int) -> None:
        size = format_size(entry.bytes)
        visit.report(f"sending {entry.name} to …{host[-8:]}: {sent_bytes / entry.bytes:.0%} of {size}")

    await visit.entrance.dial(hosts)
    failures: list[str] = []
    for host in hosts:
        try:
            await upload(visit.entrance.caller, host, text.folder, document, partial(report_progress, host))
        except (StreamLostError, ProtocolError) as error:
            failures.append(f"…{host[-8:]} has not taken the text: {error}")

    successes = len(hosts) - len(failures)
    if not successes:
        cause = failures[0] if failures else "no auxiliary peer of a member is online to take the text"
        raise NetworkError(f"{cause}. The run is unchanged; the same command resumes with the files that are missing")
    size = format_size(entry.bytes)
    outcome.add(*failures, f"{entry.name}, {size}, is on {format_count(successes, 'auxiliary peer')}", hosts=successes)


@dataclass(frozen=True, kw_only=True)
class SetOptions:
    """The changes that the user has typed. None leaves a value as it is."""

    inner_lr: float | None = None
    round_seconds: float | None = None
    tokens: int | None = None
    round_tokens: int | None = None
    days: int | None = None
    closed: bool | None = None
    is_public: bool = False
    """Whether to admit volunteers without a vote. With `closed=False` instead, they may vote."""
    text: NewCorpus | None = None
    faults: int | None = None
    masks_in_groups: bool = False
    counts_members: bool = False
    stops_waiting: bool = False
    votes: bool | None = None
    """Whether the members vote on the held-out loss."""
    page: str | None = None
    adopts_log: bool = False
    widens_ranges: bool = False


def set_(
    invite: InviteArgument = None,
    identity: KeyOption = None,
    inner_lr: Annotated[
        float | None, typer.Option(metavar="X", ge=0, le=rules.MAX_RATE, description="Peak learning rate.")
    ] = None,
    round_seconds: Annotated[
        float | None,
        typer.Option(
            metavar="S", ge=rules.MIN_ROUND_S, le=rules.MAX_ROUND_S, description="Minimum time between rounds."
        ),
    ] = None,
    corpus: Annotated[
        list[Path] | None,
        typer.Option(metavar="DIR[=SHARE]", description="More text, packed with the run's tokenizer. Not repeatable."),
    ] = None,
    replay: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR[=SHARE]", description="Add or replace the general text that all peers mix in, at 25%."
        ),
    ] = None,
    tokens: Annotated[
        str | None, typer.Option(metavar="N", description="Planned tokens of the whole run, such as 30B.")
    ] = None,
    round_tokens: Annotated[
        str | None,
        typer.Option(metavar="N", description="Planned tokens of one round, which counts up to four times as many."),
    ] = None,
    days: Annotated[
        int | None, typer.Option(metavar="N", ge=1, le=36_500, description="Days to add to the run.")
    ] = None,
    closed: Annotated[
        bool | None, typer.Option("--closed/--open", description="Shut all volunteers out, or let them join and vote.")
    ] = None,
    public: Annotated[
        bool, typer.Option("--public", description="Let volunteers join, but only admitted peers vote and lead.")
    ] = False,
    faults: Annotated[
        int | None,
        typer.Option(
            metavar="F",
            ge=0,
            le=rules.MAX_FAULTS,
            description="Dishonest members to tolerate, which takes 3F + 1 votes. "
            "Any value, even 0, turns on verified means.",
        ),
    ] = None,
    mask_in_groups: Annotated[
        bool,
        typer.Option(
            "--mask-in-groups", description="Secure sums take one byte, and survive dropouts. Verifies the means."
        ),
    ] = False,
    count_members: Annotated[
        bool,
        typer.Option(
            "--count-members", description="In secure sums, a member counts once, however many peers it runs."
        ),
    ] = False,
    no_wait: Annotated[
        bool, typer.Option("--no-wait", description="Trainers continue during secure sums. This cannot be undone.")
    ] = False,
    votes: Annotated[
        bool | None,
        typer.Option("--votes/--no-votes", description="Members vote on the held-out loss of each new base."),
    ] = None,
    page: Annotated[str | None, typer.Option(metavar="URL", description="Address of the run's public page.")] = None,
    ordered_log: Annotated[
        bool,
        typer.Option("--ordered-log", description="An earlier run adopts the log of decisions, which needs 0.12."),
    ] = False,
    widen_ranges: Annotated[
        bool,
        typer.Option("--widen-ranges", description="Secure sums leave room for weights that only one member trains."),
    ] = False,
    as_json: JsonFlag = False,
) -> None:
    """Change a running run. Shows the old and new values, and waits until a record carries them."""
    for option, number in (("--inner-lr", inner_lr), ("--round-seconds", round_seconds)):
        if number is not None and (math.isnan(number) or number <= 0):
            raise UsageError(f"{option} takes a number above 0")
    texts = [(path, "--corpus") for path in corpus or ()]
    if replay is not None:
        texts.append((replay, "--replay"))
    if len(texts) > 1:
        raise UsageError("give one --corpus or --replay, and the next one in a second command")
    if public and closed is not None:
        raise UsageError("give only one of --closed, --open and --public")
    wanted = SetOptions(
        inner_lr=inner_lr,
        round_seconds=round_seconds,
        tokens=_parse_tokens(tokens, "--tokens"),
        round_tokens=_parse_tokens(round_tokens, "--round-tokens"),
        days=days,
        closed=closed,
        is_public=public,
        text=read_corpus(*texts[0]) if texts else None,
        faults=faults,
        masks_in_groups=mask_in_groups,
        counts_members=count_members,
        stops_waiting=no_wait,
        votes=votes,
        page=page,
        adopts_log=ordered_log,
        widens_ranges=widen_ranges,
    )
    if wanted == SetOptions():
        raise UsageError(
            "say what to change: --inner-lr, --round-seconds, --corpus, --replay, --tokens, --round-tokens, --days, "
            "--faults, --mask-in-groups, --count-members, --widen-ranges, --no-wait, --votes, --page, --ordered-log, "
            "--public or --closed"
        )
    invite, identity = find_access(invite, identity, check_member)
    visit_run(invite, identity, check_member, partial(set_values, wanted)).show(as_json=as_json)


def _parse_tokens(text: str | None, option: str) -> int | None:
    return None if text is None else arguments.parse_count(text, option, rules.MAX_RUN_TOKENS)


async def set_values(wanted: SetOptions, visit: Visit) -> Outcome:
    """Amend the run's charter with the wanted values, and upload a new corpus first.

    Raises:
        CharterError: The run's peers would refuse the change.
        UsageError: The change would be harmful.
    """
    steering = await open_steering(visit)
    current_rules = steering.rules
    old = current_rules.charter
    new = amend_charter(old, wanted, current_rules.revoked)
    differences = changes(old, new)
    if not differences:
        fields: dict[str, object] = {"run_id": current_rules.run_id, "changes": {}, "in_force": True}
        outcome = Outcome(fields, ["that is in force already"])
        if wanted.text is not None:  # a server may have lost it
            await upload_corpus(visit, wanted.text, current_rules, None, outcome)
        return outcome

    _check_rate(new.training.inner_lr, current_rules)
    if new.is_public and old.volunteers_may_vote and not visit.dialable_admitted_peers:
        raise UsageError(
            "--public would stop the run, because no admitted peer with an open port is online: start the server, or "
            "admit such a volunteer with `tapestry run trust`"
        )
    if new.lr_decay.tokens != old.lr_decay.tokens:
        trained_tokens = steering.tokens()
        if new.lr_decay.tokens <= trained_tokens:
            raise UsageError(
                f"--tokens counts the whole run, and {trained_tokens:,} are on record already: give more, "
                "or end the run with `tapestry run finish`"
            )

    amendment = proposal.next_epoch(current_rules, new, format_reason(differences))
    outcome = describe_documents([amendment], current_rules)
    if wanted.text is not None:
        await upload_corpus(visit, wanted.text, current_rules, amendment, outcome)
    is_text_unused = wanted.text is not None and new.lr_decay.tokens == old.lr_decay.tokens and steering.is_resting()
    await enact(visit, steering, [amendment], outcome)

    if is_text_unused:
        outcome.add(
            f"warning: the run rests. To train on this text, plan more than its {new.lr_decay.tokens:,} tokens with "
            "`tapestry run set --tokens N`"
        )
    if old.training.inner_lr != new.training.inner_lr or old.lr_decay != new.lr_decay:
        outcome.add("built-in trainers take the new rate with the base of that round; warm-up and decay still apply")
    if new.training.inner_lr > _STEEP_RISE_FACTOR * old.training.inner_lr:
        outcome.add("so steep a rise can ruin the model: watch the held-out loss; `tapestry run rollback` goes back")
    min_steps = min_update_steps(new, round_number=new.training.fragments)  # earlier rounds need fewer
    old_min_steps = min_update_steps(old, round_number=old.training.fragments) if old.leaves_out_slow_members else 0
    if new.leaves_out_slow_members and min_steps > old_min_steps:
        outcome.add(
            f"a secure sum now takes only updates of at least {min_steps:,} steps. If members make fewer in a pass, "
            "they skip rounds: raise --round-seconds"
        )
    if passports_end_s(old, new.run.expires) < new.run.expires:
        outcome.add("members' passports keep their old end: `tapestry admit` issues new ones")
    if old.admits_volunteers and not new.admits_volunteers:
        outcome.add("all volunteers end. `tapestry join` then shows each the `tapestry admit` line to send you")
    if new.is_public and not old.is_public:
        outcome.add(
            "only admitted peers vote and lead from now on, and `tapestry run trust` admits a volunteer. With fewer "
            "than three of them, two with an open port, rounds pause while the server is down"
        )
    if new.admits_volunteers and new.admission != old.admission and not new.weights.audited:
        outcome.add(
            "warning: this run has no spot checks, so nothing caps the weight of volunteers. A run has them if it is "
            "founded with --public and a corpus"
        )
    if new.volunteers_may_vote and old.admission.volunteers == "train":
        outcome.add("warning: strangers can become voters again. If the invite is public, use --public instead")
    return outcome


def amend_charter(charter: Charter, wanted: SetOptions, revoked: Retractions = NO_RETRACTIONS) -> Charter:
    """Return the charter with the wanted values, or raise a `CharterError` if this run cannot take them."""
    if wanted.round_seconds is not None and charter.training.due != "seconds":
        raise CharterError(
            f"--round-seconds: this run's rounds are due after {charter.training.due}, and no amendment changes that "
            "rule: `tapestry export` the model, and continue with `tapestry found --adopt`"
        )

    if wanted.inner_lr is not None:
        charter = with_rate(charter, wanted.inner_lr)
    if wanted.round_seconds is not None:
        charter = _with_round_seconds(charter, wanted.round_seconds)
    if wanted.stops_waiting:
        charter = replace(charter, training=replace(charter.training, waits=False))
    if wanted.tokens is not None:
        charter = replace(charter, lr_decay=replace(charter.lr_decay, tokens=wanted.tokens))
    if wanted.page is not None:
        charter = replace(charter, run=replace(charter.run, page=wanted.page.strip()))
    if wanted.adopts_log:
        charter = with_ordered_log(charter)
    if wanted.widens_ranges:
        charter = with_wide_ranges(charter, charter.training.inner_steps)
    if wanted.days is not None:
        expires = max(charter.run.expires, int(unix_s())) + wanted.days * arguments.DAY_S
        charter = replace(charter, run=replace(charter.run, expires=expires))

    charter = replace(charter, admission=_amend_admission(charter.admission, wanted))
    if wanted.text is not None:
        charter = with_corpus(charter, wanted.text)
    if wanted.faults is not None:  # This comes after the admission, because volunteers have a vote.
        charter = with_faults(charter, wanted.faults, revoked)
    if wanted.faults:
        charter = with_member_cap(charter)
    if wanted.masks_in_groups:
        charter = with_masking_groups(charter)
    if wanted.counts_members:
        charter = with_counted_members(charter)
        if not charter.masks_in_groups:
            raise CharterError("only secure sums in groups can count members: add --mask-in-groups")
    if wanted.votes is not None:
        charter = _with_votes(charter, has_votes=wanted.votes)
    if wanted.round_tokens is not None:
        if not charter.weights.bounded_claims:
            raise CharterError(
                "--round-tokens: this run does not limit the tokens of a round. Add --faults, even with 0, to turn "
                "that limit on"
            )
        charter = replace(charter, weights=replace(charter.weights, round_tokens=wanted.round_tokens))
    return charter


def _with_round_seconds(charter: Charter, seconds: float) -> Charter:
    """Return the charter with this length of a round, and with the round's planned tokens in proportion."""
    round_tokens = math.ceil(charter.weights.round_tokens * (seconds / charter.training.round_seconds))
    weights = replace(charter.weights, round_tokens=min(round_tokens, rules.MAX_RUN_TOKENS))
    # A typed length is never extended.
    training = replace(charter.training, round_seconds=seconds, min_round_tokens=0, min_round_steps=0)
    return replace(charter, training=training, weights=weights)


def _with_votes(charter: Charter, *, has_votes: bool) -> Charter:
    """Return the charter with or without quality votes. A run that has them already keeps their settings."""
    if has_votes == isinstance(charter.quality, QualityVotes):
        return charter
    return replace(charter, quality=QualityVotes() if has_votes else NoFloor())


def _amend_admission(admission: Admission, wanted: SetOptions) -> Admission:
    """Return the admission that `--closed`, `--open` or `--public` asks for."""
    if wanted.closed:
        return replace(admission, kind="member")
    if wanted.closed is None and not wanted.is_public:
        return admission
    kind = "mixed" if admission.kind == "member" else admission.kind
    return Admission(kind=kind, volunteers="train" if wanted.is_public else "vote")


def _check_rate(rate: float, current_rules: Rules) -> None:
    """Refuse a rate far above the run's highest so far.

    All earlier versions of the charter count, so that a rate that was set far too low can be corrected in one step.
    """
    highest = 0.0
    epoch_rules: Rules | None = current_rules
    while epoch_rules is not None:
        highest = max(highest, epoch_rules.charter.training.inner_lr)
        epoch_rules = epoch_rules.previous

    max_rate = float(f"{_MAX_RISE_FACTOR * highest:g}")  # Rounded as it is printed, so that this value is accepted.
    if rate > max_rate:
        raise UsageError(
            f"--inner-lr {rate:g} would probably ruin the model: the run's highest rate so far is {highest:g}. "
            f"Give at most {max_rate:g}, and watch the held-out loss before the next rise"
        )


def with_rate(charter: Charter, rate: float) -> Charter:
    """Return the charter with this learning rate, and with a limit on updates that honest ones will still meet.

    `max_rms` limits the root mean square of an update. An Adam step moves a weight by about its rate, so the limit
    rises with the rate, but no further than the fastest machine's steps could reach. It never falls.
    """
    training = charter.training
    bound = charter.reduce.max_rms
    scaled_bound = bound * rate / training.inner_lr
    largest_honest_rms = rate * training.inner_steps * _FASTEST_PEER_FACTOR
    reduce = replace(charter.reduce, max_rms=max(bound, min(scaled_bound, largest_honest_rms)))
    return replace(charter, training=replace(training, inner_lr=rate), reduce=reduce)
