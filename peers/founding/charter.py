"""Writes a new run's charter and initial weights, for `tapestry found` and `tapestry charter new`.

This takes two steps, so that a mistyped option fails before the slow part begins. `draft_charter` builds and checks
everything that is known without the weights, which is called the *draft*. `write_charter` then creates the weights, and
lets a *preset*, the command's policy for the settings that the founder left open, complete the draft to suit the model.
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
from peers.founding.faults import with_faults
from peers.founding.hyperparameters import DAY_S, usual_decay, usual_optimizer_settings, with_spare_days
from peers.founding.masking_groups import with_counted_members, with_masking_groups, with_wide_ranges
from peers.founding.options import RunOptions
from peers.founding.plugins import outer_plugin, with_codec_plugin
from peers.founding.presets import Preset
from peers.models.lora.options import parse_lora_options
from peers.terminal.option_names import name_options_in_errors
from swarm.charter import files, manifest
from swarm.charter.model import with_tokens
from swarm.charter.needs import with_needs
from swarm.charter.rules import check_charter
from swarm.charter.signing import SignedCharter
from swarm.clock import unix_s
from swarm.errors import CharterError, UsageError
from swarm.platform.files import remove_file
from swarm.text.escaping import shell_word
from swarm.vector.codec_names import is_built_in

if TYPE_CHECKING:
    from peers.models.progress import Notify

MIN_MEMBERS_FOR_A_CAP = 3
"""With fewer members, capping each one's weight in the mean at 50 % would leave no choice of weights."""
OPTION_BY_KEY = {
    "run.name": "--name",
    "run.expires": "--valid-days",
    "run.description": "--description",
    "run.contact": "--contact",
    "run.install_from": "--install-from",
    "run.page": "--page",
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
    "quorum.faults": "--faults",
    "quorum.island": "--train-alone",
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
"""Maps the charter's keys to the options that set them, because errors about a charter name only its keys."""


def initial_weights_path(charter_file: Path) -> Path:
    """Return the file beside a charter that holds the run's initial weights."""
    return charter_file.with_name(f"{charter_file.stem}.state0.safetensors")


def write_charter(
    out: Path, options: RunOptions, preset: Preset, report: "Notify"
) -> tuple[manifest.Charter, list[str]]:
    """Write an unsigned charter and its initial weights: either both files or neither.

    Returns:
        The charter, and warnings about its model.

    Raises:
        TapestryError: The options break a rule, the model cannot be made or trained, or a file cannot be written.
    """
    drafted = draft_charter(options)
    lora = parse_lora_options(options.lora, options.lora_targets, options.adopt, options.seed)

    from peers.founding.initial_weights import create_initial_weights  # imports numpy
    from peers.founding.withdrawn_data import withdrawn_data_warnings
    from peers.models.initial_state_file import create_initial_state_file
    from swarm.charter.components import outer_rule

    with create_initial_state_file(initial_weights_path(out)) as file:
        charter, weights = create_initial_weights(drafted, options, lora, file.allocate_base, report)
        charter = preset.complete(charter, options)
        charter = with_spare_days(charter, options)
        charter = with_needs(charter)

        if preset.tries_new_models or charter.model.checkpoint_digest:
            report("trying a training step")
            weights.try_training_step(charter)

        report("writing the initial weights")
        # The state was hashed for the draft. The preset may have changed its chunks or the outer optimizer's vectors.
        has_other_vectors = outer_rule(charter.outer).dtypes != outer_rule(drafted.outer).dtypes
        if has_other_vectors or charter.reduce.chunk_elements != drafted.reduce.chunk_elements:
            from peers.models.initial_state import initial_state_digest

            digest = initial_state_digest(weights.base_N, charter.outer, charter.reduce, report)
            charter = replace(charter, model=replace(charter.model, state_digest=digest))
        with name_options_in_errors(OPTION_BY_KEY):
            check_charter(charter)

        file.finish(weights.files)
        try:
            files.write(out, SignedCharter(charter=charter))
        except CharterError:
            remove_file(initial_weights_path(out))  # It is useless alone, and would block the next attempt.
            raise

    locations: dict[str, Path] = {}
    if preset.saves_corpus_locations:
        for corpus, folder in zip(charter.data.corpora, options.corpus or (), strict=True):
            locations[corpus.digest] = folder
    save_locations(out, locations | weights.locations)
    return charter, [*weights.warnings, *withdrawn_data_warnings(options.adopt)]


def draft_charter(options: RunOptions) -> manifest.Charter:
    """Return the charter as far as it is known without the weights.

    Values that are left to the preset have the defaults of the charter's own fields.

    Raises:
        TapestryError: The options break a rule of charters, or a corpus cannot be read.
    """
    created = int(unix_s())
    data = manifest.Data(licences=tuple(options.data_licence or ()), corpora=_draft_corpora(options))
    if options.is_secure:
        _refuse_contradictions(options)

    more_than_two_thirds = 2 * len(options.founders) // 3 + 1
    charter = manifest.Charter(
        run=manifest.RunTable(
            name=options.name,
            created=created,
            expires=created + options.valid_days * DAY_S,
            description=re.sub(r"[ \t\r\n]+", " ", options.description).strip(),  # pasted text has line breaks
            contact=options.contact.strip(),
            install_from=options.install_from.strip().removeprefix("git+"),
            page=options.page.strip(),
        ),
        model=_draft_model(options),
        training=_draft_training(options),
        lr_decay=usual_decay(options.rounds),
        outer=_draft_outer(options),
        reduce=_draft_reduce(options),
        aggregation=_draft_aggregation(options),
        weights=_draft_weights(options),
        deadlines=manifest.MEASURED_DEADLINES,
        quorum=manifest.Quorum(kind=options.quorum or _usual_quorum(options), island=options.train_alone),
        quality=_draft_quality(options),
        admission=_draft_admission(options),
        governance=manifest.Governance(amend_threshold=options.amend_threshold, ordered_log=True),
        privacy=manifest.Privacy(delta=options.privacy_delta),
        data=data,
        regions=options.regions,
        members=options.members,
        founders=manifest.Founders(
            keys=options.founders, threshold=options.threshold or more_than_two_thirds, opening_key=options.opening_key
        ),
        genesis=options.genesis,
    )
    if options.faults is not None:
        charter = with_faults(charter, options.faults)
    if options.is_secure and charter.reduce.verified:
        charter = with_counted_members(with_masking_groups(charter, options.peers or 0))
        charter = with_wide_ranges(charter, charter.training.inner_steps)
    charter = with_needs(charter)
    with name_options_in_errors(OPTION_BY_KEY):
        check_charter(charter)

    if options.config_json or options.adopt:
        return charter
    return default_model.with_default_model(charter, options)


def _without_none(**values: Any) -> dict[str, Any]:
    """Return the keyword arguments that are not None, so that the other fields keep their defaults."""
    return {name: value for name, value in values.items() if value is not None}


def _draft_training(options: RunOptions) -> manifest.Training:
    training = manifest.Training(
        mode=options.mode,
        target_tokens=options.target_tokens,
        round_seconds=options.round_seconds or 0.0,
        waits=bool(options.waits) or not options.round_seconds,
        late=options.late,
        **_without_none(inner_steps=options.inner_steps, inner_lr=options.inner_lr),
        **_without_none(batch_size=options.batch_size, sequence_length=options.sequence_length),
    )
    optimizer = options.inner_optimizer or "adamw"
    settings = usual_optimizer_settings(options.mode, optimizer, training.inner_steps, options.rounds)
    return replace(training, recipe=settings)


def _draft_outer(options: RunOptions) -> manifest.Outer:
    if options.outer == "nesterov":
        return manifest.Nesterov(**_without_none(lr=options.outer_lr, momentum=options.outer_momentum))
    if options.outer == "adamw":
        return manifest.AdamW(**_without_none(lr=options.outer_lr))
    return outer_plugin(options.outer, options.outer_lr)


def _draft_reduce(options: RunOptions) -> manifest.Reduce:
    from swarm.vector.codec import BLOCK_ELEMENTS  # imports numpy

    reduce = manifest.Reduce(
        chunk_elements=options.chunk_elements,
        levels=cast(Literal[1, 2], options.levels),
        max_rms=options.max_rms,
        min_contributors=options.min_contributors,
        single_update_may_cross=options.single_update_may_cross,
    )
    codec = options.codec or "int8"
    if is_built_in(codec):
        reduce = replace(reduce, codec=codec, block_elements=BLOCK_ELEMENTS.get(codec, reduce.block_elements))
    else:
        reduce = with_codec_plugin(reduce, codec)
    return replace(reduce, result_codec=options.result_codec or reduce.result_codec)


def _draft_aggregation(options: RunOptions) -> manifest.SecureSum | manifest.Mean:
    if not options.is_secure:
        return manifest.Mean(guarded=not options.no_guards)
    secure_sum = manifest.SecureSum(
        across_regions=options.mask_across_regions, **_without_none(initial_rms=options.initial_rms)
    )
    return replace(secure_sum, floor_rms=min(secure_sum.floor_rms, secure_sum.initial_rms))


def _draft_weights(options: RunOptions) -> manifest.Weights:
    counts_tokens = bool(options.round_seconds) and not options.is_secure
    usual_policy = "tokens" if counts_tokens else "uniform"

    members = len(options.members)
    if options.is_open or options.mixed:
        members += 1  # All volunteers together count as one member.
    usual_cap_percent = 50 if members >= MIN_MEMBERS_FOR_A_CAP else 100

    return manifest.Weights(
        policy=options.weights or usual_policy, cap_percent=options.cap_percent or usual_cap_percent
    )


def _draft_quality(options: RunOptions) -> manifest.NoFloor | manifest.QualityVotes:
    if options.quality == "none":
        return manifest.NoFloor()
    return manifest.QualityVotes(tolerance_percent=options.quality_tolerance, silence=options.quality_silence)


def _draft_admission(options: RunOptions) -> manifest.Admission:
    if options.is_open:
        return manifest.Admission(kind="open", volunteers="train" if options.is_public else "vote")
    return manifest.Admission(kind="mixed" if options.mixed else "member")


def _usual_quorum(options: RunOptions) -> Literal["majority", "committee", "available"]:
    """Return the rule for who commits a round, if the founder has not given `--quorum`."""
    if options.genesis.witnesses or options.faults:
        return "majority"
    if options.round_seconds and not options.is_secure:
        return "committee" if len(options.members) <= 1 else "majority"
    return "available" if options.is_open else "majority"


def _refuse_contradictions(options: RunOptions) -> None:
    """Raise a `CharterError` if the founder typed an option that secure sums cannot follow."""
    conflicts = (
        (
            options.weights == "tokens",
            "--weights tokens",
            "they have uniform weights, since token counts do not fit into their sums",
        ),
        (options.quorum == "committee", "--quorum committee", "a majority commits their rounds"),
    )
    for is_typed, option, reason in conflicts:
        if is_typed:
            raise CharterError(f"{option} does not go with secure sums: {reason}. Leave it out")


def _draft_corpora(options: RunOptions) -> tuple[manifest.Corpus, ...]:
    """Return the charter's entries for the corpora that the run provides to its peers."""
    if not options.share:
        return ()
    if not options.corpus:
        raise UsageError("--share is for text that --corpus names")

    from peers.data.progress import show_reading
    from peers.data.shards.sharing import describe_for_charter

    corpora: list[manifest.Corpus] = []
    for folder in options.corpus:
        with show_reading(folder) as progress:
            corpora.append(describe_for_charter(folder, tuple(options.data_licence or ()), progress))
    if options.replays:
        corpora[-1] = replace(corpora[-1], replay=True)
    return with_shares(corpora, options.shares) if options.shares else tuple(corpora)


def _draft_model(options: RunOptions) -> manifest.Model:
    """Return the model's config and tokenizer, with placeholders for the facts that depend on its weights."""
    corpora = options.corpus
    config_json = options.config_json
    tokenizer_digest = ""
    if not config_json and options.adopt is None:
        # This config only carries the vocabulary until `with_default_model` has chosen a shape.
        config_json = json.dumps(default_model.SHAPES[-1].config(1))

    if corpora:
        from peers.data.shards.manifest import TOKENIZER_FOLDER, read_manifest
        from peers.data.tokens import config_of_tokens, read_tokenizer

        if options.adopt is not None and not options.share:
            raise UsageError("--corpus gives a new model its tokens, and --adopt brings its own: leave one out")
        if len(corpora) > 1 and not options.share:
            raise UsageError("several --corpus are for --share: one is enough to give the run its tokens")

        first, *others = map(read_manifest, corpora)
        for folder, other in zip(corpora[1:], others, strict=True):
            if other.tokenizer != first.tokenizer:
                raise UsageError(
                    f"{folder} has other tokens than {corpora[0]}: pack its text again, with "
                    f"`tapestry corpus pack --tokenizer {shell_word(corpora[0] / TOKENIZER_FOLDER)}`"
                )
        tokenizer_digest = first.tokenizer

        if options.adopt is None:  # A new model takes its vocabulary from the corpus.
            config = msgspec.json.decode(config_json, type=dict[str, Any])
            bos = read_tokenizer(corpora[0] / TOKENIZER_FOLDER).bos
            config = with_tokens(config, config_of_tokens(first.vocabulary, first.boundary, bos))
            config_json = msgspec.json.encode(config).decode()

    return manifest.Model(
        config_json=config_json,
        parameters=1,
        schema_digest="0" * 64,
        state_digest="0" * 64,
        tokenizer_digest=tokenizer_digest,
    )
