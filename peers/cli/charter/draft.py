"""Turns the options of `tapestry charter new` into a charter that lacks only the facts of its weights."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, cast

import msgspec
import typer

from peers.cli import arguments
from peers.cli.charter import options
from peers.cli.option_names import said_with_options
from peers.cli.output import JsonFlag
from peers.founding.pacing import Wish
from peers.founding.recipe import Chosen
from peers.founding.secure import refuse_contradictions
from peers.founding.usual_recipe import usual_decay, usual_recipe
from peers.models.lora.options import Lora, wished
from swarm.charter import countries, manifest
from swarm.charter.model_config import with_tokens
from swarm.charter.needs import stated
from swarm.charter.signing import check_charter
from swarm.clock import unix_s
from swarm.errors import UsageError

MIN_MEMBERS_FOR_A_CAP = 3
"""With fewer members, a cap of 50 % leaves no choice."""
_CODEC = manifest.Reduce().codec
_FLOOR_RMS = manifest.SecureSum().floor_rms
_MOMENTUM = manifest.Nesterov().momentum
# The option that sets each key of the charter, for error messages.
OPTIONS = {
    "run.name": "--name",
    "run.expires": "--valid-days",
    "model.config_json": "--config",
    "model.adapter.rank": "--lora",
    "model.adapter.targets": "--lora-targets",
    "training.mode": "--mode",
    "training.inner_steps": "--inner-steps",
    "training.target_tokens": "--target-tokens",
    "training.round_seconds": "--round-seconds",
    "training.late": "--late",
    "training.fragments": "--fragments",
    "training.waits": "--wait",
    "training.batch_size": "--batch-size",
    "training.sequence_length": "--sequence-length",
    "training.inner_lr": "--inner-lr",
    "training.recipe": "--inner-optimizer",
    "lr_decay": "--rounds",
    "outer.kind": "--outer",
    "outer.lr": "--outer-lr",
    "outer.momentum": "--outer-momentum",
    "reduce.codec": "--codec",
    "reduce.result_codec": "--result-codec",
    "reduce.chunk_elements": "--chunk-elements",
    "reduce.levels": "--levels",
    "reduce.max_rms": "--max-rms",
    "reduce.min_contributors": "--min-contributors",
    "reduce.single_update_may_cross": "--single-update-may-cross",
    "aggregation.kind": "--aggregation",
    "aggregation.guarded": "--no-guards",
    "aggregation.across_regions": "--mask-across-regions",
    "aggregation.initial_rms": "--initial-rms",
    "weights.policy": "--weights",
    "weights.cap_percent": "--cap-percent",
    "quorum.kind": "--quorum",
    "quorum.island": "--island",
    "quality.kind": "--quality",
    "quality.tolerance_percent": "--quality-tolerance",
    "quality.silence": "--quality-silence",
    "governance.amend_threshold": "--amend-threshold",
    "privacy.delta": "--privacy-delta",
    "data.licences": "--data-licence",
    "data.corpora": "--share",
    "regions": "--region",
    "members": "--member",
    "founders.keys": "--founder",
    "founders.threshold": "--threshold",
    "genesis": "--genesis",
    "genesis.witnesses": "--witness",
}
"""The charter's keys, and the options that set them: errors about a charter name its keys only."""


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
    if aggregation == "secure_sum":
        refuse_contradictions(weights=weights, waits=wait, fragments=fragments, quorum=quorum)
        wait = True if round_seconds else wait
    elif round_seconds:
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
    with said_with_options(OPTIONS):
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
    )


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
