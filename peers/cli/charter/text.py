"""Prints a charter as a table, with notes about rules that a reader may not expect."""

from collections.abc import Sequence

from peers.terminal.figures import format_count, format_date_and_time
from peers.terminal.wrapping import print_line
from swarm.chain.token_limit import max_round_tokens
from swarm.charter import countries
from swarm.charter.epochs import Rules
from swarm.charter.faults import describe_faults, fault_tolerance
from swarm.charter.manifest import (
    Aggregation,
    Charter,
    Corpus,
    DeclaredOuter,
    Mean,
    Nesterov,
    NoFloor,
    PinnedOuter,
    Quality,
    RateDecay,
    Recipe,
)
from swarm.charter.model import Model
from swarm.charter.revocation import NO_RETRACTIONS, Retractions
from swarm.charter.signing import SignedCharter, run_id, valid_signers

# A region with more than `_MAX_CODES` jurisdictions is abbreviated to its first `_ABBREVIATED_CODES`.
_MAX_CODES = 40
_ABBREVIATED_CODES = 10

_Row = tuple[str, str]


def charter_warnings(charter: Charter) -> list[str]:
    """Return the notes that every reader should know before signing or joining."""
    warnings: list[str] = []
    if charter.reduce.single_update_may_cross:
        warnings.append("single_update_may_cross is set: updates of single peers may cross borders")
    if charter.admission.kind == "open":
        warnings.append("admission is open: anybody may take part without a member's passport")
    elif charter.admits_volunteers:
        warnings.append("admission is mixed: anybody may join as a volunteer, and all volunteers count as one member")

    if charter.quorum.kind == "available":
        warnings.append(
            "rounds need no majority: if the network splits, both sides continue, and the side with fewer "
            "contributions later loses its rounds"
        )
    if charter.quorum.kind == "committee" and charter.volunteers_may_vote:
        warnings.append("volunteers can become voters. To prevent that, use `tapestry run set --public`")
    if charter.is_public:
        warnings.append(
            "only admitted peers vote and lead. Unless there are three, two of them with an open port, rounds pause "
            "while a voter is down"
        )
        warnings.append(describe_volunteer_weight(charter))

    # `genesis` is the charter's table of the peers that vote in the first round, each perhaps with its member.
    peers_with_member = [name for name in charter.genesis.members if name]
    peers_without_member = len(charter.genesis.peers) - len(peers_with_member)
    members = len(charter.members)
    if charter.admission.kind != "member":
        members += 1  # All volunteers together count as one member.
    if peers_without_member and members > 1:
        warnings.append(
            f"genesis names no member for {peers_without_member} peer(s): each has a vote of its own in round 1"
        )
    return warnings + quorum_warnings(charter)


def describe_volunteer_weight(charter: Charter) -> str:
    """Return what limits the volunteers' weight in a public run."""
    if not charter.weights.audited:
        return "the run has no spot checks, which need a shared corpus, so nothing caps the weight of its volunteers"
    return (
        "once three trainers are admitted or have passed a spot check, all other volunteers together have at most a "
        "quarter of the weight"
    )


def quorum_warnings(charter: Charter) -> list[str]:
    """Return a note if the loss of a single voter would end the majority."""
    genesis = charter.genesis
    if charter.quorum.kind != "majority":
        return []
    if len(charter.members) == 2 and not genesis.witnesses:
        return ["with two members, the run pauses while either is away: add a witness"]
    if len(genesis.peers) + len(genesis.witnesses) == 2:
        return ["with two voters, the run pauses if either fails: add a witness or a third genesis peer"]
    return []


def faults_json(charter: Charter, revoked: Retractions = NO_RETRACTIONS) -> dict[str, int | str | None]:
    """Return the faults that a run tolerates, for `--json`. Only the quorum `majority` has a fixed number of votes."""
    tolerance = fault_tolerance(charter, revoked)
    is_majority = charter.quorum.kind == "majority"
    return {
        "tolerated": tolerance.faults,
        "votes": tolerance.votes if is_majority else None,
        "quorum": tolerance.quorum if is_majority else None,
        "summary": describe_faults(charter, revoked),
    }


def print_charter(
    signed: SignedCharter, cause: str | None, run: str | None = None, revoked: Retractions = NO_RETRACTIONS
) -> None:
    """Print a charter's table and its notes on stdout.

    Args:
        cause: Why the charter is not valid, or None if it is.
        run: The run's id if the charter is an amended one, which members have signed elsewhere.
        revoked: The revocations in force, since a member that has left has no vote.
    """
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(title=Text(f"Run {signed.charter.run.name}"), title_justify="left", show_header=False)
    table.add_column(overflow="fold")
    table.add_column(overflow="fold")
    for key, value in _table_rows(signed, cause, revoked):
        table.add_row(Text(key, style="bold"), Text(value))
    console = Console(soft_wrap=True, highlight=False)
    console.print(table)
    console.print(Text(f"run id {run or run_id(signed.charter)}"))  # outside the table, so that it can be copied whole
    for sentence in charter_warnings(signed.charter):
        print_line(console, f"Note: {sentence}.", "yellow")


def format_model_size(model: Model) -> str:
    """Return the number of parameters that a run trains, and of those that it keeps frozen."""
    if model.is_adapter:
        return f"an adapter of {model.parameters:,} parameters on {model.adapter.frozen_parameters:,} frozen ones"
    return f"a model of {model.parameters:,} parameters"


def _table_rows(signed: SignedCharter, cause: str | None, revoked: Retractions) -> list[_Row]:
    charter = signed.charter
    return [
        ("valid", "yes" if cause is None else f"no: {cause}"),
        *_run_rows(charter),
        *_model_rows(charter.model),
        *_training_rows(charter),
        *_reduction_rows(charter),
        *_governance_rows(charter, revoked),
        *_people_rows(signed, revoked),
    ]


def _run_rows(charter: Charter) -> list[_Row]:
    run = charter.run
    optional = [
        ("description", run.description),
        ("contact", run.contact),
        ("install_from", run.install_from),
        ("page", run.page),
    ]
    rows = [(key, text) for key, text in optional if text]
    if run.rests_after_plan:
        rows.append(("rests", "once the planned tokens are trained"))
    if run.predecessor.run_id:
        rows.append(("continues", f"round {run.predecessor.round} of run {run.predecessor.run_id}"))
    return [*rows, ("created", format_date_and_time(run.created)), ("expires", format_date_and_time(run.expires))]


def _model_rows(model: Model) -> list[_Row]:
    rows = [("model", f"{model.parameters:,} parameters, state {model.state_digest[:16]}...")]
    if not model.checkpoint_digest:
        return rows

    tokens = "tokens are bytes"
    if model.tokenizer_digest:
        tokens = f"tokens of its tokenizer {model.tokenizer_digest[:16]}..."
    facts = (model.origin, model.licence, f"checkpoint {model.checkpoint_digest[:16]}...", tokens)
    rows.append(("adopted", ", ".join(fact for fact in facts if fact)))

    adapter = model.adapter
    if adapter.rank:
        rows += [
            ("frozen", f"{adapter.frozen_parameters:,} parameters, weights {adapter.frozen_digest[:16]}..."),
            ("adapter", f"LoRA of rank {adapter.rank} and alpha {adapter.alpha} on {', '.join(adapter.targets)}"),
        ]
    return rows


def _training_rows(charter: Charter) -> list[_Row]:
    training = charter.training
    unit = "tokens" if charter.model.tokenizer_digest else "bytes"
    steps = f"{training.inner_steps} inner steps of {training.batch_size} x {training.sequence_length} {unit}"
    rows = [("training", f"{training.mode}, {steps}, lr {training.inner_lr:g}")]

    has_default_optimizer = training.recipe == Recipe() and charter.lr_decay == RateDecay()
    if not has_default_optimizer:
        rows.append(("inner steps", _describe_inner_optimizer(charter)))
    return [*rows, ("round", _describe_round(charter)), ("outer step", _describe_outer_optimizer(charter))]


def _reduction_rows(charter: Charter) -> list[_Row]:
    reduce = charter.reduce
    encoding = f"{reduce.codec_name}, blocks of {reduce.block_elements:,}, chunks of {reduce.chunk_elements:,}"
    if reduce.codec == "plugin":
        encoding = f"plug-in {encoding}; version {reduce.plugin.version}"
    if reduce.result_codec:
        encoding += f"; results as {reduce.result_codec}"
    crossing = (
        "single updates may cross borders" if reduce.min_members == 1 else "members in a sum that leaves a region"
    )

    deadlines = charter.deadlines
    limits = f"{deadlines.floor_s:g} s to {deadlines.ceiling_s:g} s"
    if deadlines.are_scaled:
        limits += f", extended for sending the model at {deadlines.slowest_bps / 1e6:g} Mbit/s"

    aggregation = _describe_aggregation(charter.aggregation)
    if reduce.verified:
        aggregation += "; voters recompute a sample of the means"

    return [
        ("reduce", encoding),
        ("levels", "regions first, then their sums" if reduce.levels == 2 else "one group of all peers"),
        ("norm bound", f"{reduce.max_rms:g} root mean square per chunk"),
        ("min contributors", f"{reduce.min_contributors} ({crossing})"),
        ("aggregation", aggregation),
        ("weights", f"{charter.weights.policy}, at most {charter.weights.cap_percent} % per member"),
        ("claims", _describe_claims(charter)),
        ("deadlines", limits),
    ]


def _describe_claims(charter: Charter) -> str:
    if not charter.bounds_claims:
        return "a peer's tokens and link speed are taken largely on trust"
    text = "a claim of many tokens permits no larger update, and one of a fast link at most half of the chunks"
    limit = max_round_tokens(charter)
    return text if limit is None else f"{text}; a round counts at most {limit:,} tokens"


def _governance_rows(charter: Charter, revoked: Retractions) -> list[_Row]:
    amendments = "none: there are no members"
    if charter.members:
        amendments = f"{Rules.genesis(charter).threshold} of {len(charter.members)} members sign"
    when_cut_off = "keeps training alone" if charter.quorum.island else "waits"
    return [
        ("quorum", f"{charter.quorum.kind}; a peer that is cut off {when_cut_off}"),
        ("faults", describe_faults(charter, revoked)),
        ("quality", _describe_quality(charter.quality)),
        ("admission", _describe_admission(charter)),
        ("amendments", amendments),
        ("privacy", _describe_privacy(charter)),
        ("licences of data", ", ".join(charter.data.licences) or "any"),
        *((f"corpus {corpus.name}", _describe_corpus(corpus)) for corpus in charter.data.corpora),
    ]


def _people_rows(signed: SignedCharter, revoked: Retractions) -> list[_Row]:
    charter = signed.charter
    signers = valid_signers(signed)
    rows = [(f"region {region.name}", _format_jurisdictions(region.jurisdictions)) for region in charter.regions]
    histories = {member.name: revoked.history_of(member) for member in charter.members}
    for name, history in histories.items():
        rows.append((f"member {name}", history.key))
        if history.key != history.member.key:
            rows.append((f"first key of {name}", history.member.key))
    rows += [
        (f"recovery of {name}", history.recovery_key) for name, history in histories.items() if history.recovery_key
    ]
    rows += [("genesis peer", peer) for peer in charter.genesis.peers]
    rows += [("witness", peer) for peer in charter.genesis.witnesses]
    rows += [("founder (signed)" if key in signers else "founder", key) for key in charter.founders.keys]
    if charter.founders.opening_key:
        rows.append(("opening key", charter.founders.opening_key))
    rows.append(("signatures", f"{len(signers)} valid, {charter.founders.threshold} needed"))
    return rows


def _describe_inner_optimizer(charter: Charter) -> str:
    settings = charter.training.recipe
    optimizer = "AdamW"
    if settings.optimizer == "muon":
        optimizer = f"Muon with momentum {settings.muon_momentum:g}, and AdamW"
    clipping = f", gradients clipped to {settings.max_grad_norm:g}" if settings.max_grad_norm else ""

    decay = charter.lr_decay
    if decay.from_round:
        fall = f"falls in rounds {decay.from_round:,} to {decay.from_round + decay.rounds - 1:,}"
    elif decay.tokens:
        fall = f"falls in the last fifth of {decay.tokens:,} tokens"
    else:
        fall = "then stays constant until an amendment changes it"

    whose_steps = " of all peers" if charter.training.due == "seconds" else ""
    rate = f"the learning rate warms up for {format_count(settings.warmup_steps, 'step')}{whose_steps}, and {fall}"
    return f"{optimizer}, betas {settings.beta1:g} {settings.beta2:g}{clipping}; {rate}"


def _describe_round(charter: Charter) -> str:
    training = charter.training
    if training.due == "seconds":
        end = f"after {training.round_seconds:g} s or more"
        if training.longest_round_s > training.round_seconds:
            tokens = training.min_round_tokens
            goal = f"{tokens:,} tokens" if tokens else f"{training.min_round_steps:,} steps"
            end += f" (up to {training.longest_round_s:g} s, to reach {goal})"
    elif training.target_tokens:
        end = f"at {training.target_tokens:,} tokens of the swarm"
    else:
        end = "after the inner steps"
    if training.fragments > 1:
        end += f", and averages one of {training.fragments} {training.fragment_layout} fragments"

    fate = "goes into the next round" if training.late == "carry" else "is dropped"
    overlap = "wait for it" if training.waits else "continue during it"
    return f"ends {end}; a late update {fate}; trainers {overlap}"


def _describe_outer_optimizer(charter: Charter) -> str:
    outer = charter.outer
    if isinstance(outer, DeclaredOuter):
        return "the trainers' own optimizer, with the median of their settings"
    if isinstance(outer, PinnedOuter):
        return f"plug-in {outer.name}, lr {outer.lr:g}; version {outer.version}"
    if not isinstance(outer, Nesterov):
        return f"AdamW, lr {outer.lr:g}, betas {outer.beta1:g} {outer.beta2:g}, decay {outer.weight_decay:g}"

    text = f"Nesterov, lr {outer.lr:g}, momentum {outer.momentum:g}"
    if outer.schedule == "adaptive":
        text += "; both are upper limits, and adapt to the number of peers and the run's length"
    elif outer.schedule == "on_request":
        text += "; the momentum is an upper limit, and applies only while most loops ask for it"
    elif outer.full_lr_peers:
        text += f"; the lr is 1 for a single peer, and reaches that value at {outer.full_lr_peers} peers"
    return text


def _describe_aggregation(rule: Aggregation) -> str:
    if isinstance(rule, Mean):
        text = "a mean; the peers that compute it can read each update from their region"
        if rule.guarded:
            text += "; they scale down large updates, and leave out a peer that contradicts all others or sends noise"
            if rule.checked:
                text += "; receivers check each mean against the updates"
        return text

    who = "all members of a round" if rule.across_regions else "the members of each region"
    codes = f"one-byte codes in groups of up to {rule.group_size}" if rule.group_size else f"{rule.bits}-bit codes"
    if rule.peers_per_member:
        codes += f" (up to {rule.peers_per_member} peers share a member's weight)"
    return (
        f"secure sums: {who} mask {codes}, blocks of {rule.block_elements:,}, clipped at {rule.kappa:g} "
        f"times the root mean square of the round before (first {rule.initial_rms:g}, at least {rule.floor_rms:g})"
        + (f", with room for {rule.floor_steps:,} steps of a single member" if rule.floor_steps else "")
    )


def _describe_admission(charter: Charter) -> str:
    if charter.is_public:
        return f"{charter.admission.kind} and public: volunteers train, but do not vote"
    return charter.admission.kind


def _describe_quality(rule: Quality) -> str:
    if isinstance(rule, NoFloor):
        return "nobody scores a new base before it is committed"
    return (
        f"members score every new base on their own data, and reject it if the loss rises by more than "
        f"{rule.tolerance_percent:g} %; a member that does not vote is taken to {rule.silence} it"
    )


def _describe_privacy(charter: Charter) -> str:
    privacy = charter.privacy
    if privacy.epsilon:
        return (
            f"every peer trains with differential privacy, up to epsilon {privacy.epsilon:g} at delta {privacy.delta:g}"
        )
    return f"delta {privacy.delta:g}, for members that train under differential privacy"


def _describe_corpus(corpus: Corpus) -> str:
    licences = ", ".join(corpus.licences)
    share = f"share {100 * corpus.share:.3g}%, " if corpus.share else ""
    use = "replay, which peers mix into their own text too" if corpus.replay else "peers get it from each other"
    return f"{share}{corpus.tokens:,} tokens, {corpus.bytes / 1e6:,.1f} MB, {licences}; {use}"


def _format_jurisdictions(codes: Sequence[str]) -> str:
    if len(codes) <= _MAX_CODES:
        return countries.format_countries(codes)
    return f"{', '.join(codes[:_ABBREVIATED_CODES])} and {len(codes) - _ABBREVIATED_CODES} more"
