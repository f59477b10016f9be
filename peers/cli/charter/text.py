"""Prints a charter as a table, with notes about rules that a reader may not expect."""

from collections.abc import Sequence

from peers.terminal.figures import format_count, format_date_and_time
from peers.terminal.wrapping import print_line
from swarm.charter import countries
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Aggregation, Charter, Corpus, Mean, Nesterov, NoFloor, Quality, RateDecay, Recipe
from swarm.charter.model import Model
from swarm.charter.signing import SignedCharter, run_id, valid_signers

_MAX_CODES, _FEW_CODES = 40, 10
"""A region lists all jurisdictions up to the first number; a larger one lists only the second number of them."""


def charter_warnings(charter: Charter) -> list[str]:
    """Notes that every reader should know before signing or joining."""
    found: list[str] = []
    if charter.reduce.single_update_may_cross:
        found.append("single_update_may_cross is set: updates of single peers may cross borders")
    if charter.admission.kind == "open":
        found.append("admission is open: anybody may take part without a member's passport")
    elif charter.admits_volunteers:
        found.append("admission is mixed: anybody may take part, and all without a member's passport are one member")
    if charter.quorum.kind == "available":
        found.append("whoever is there goes on: after a partition the rounds of the lighter side are lost")
    if charter.quorum.kind == "committee" and charter.admits_volunteers:
        found.append("volunteers may vote, unless three admitted peers, two of them dialable, take part")
    alone = len(charter.genesis.peers) - sum(map(bool, charter.genesis.members))
    if alone and len(charter.members) + (charter.admission.kind != "member") > 1:
        found.append(f"genesis names no member for {alone} peer(s): each has a voice of its own in round 1")
    return found + quorum_warnings(charter)


def quorum_warnings(charter: Charter) -> list[str]:
    """Notes on majorities that the loss of one voter ends."""
    genesis = charter.genesis
    if charter.quorum.kind != "majority":
        return []
    if len(charter.members) == 2 and not genesis.witnesses:
        return ["two members commit nothing while one of them is away: add a witness"]
    if len(genesis.peers) + len(genesis.witnesses) == 2:
        return ["two electors survive no death: add a witness or a third genesis peer"]
    return []


def print_charter(signed: SignedCharter, cause: str | None, run: str | None = None) -> None:
    """Prints the table on stdout. `cause` says why the charter is not valid; None if it is.

    `run` is the run's id if the charter is an amended one, which members have signed elsewhere.
    """
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(title=Text(f"Run {signed.charter.run.name}"), title_justify="left", show_header=False)
    table.add_column(overflow="fold")
    table.add_column(overflow="fold")
    for key, value in _rows(signed, cause):
        table.add_row(Text(key, style="bold"), Text(value))
    console = Console(soft_wrap=True, highlight=False)
    console.print(table)
    console.print(Text(f"run id {run or run_id(signed.charter)}"))  # outside the table, so that it can be copied whole
    for sentence in charter_warnings(signed.charter):
        print_line(console, f"Note: {sentence}.", "yellow")


def _rows(signed: SignedCharter, cause: str | None) -> list[tuple[str, str]]:
    charter, signers = signed.charter, valid_signers(signed)
    training, outer, reduce, deadlines = charter.training, charter.outer, charter.reduce, charter.deadlines
    if isinstance(outer, Nesterov):
        step = f"Nesterov, lr {outer.lr:g}, momentum {outer.momentum:g}"
        if outer.schedule == "adaptive":
            step += " at most; both follow the peers and the run's length"
        elif outer.full_lr_peers:
            step += f"; lr is 1 for a lone peer, and full from {outer.full_lr_peers} peers on"
    else:
        step = f"AdamW, lr {outer.lr:g}, betas {outer.beta1:g} {outer.beta2:g}, decay {outer.weight_decay:g}"
    amending = f"{Rules.genesis(charter).threshold} of {len(charter.members)} members sign"
    links = f", and what links of {deadlines.slowest_bps / 1e6:g} Mbit/s need for the model"
    crossing = "single updates may cross borders" if reduce.min_members == 1 else "to cross a border"
    return [
        ("valid", "yes" if cause is None else f"no: {cause}"),
        *((key, text) for key in ("description", "contact", "install_from") if (text := getattr(charter.run, key))),
        ("created", format_date_and_time(charter.run.created)),
        ("expires", format_date_and_time(charter.run.expires)),
        ("model", f"{charter.model.parameters:,} parameters, state {charter.model.state_digest[:16]}..."),
        *_adopted(charter),
        (
            "training",
            f"{training.mode}, {training.inner_steps} inner steps of {training.batch_size} x "
            f"{training.sequence_length} {'tokens' if charter.model.tokenizer_digest else 'bytes'}, "
            f"lr {training.inner_lr:g}",
        ),
        *_recipe(charter),
        ("round", _round_rule(charter)),
        ("outer step", step),
        (
            "reduce",
            f"{reduce.codec}, blocks of {reduce.block_elements:,}, chunks of {reduce.chunk_elements:,}"
            + (f"; results as {reduce.result_codec}" if reduce.result_codec else ""),
        ),
        ("levels", "regions first, then their sums" if reduce.levels == 2 else "one group of all peers"),
        ("norm bound", f"{reduce.max_rms:g} root mean square per chunk"),
        ("min contributors", f"{reduce.min_contributors} ({crossing})"),
        ("aggregation", _aggregation(charter.aggregation)),
        ("weights", f"{charter.weights.policy}, at most {charter.weights.cap_percent} % per member"),
        ("deadlines", f"{deadlines.floor_s:g} s to {deadlines.ceiling_s:g} s" + links * deadlines.are_scaled),
        ("quorum", f"{charter.quorum.kind}, {'trains on' if charter.quorum.island else 'waits'} while cut off"),
        ("quality", _quality(charter.quality)),
        ("admission", charter.admission.kind),
        ("amendments", amending if charter.members else "none: there are no members"),
        ("privacy", _privacy(charter)),
        ("licences of data", ", ".join(charter.data.licences) or "any"),
        *((f"corpus {corpus.name}", _corpus(corpus)) for corpus in charter.data.corpora),
        *((f"region {region.name}", _codes(region.jurisdictions)) for region in charter.regions),
        *((f"member {member.name}", member.key) for member in charter.members),
        *(("genesis peer", peer) for peer in charter.genesis.peers),
        *(("witness", peer) for peer in charter.genesis.witnesses),
        *((f"founder{' (signed)' * (key in signers)}", key) for key in charter.founders.keys),
        ("signatures", f"{len(signers)} valid, {charter.founders.threshold} needed"),
    ]


def _privacy(charter: Charter) -> str:
    epsilon, delta = charter.privacy.epsilon, charter.privacy.delta
    if epsilon:
        return f"every peer trains with differential privacy, up to epsilon {epsilon:g} at delta {delta:g}"
    return f"delta {delta:g}, for members that train under differential privacy"


def format_model_size(model: Model) -> str:
    """The parameters that a run trains, and those that it keeps frozen."""
    if model.is_adapter:
        return f"an adapter of {model.parameters:,} parameters on {model.adapter.frozen_parameters:,} frozen ones"
    return f"a model of {model.parameters:,} parameters"


def _adopted(charter: Charter) -> list[tuple[str, str]]:
    if not charter.model.checkpoint_digest:
        return []
    tokens = f"tokens of its tokenizer {charter.model.tokenizer_digest[:16]}..." * bool(charter.model.tokenizer_digest)
    origin = (charter.model.origin, charter.model.licence, f"checkpoint {charter.model.checkpoint_digest[:16]}...")
    rows = [("adopted", ", ".join(filter(None, (*origin, tokens or "tokens are bytes"))))]
    if (adapter := charter.model.adapter).rank:
        rows += [
            ("frozen", f"{adapter.frozen_parameters:,} parameters, weights {adapter.frozen_digest[:16]}..."),
            ("adapter", f"LoRA of rank {adapter.rank} and alpha {adapter.alpha} on {', '.join(adapter.targets)}"),
        ]
    return rows


def _codes(codes: Sequence[str]) -> str:
    """A region's jurisdictions; only the first few of a long list."""
    if len(codes) <= _MAX_CODES:
        return countries.format_countries(codes)
    return f"{', '.join(codes[:_FEW_CODES])} and {len(codes) - _FEW_CODES} more"


def _corpus(corpus: Corpus) -> str:
    licences = ", ".join(corpus.licences)
    share = f"share {100 * corpus.share:.3g}%, " if corpus.share else ""
    return f"{share}{corpus.tokens:,} tokens, {corpus.bytes / 1e6:,.1f} MB, {licences}; peers get it from each other"


def _recipe(charter: Charter) -> list[tuple[str, str]]:
    """Empty for charters without a recipe."""
    recipe, decay = charter.training.recipe, charter.lr_decay
    if (recipe, decay) == (Recipe(), RateDecay()):
        return []
    first = {"adamw": "AdamW", "muon": f"Muon with momentum {recipe.muon_momentum:g}, and AdamW"}[recipe.optimizer]
    clipped = f", gradients clipped to {recipe.max_grad_norm:g}" if recipe.max_grad_norm else ""
    last = decay.from_round + decay.rounds - 1
    falls = f"falls in rounds {decay.from_round:,} to {last:,}" if decay.from_round else "stays until an amendment"
    if decay.tokens and not decay.from_round:
        falls = f"falls in the last fifth of {decay.tokens:,} tokens"
    whose = " of all peers" if charter.training.due == "seconds" else ""
    rate = f"the rate rises in {format_count(recipe.warmup_steps, 'step')}{whose} and {falls}"
    return [("inner steps", f"{first}, betas {recipe.beta1:g} {recipe.beta2:g}{clipped}; {rate}")]


def _round_rule(charter: Charter) -> str:
    training = charter.training
    fate = "goes into the next round" if training.late == "carry" else "is dropped"
    end = f"at {training.target_tokens:,} tokens of the swarm" if training.target_tokens else "after the inner steps"
    if training.due == "seconds":
        end = f"after {training.round_seconds:g} s or more"
    if training.fragments > 1:
        end += f", and averages one of {training.fragments} {training.fragment_layout} fragments"
    return f"ends {end}; a late update {fate}"


def _aggregation(rule: Aggregation) -> str:
    if isinstance(rule, Mean):
        guards = "; they shorten long updates, and leave out a peer that contradicts all others or sends noise"
        guards += "; receivers check each mean against the updates" * rule.checked
        return "owners of chunks read the single updates of their region" + guards * rule.guarded
    who = "all members of a round" if rule.across_regions else "the members of each region"
    return (
        f"secure sums: {who} mask {rule.bits}-bit codes, blocks of {rule.block_elements:,}, clipped at {rule.kappa:g} "
        f"times the root mean square of the round before (first {rule.initial_rms:g}, at least {rule.floor_rms:g})"
    )


def _quality(rule: Quality) -> str:
    if isinstance(rule, NoFloor):
        return "nobody scores a new base before it is committed"
    return (
        f"members score every new base on their own data; {rule.tolerance_percent:g} % more loss is worse, and saying "
        f"nothing counts as to {rule.silence}"
    )
