"""`tapestry charter new`: makes an unsigned charter and state 0 from the typed rules of a run."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, cast

import msgspec
import typer

from peers.cli import arguments
from peers.cli import charter_options as options
from peers.cli.charter_text import quorum_warnings, size_in_words
from peers.cli.keys_typed import said_with_options
from peers.cli.output import JsonFlag, show
from peers.data.places import note_places
from peers.founding.pacing import Wish, paced
from peers.founding.recipe import Chosen, with_adapter_batch, with_safe_rate
from peers.founding.secure import NO_CLOCK, refuse_contradictions, with_ranges
from peers.founding.usual_recipe import usual_decay, usual_recipe
from peers.models.lora import Lora, wished
from swarm.charter import countries, files, manifest
from swarm.charter.model_config import with_tokens
from swarm.charter.needs import stated
from swarm.charter.signing import SignedCharter, check_charter, run_id
from swarm.clock import unix_s
from swarm.errors import CharterError, UsageError

if TYPE_CHECKING:
    from peers.founding.start import Start

MIN_MEMBERS_FOR_A_CAP = 3
"""With fewer members, a cap of 50 % leaves no choice."""
_CODEC = manifest.Reduce().codec
_FLOOR_RMS = manifest.SecureSum().floor_rms
_MOMENTUM = manifest.Nesterov().momentum


@dataclass(frozen=True, kw_only=True)
class Draft:
    """A charter whose state 0 is still to be made."""

    charter: manifest.Charter
    out: Path
    state_file: Path
    adopt: Path | None
    lora: Lora | None
    chat_template: Path | None
    corpora: Sequence[Path]
    seed: int
    sets_rate: bool
    """Whether the founder has asked for the rate of the optimizer that sees gradients."""
    chosen: Chosen
    """Context and batch, as far as the founder has asked for them."""
    wish: Wish
    """How rounds and inner steps fit together."""
    sets_ranges: bool = False
    """Whether the founder has asked for the first range of secure sums."""
    notes: Sequence[str] = ()


def draft(
    out: options.Out,
    name: options.Name,
    region: options.Region,
    genesis: options.Genesis,
    member: options.Member = None,
    founder: options.Founder = None,
    config: options.Config = None,
    adopt: options.Adopt = None,
    corpus: options.Corpus = None,
    share: options.Share = False,
    json: JsonFlag = False,
    # --- who takes part ---
    open_: options.Open = False,
    mixed: options.Mixed = False,
    valid_days: options.ValidDays = 90,
    witness: options.Witness = None,
    threshold: options.Threshold = None,
    cap_percent: options.CapPercent = None,
    amend_threshold: options.AmendThreshold = 0,
    # --- who commits a round ---
    quorum: options.Quorum = None,
    island: options.Island = True,
    # --- inner steps ---
    mode: options.Mode = "diloco",
    inner_steps: options.InnerSteps = 10,
    target_tokens: options.TargetTokens = 0,
    round_seconds: options.RoundSeconds = None,
    batch_size: options.BatchSize = 4,
    sequence_length: options.SequenceLength = 256,
    inner_lr: options.InnerLr = 2e-3,
    inner_optimizer: options.InnerOptimizer = "adamw",
    rounds: options.Rounds = None,
    seed: options.Seed = 0,
    # --- rounds and the outer step ---
    outer: options.Outer = "nesterov",
    outer_lr: options.OuterLr = None,
    outer_momentum: options.OuterMomentum = _MOMENTUM,
    link_mbit: options.LinkMbit = 100.0,
    phase_seconds: options.PhaseSeconds = 200.0,
    wait: options.Wait = None,
    fragments: options.Fragments = None,
    late: options.Late = "carry",
    weights: options.Weights = "uniform",
    codec: options.Codec = "int8",
    result_codec: options.ResultCodec = None,
    levels: options.Levels = 2,
    max_rms: options.MaxRms = 10.0,
    chunk_elements: options.ChunkElements = 262_144,
    # --- what others may see ---
    min_contributors: options.MinContributors = 3,
    single_update_may_cross: options.SingleUpdateMayCross = False,
    aggregation: options.Aggregation = "mean",
    no_guards: options.NoGuards = False,
    mask_across_regions: options.MaskAcrossRegions = False,
    initial_rms: options.InitialRms = options.INITIAL_RMS,
    privacy_delta: options.PrivacyDelta = 1e-6,
    data_licence: options.DataLicence = None,
    # --- votes on quality ---
    quality: options.Quality = "none",
    quality_tolerance: options.QualityTolerance = options.TOLERANCE_PERCENT,
    quality_silence: options.QualitySilence = "accept",
    # --- an adapter on frozen weights ---
    lora: options.Lora = None,
    lora_targets: options.LoraTargets = None,
    chat_template: options.ChatTemplate = None,
    context: typer.Context = cast(typer.Context, None),  # noqa: B008
) -> Draft:
    """Write an unsigned charter and, beside it, the state that the run begins from."""
    state_file = arguments.new_file(arguments.new_file(out).with_name(f"{out.stem}.state0.safetensors"))
    members = tuple(_member(text) for text in member or [])
    founders = tuple(arguments.peer_id(text, "--founder") for text in founder or [each.key for each in members])
    if not founders:
        raise UsageError("somebody must sign the charter: give --member or --founder")
    electors = [arguments.elector(text, "--genesis") for text in genesis]
    if cap_percent is None:
        cap_percent = 100 if len(members) + (open_ or mixed) < MIN_MEMBERS_FOR_A_CAP else 50
    licences = tuple(data_licence or ())
    shared = _shared(corpus or (), licences) if share else ()
    usual_quorum = "available" if open_ and not witness else "majority"
    notes = (NO_CLOCK,) if round_seconds and aggregation == "secure_sum" else ()
    if aggregation == "secure_sum":
        refuse_contradictions(weights=weights, waits=wait, fragments=fragments, quorum=quorum)
        round_seconds = None
    if round_seconds:
        usual_quorum = "committee" if len(members) <= 1 and not witness else "majority"
        weights = weights if arguments.is_typed(context, "weights") else "tokens"
        wait = bool(wait)
    created = int(unix_s())
    outer_step = _outer(outer, outer_lr, outer_momentum)
    reduce = manifest.Reduce(
        codec=codec,
        block_elements=manifest.BLOCK_ELEMENTS.get(codec, manifest.Reduce().block_elements),
        result_codec=result_codec or "",
        chunk_elements=chunk_elements,
        levels=cast(Literal[1, 2], levels),
        max_rms=max_rms,
        min_contributors=min_contributors,
        single_update_may_cross=single_update_may_cross,
    )
    charter = manifest.Charter(
        run=manifest.RunTable(name=name, created=created, expires=created + valid_days * arguments.DAY_S),
        model=_model(config, adopt, corpus or (), share=share),
        training=manifest.Training(
            mode=mode,
            inner_steps=inner_steps,
            target_tokens=target_tokens,
            round_seconds=round_seconds or 0.0,
            waits=bool(wait) or not round_seconds,
            late=late,
            batch_size=batch_size,
            sequence_length=sequence_length,
            inner_lr=inner_lr,
            recipe=usual_recipe(mode, inner_optimizer, inner_steps, rounds),
        ),
        lr_decay=usual_decay(rounds),
        outer=outer_step,
        reduce=reduce,
        aggregation=manifest.Mean(guarded=not no_guards)
        if aggregation == "mean"
        else manifest.SecureSum(
            across_regions=mask_across_regions, initial_rms=initial_rms, floor_rms=min(_FLOOR_RMS, initial_rms)
        ),
        weights=manifest.Weights(policy=weights, cap_percent=cap_percent),
        deadlines=manifest.MEASURED_DEADLINES,
        quorum=manifest.Quorum(kind=quorum or usual_quorum, island=island),
        quality=manifest.NoFloor()
        if quality == "none"
        else manifest.QualityVotes(tolerance_percent=quality_tolerance, silence=quality_silence),
        admission=manifest.Admission(kind="open" if open_ else "mixed" if mixed else "member"),
        governance=manifest.Governance(amend_threshold=amend_threshold),
        privacy=manifest.Privacy(delta=privacy_delta),
        data=manifest.Data(licences=licences, corpora=shared),
        regions=tuple(_region(text) for text in region),
        members=members,
        founders=manifest.Founders(keys=founders, threshold=threshold or 2 * len(founders) // 3 + 1),
        genesis=manifest.Genesis(
            peers=tuple(peer for _, peer in electors),
            members=tuple(name for name, _ in electors) if any(name for name, _ in electors) else (),
            witnesses=tuple(arguments.peer_id(text, "--witness") for text in witness or []),
        ),
    )
    charter = stated(charter)
    with said_with_options(options.OPTIONS):
        check_charter(charter)  # before the model is made: a mistyped rule should not cost a minute
    wish = Wish(
        link_mbit=link_mbit,
        phase_s=phase_seconds,
        waits=wait,
        fragments=fragments,
        rounds=rounds,
        sets_codec=codec != _CODEC or arguments.is_typed(context, "codec"),
        sets_outer=(outer, outer_lr, outer_momentum) != ("nesterov", None, _MOMENTUM)
        or arguments.is_typed(context, "outer_momentum"),
    )
    sets_rate = outer_lr is not None if mode == "gradient" else arguments.is_typed(context, "inner_lr")
    return Draft(
        charter=charter,
        out=out,
        state_file=state_file,
        adopt=adopt,
        lora=wished(lora, lora_targets, adopt, seed),
        chat_template=chat_template,
        corpora=corpus or (),
        seed=seed,
        sets_rate=sets_rate,
        chosen=Chosen(
            sequence_length=sequence_length if arguments.is_typed(context, "sequence_length") else None,
            batch_size=batch_size if arguments.is_typed(context, "batch_size") else None,
        ),
        wish=wish,
        sets_ranges=arguments.is_typed(context, "initial_rms"),
        notes=notes,
    )


@wraps(draft)
def new(*typed: Any, json: bool = False, **named: Any) -> None:
    """The command: its options are those of `draft`."""
    made = draft(*typed, json=json, **named)
    charter, start = begin(made)
    if charter.model.is_adapter:
        charter = with_adapter_batch(charter, made.chosen)
    if charter.model.checkpoint_digest:
        charter = charter if made.sets_rate else with_safe_rate(charter, made.wish.rounds)
        start.try_with(charter)
    charter, pacing = paced(stated(charter if made.sets_ranges else with_ranges(charter)), made.wish)
    charter = write(replace(made, charter=charter), start)
    note_places(made.out, start.places(charter))
    notes = "".join(f"note: {text}\n" for text in (*made.notes, *quorum_warnings(charter), *_small_regions(charter)))
    founders, training = charter.founders, charter.training
    size = f"{charter.model.parameters:,} parameters"
    if charter.model.is_adapter:
        size = size_in_words(charter.model)
        notes = (
            f"an inner step has {training.batch_size:,} x {training.sequence_length:,} tokens (--batch-size, "
            f"--sequence-length), at a rate of {training.inner_lr:g} (--inner-lr)\n{notes}"
        )
    show(
        {"file": str(made.out), "state_file": str(made.state_file), "run_id": run_id(charter)}
        | {"parameters": charter.model.parameters, "state_digest": charter.model.state_digest}
        | {"waits": charter.training.waits, "fragments": charter.training.fragments, "pacing": pacing},
        f"run {run_id(charter)}\ncharter in {made.out}, state 0 in {made.state_file} "
        f"({size})\n{pacing}\n{notes}"
        f"next: {founders.threshold} of {len(founders.keys)} founders run "
        f"`tapestry charter sign {made.out} --identity KEY`",
        as_json=json,
    )


def begin(made: Draft) -> "tuple[manifest.Charter, Start]":
    """Makes or adopts the weights. Returns them, and the charter with their facts. Raises as `start.adopted`."""
    from peers.founding import start

    if made.chat_template is not None and (made.adopt is None or made.adopt.is_file() or made.corpora):
        raise UsageError(
            "--chat-template needs a model's folder or id in --adopt, and no --corpus: for a corpus, save the template "
            "as chat_template.jinja beside the tokenizer, and pack the corpus with that"
        )
    if made.adopt is None:
        return start.fresh(made.charter, made.corpora, made.seed)
    return start.adopted(made.charter, made.corpora, made.adopt, made.lora, made.chat_template)


def write(made: Draft, start: "Start") -> manifest.Charter:
    """Writes the charter and state 0, or none of them. Returns the charter as it is written.

    Raises:
        CharterError: the charter breaks a rule, or the disk refuses.
    """
    from peers.models import model  # imports torch
    from swarm.state.run import outer_rule

    charter = made.charter
    has_other_vectors = outer_rule(charter.outer).vectors != outer_rule(start.outer).vectors
    if has_other_vectors or charter.reduce.chunk_elements != start.chunk_elements:
        digest = model.state0_digest(start.base_N, charter.outer, charter.reduce)
        charter = msgspec.structs.replace(charter, model=msgspec.structs.replace(charter.model, state_digest=digest))
    with said_with_options(options.OPTIONS):
        check_charter(charter)
    model.write_state0(made.state_file, start.base_N, start.files)
    try:
        files.write(made.out, SignedCharter(charter=charter))
    except CharterError:
        made.state_file.unlink()  # useless alone, and it would block the next attempt
        raise
    return charter


def _small_regions(charter: manifest.Charter) -> list[str]:
    """A note if the members are too few to fill every region, unless they have peers in several."""
    least, regions, rule = charter.reduce.least_members, len(charter.regions), charter.aggregation
    is_masked = isinstance(rule, manifest.SecureSum) and rule.across_regions
    if is_masked or 1 in (least, regions) or len(charter.members) + charter.admits_volunteers >= least * regions:
        return []
    return [
        f"updates leave a region only if {least} members have peers in it. If they have not, name all countries in one "
        "--region, or add --aggregation secure_sum --mask-across-regions"
    ]


def _shared(folders: Sequence[Path], licences: Sequence[str]) -> tuple[manifest.Corpus, ...]:
    """The charter's entries for the corpora that the run provides."""
    from peers.data.progress import shown_reading
    from peers.data.shards.sharing import as_shared

    if not folders:
        raise UsageError("--share is for text that --corpus names")
    found: list[manifest.Corpus] = []
    for folder in folders:
        with shown_reading(folder) as progress:
            found.append(as_shared(folder, licences, progress))
    return tuple(found)


def _model(config: Path | None, adopt: Path | None, corpora: Sequence[Path], *, share: bool) -> manifest.Model:
    """As far as the model is known before its weights are made."""
    config_json, tokenizer_digest = _config(config, adopt), ""
    if corpora:
        from peers.data.shards.manifest import TOKENIZER_FOLDER, read_manifest
        from peers.data.tokens import config_of_tokens, read_tokenizer

        if adopt is not None and not share:
            raise UsageError("--corpus gives a new model its tokens, and --adopt brings its own: leave one out")
        if len(corpora) > 1 and not share:
            raise UsageError("several --corpus are for --share: one is enough to give the run its tokens")
        packed, *others = map(read_manifest, corpora)
        for folder, other in zip(corpora[1:], others, strict=True):
            if other.tokenizer != packed.tokenizer:
                raise UsageError(
                    f"{folder} has other tokens than {corpora[0]}: pack its text again, with "
                    f"`tapestry corpus pack --tokenizer {corpora[0] / TOKENIZER_FOLDER}`"
                )
        tokenizer_digest = packed.tokenizer
        if adopt is None:
            fields = msgspec.json.decode(config_json, type=dict[str, Any])
            bos = read_tokenizer(corpora[0] / TOKENIZER_FOLDER).bos
            fields = with_tokens(fields, config_of_tokens(packed.vocabulary, packed.boundary, bos))
            config_json = msgspec.json.encode(fields).decode()
    return manifest.Model(
        config_json=config_json,
        parameters=1,
        schema_digest="0" * 64,
        state_digest="0" * 64,
        tokenizer_digest=tokenizer_digest,
    )


def _config(config: Path | None, adopt: Path | None) -> str:
    if (config is None) == (adopt is None):
        raise UsageError("give either --config or --adopt")
    if adopt is not None:
        return ""
    assert config is not None
    return arguments.compact_json(config, "--config")


def _outer(kind: Literal["nesterov", "adamw"], lr: float | None, momentum: float) -> manifest.Outer:
    if kind == "nesterov":
        return manifest.Nesterov(lr=0.7 if lr is None else lr, momentum=momentum)
    return manifest.AdamW(lr=1e-3 if lr is None else lr)


def _member(text: str) -> manifest.Member:
    name, key = arguments.named(text, "--member")
    return manifest.Member(name=name, key=arguments.peer_id(key, "--member"))


def _region(text: str) -> manifest.Region:
    name, codes = arguments.named(text, "--region")
    return manifest.Region(
        name=name, jurisdictions=tuple(countries.code_of(code, "--region") for code in codes.split(","))
    )
