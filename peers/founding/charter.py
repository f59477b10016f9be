"""Makes a new run's charter and state 0 from a founder's options, for `tapestry found` and `tapestry charter new`.

`draft_charter` has all that is known without the weights. `write_charter` adds the model's facts and a preset's choices.
"""

import json
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, cast

import msgspec
from msgspec.structs import replace

from peers.data.locations import save_locations
from peers.founding import default_model
from peers.founding.corpora import with_shares
from peers.founding.hyperparameters import DAY_S, usual_decay, usual_optimizer_settings, with_spare_days
from peers.founding.options import RunOptions
from peers.founding.presets import Preset
from peers.models.lora.options import wished
from peers.terminal.option_names import name_options_in_errors
from swarm.charter import files, manifest
from swarm.charter.model import with_tokens
from swarm.charter.needs import stated
from swarm.charter.rules import check_charter
from swarm.charter.signing import SignedCharter
from swarm.clock import unix_s
from swarm.compat.charters import for_model_files, without_older_peers
from swarm.errors import CharterError, UsageError
from swarm.text.escaping import shell_word

if TYPE_CHECKING:
    from peers.models.model import Say

MIN_MEMBERS_FOR_A_CAP = 3
"""With fewer members, a cap of 50 % leaves no choice."""
OPTION_BY_KEY = {
    "run.name": "--name",
    "run.expires": "--valid-days",
    "run.description": "--description",
    "run.contact": "--contact",
    "run.install_from": "--install-from",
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


def initial_weights_path(charter_file: Path) -> Path:
    return charter_file.with_name(f"{charter_file.stem}.state0.safetensors")


def write_charter(out: Path, options: RunOptions, preset: Preset, say: "Say") -> tuple[manifest.Charter, list[str]]:
    """Writes an unsigned charter and its state 0, or none of them. Returns the charter, and warnings on its model.

    Raises:
        TapestryError: the options break a rule, the model cannot be made or trained, or the disk refuses.
    """
    drafted = draft_charter(options)
    lora = wished(options.lora, options.lora_targets, options.adopt, options.seed)

    from peers.founding.initial_weights import create_initial_weights  # imports numpy
    from peers.models.initial_state_file import create_initial_state_file
    from swarm.chain.run import outer_rule

    with create_initial_state_file(initial_weights_path(out)) as file:
        charter, start = create_initial_weights(drafted, options, lora, file.room, say)
        charter = without_older_peers(with_spare_days(preset.complete(charter, options), options))
        charter = for_model_files(charter, sum(map(len, start.files.values())))
        if preset.tries_new_models or charter.model.checkpoint_digest:
            say("trying a training step")
            start.try_with(charter)
        say("writing state 0")
        # State 0 was hashed for the draft. A preset may have changed its chunks, or the vectors of its outer step.
        has_other_vectors = outer_rule(charter.outer).dtypes != outer_rule(drafted.outer).dtypes
        if has_other_vectors or charter.reduce.chunk_elements != drafted.reduce.chunk_elements:
            from peers.models.model import initial_state_digest  # imports torch

            digest = initial_state_digest(start.base_N, charter.outer, charter.reduce, say)
            charter = replace(charter, model=replace(charter.model, state_digest=digest))
        with name_options_in_errors(OPTION_BY_KEY):
            check_charter(charter)
        file.finish(start.files)
        try:
            files.write(out, SignedCharter(charter=charter))
        except CharterError:
            initial_weights_path(out).unlink()  # useless alone, and it would block the next attempt
            raise
    texts = zip(charter.data.corpora, options.corpus or (), strict=True) if preset.notes_corpora else ()
    save_locations(out, {corpus.digest: folder for corpus, folder in texts} | start.places)
    return charter, start.warnings


def draft_charter(options: RunOptions) -> manifest.Charter:
    """The charter as far as it is known without the weights: a mistyped rule should not cost a minute.

    Values that are left to the preset have the defaults of the charter's own fields. Raises TapestryError.
    """
    founders, created = options.founders, int(unix_s())
    data = manifest.Data(licences=tuple(options.data_licence or ()), corpora=_corpora(options))
    if options.is_secure:
        _refuse_contradictions(options)
    counts_tokens = bool(options.round_seconds) and not options.is_secure
    has_cap = len(options.members) + (options.is_open or options.mixed) >= MIN_MEMBERS_FOR_A_CAP
    codec = options.codec or manifest.Reduce().codec
    masked = manifest.SecureSum(across_regions=options.mask_across_regions, **_given(initial_rms=options.initial_rms))
    masked = replace(masked, floor_rms=min(masked.floor_rms, masked.initial_rms))
    charter = manifest.Charter(
        run=manifest.RunTable(
            name=options.name,
            created=created,
            expires=created + options.valid_days * DAY_S,
            description=re.sub(r"[ \t\r\n]+", " ", options.description).strip(),  # pasted text has line breaks
            contact=options.contact.strip(),
            install_from=options.install_from.strip().removeprefix("git+"),
        ),
        model=_model(options),
        training=_training(options),
        lr_decay=usual_decay(options.rounds),
        outer=manifest.Nesterov(**_given(lr=options.outer_lr, momentum=options.outer_momentum))
        if options.outer == "nesterov"
        else manifest.AdamW(**_given(lr=options.outer_lr)),
        reduce=manifest.Reduce(
            codec=codec,
            block_elements=manifest.BLOCK_ELEMENTS.get(codec, manifest.Reduce().block_elements),
            result_codec=options.result_codec or "",
            chunk_elements=options.chunk_elements,
            levels=cast(Literal[1, 2], options.levels),
            max_rms=options.max_rms,
            min_contributors=options.min_contributors,
            single_update_may_cross=options.single_update_may_cross,
        ),
        aggregation=masked if options.is_secure else manifest.Mean(guarded=not options.no_guards),
        weights=manifest.Weights(
            policy=options.weights or ("tokens" if counts_tokens else "uniform"),
            cap_percent=options.cap_percent or (50 if has_cap else 100),
        ),
        deadlines=manifest.MEASURED_DEADLINES,
        quorum=manifest.Quorum(kind=options.quorum or _usual_quorum(options), island=options.island),
        quality=manifest.NoFloor()
        if options.quality == "none"
        else manifest.QualityVotes(tolerance_percent=options.quality_tolerance, silence=options.quality_silence),
        admission=manifest.Admission(kind="open" if options.is_open else "mixed" if options.mixed else "member"),
        governance=manifest.Governance(amend_threshold=options.amend_threshold),
        privacy=manifest.Privacy(delta=options.privacy_delta),
        data=data,
        regions=options.regions,
        members=options.members,
        founders=manifest.Founders(keys=founders, threshold=options.threshold or 2 * len(founders) // 3 + 1),
        genesis=options.genesis,
    )
    charter = stated(charter)
    with name_options_in_errors(OPTION_BY_KEY):
        check_charter(charter)
    return charter if options.config_json or options.adopt else default_model.with_default_model(charter, options)


def _given(**values: Any) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}


def _training(options: RunOptions) -> manifest.Training:
    training = manifest.Training(
        mode=options.mode,
        target_tokens=options.target_tokens,
        round_seconds=options.round_seconds or 0.0,
        waits=bool(options.waits) or not options.round_seconds,
        late=options.late,
        **_given(inner_steps=options.inner_steps, inner_lr=options.inner_lr),
        **_given(batch_size=options.batch_size, sequence_length=options.sequence_length),
    )
    recipe = usual_optimizer_settings(
        options.mode, options.inner_optimizer or "adamw", training.inner_steps, options.rounds
    )
    return replace(training, recipe=recipe)


def _usual_quorum(options: RunOptions) -> Literal["majority", "committee", "available"]:
    if options.genesis.witnesses:
        return "majority"
    if options.round_seconds and not options.is_secure:
        return "committee" if len(options.members) <= 1 else "majority"
    return "available" if options.is_open else "majority"


def _refuse_contradictions(options: RunOptions) -> None:
    """Raises CharterError for typed options that secure sums cannot follow."""
    weights = options.weights
    for is_typed, option, why in (
        (weights == "tokens", "--weights tokens", "they have uniform weights, since token counts do not fit 16 bits"),
        (options.wait is False, "--no-wait", "their trainers wait for each round"),
        (options.quorum == "committee", "--quorum committee", "a majority commits their rounds"),
    ):
        if is_typed:
            raise CharterError(f"{option} does not go with secure sums: {why}. Leave it out")


def _corpora(options: RunOptions) -> tuple[manifest.Corpus, ...]:
    """The charter's entries for the corpora that the run provides."""
    if not options.share:
        return ()
    if not options.corpus:
        raise UsageError("--share is for text that --corpus names")

    from peers.data.progress import show_reading
    from peers.data.shards.sharing import describe_for_charter

    found: list[manifest.Corpus] = []
    for folder in options.corpus:
        with show_reading(folder) as progress:
            found.append(describe_for_charter(folder, tuple(options.data_licence or ()), progress))
    return with_shares(found, options.shares) if options.shares else tuple(found)


def _model(options: RunOptions) -> manifest.Model:
    """As far as the model is known before its weights are made."""
    adopt, share, corpora = options.adopt, options.share, options.corpus
    config_json, tokenizer_digest = options.config_json, ""
    if not config_json and adopt is None:  # it only carries the tokens until `with_first_model` has chosen a shape
        config_json = json.dumps(default_model.llama_config(default_model.SHAPES[-1], 1))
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
                    f"`tapestry corpus pack --tokenizer {shell_word(corpora[0] / TOKENIZER_FOLDER)}`"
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
