"""Chooses the settings of `tapestry found --mode gradient`, whose rounds are the steps of data-parallel training.

The usual presets choose the model, the batch, the rate and the rules for voting. This file then replaces their rounds:
every peer waits for each round, and the optimizer is the one that the trainers declare (`swarm.chain.declared_step`).
"""

import dataclasses
import math

from msgspec.structs import replace

from peers.founding import throughput
from peers.founding.claims import with_bounded_claims
from peers.founding.hyperparameters import usual_decay, with_reachable_tokens
from peers.founding.options import RunOptions
from peers.founding.presets import Preset
from swarm.charter.manifest import Charter, DeclaredOuter
from swarm.charter.needs import with_needs
from swarm.errors import UsageError

OPEN_DATA_ONLY = "open data only, because gradients can reveal their batch"
_MAX_WAIT_SHARE = 0.5
"""With more waiting, two peers are slower than one that trains alone."""


def refuse_contradictions(options: RunOptions) -> None:
    """Raise `UsageError` if the founder typed an option that a run of mode `gradient` cannot follow."""
    conflicts = (
        (options.is_secure, "--secure", f"it takes {OPEN_DATA_ONLY}"),
        (options.epsilon, "--epsilon", f"it takes {OPEN_DATA_ONLY}"),
        (options.is_public, "--public", "its trainers choose the optimizer, so all must be trusted, as with --open"),
        (options.wait is False, "--no-wait", "each gradient needs the newest weights"),
        (options.inner_optimizer == "muon", "--inner-optimizer muon", "its steps are those of AdamW, Adam or SGD"),
        (options.has_outer_plugin, "--outer", "its only optimizer is that of the trainers"),
        (options.monthly_gb, "--monthly-gb", "every step costs a round's traffic"),
        ((options.tflops or 0) >= throughput.CLUSTER_TFLOPS, "the --tflops of a cluster", "a peer has one device"),
    )
    for is_typed, option, reason in conflicts:
        if is_typed:
            raise UsageError(f"--mode gradient does not go with {option}: {reason}. Leave one of them out")


def draft_options(options: RunOptions) -> RunOptions:
    """Return the options from which the usual presets make the charter that `preset_for_gradients` converts.

    Options of mode `diloco` stay as they are.

    Raises:
        UsageError: The members' countries call for secure sums.
    """
    if options.mode != "gradient":
        return options
    if options.is_secure:
        countries = ",".join(code for region in options.regions for code in region.jurisdictions)
        raise UsageError(
            f"--mode gradient takes {OPEN_DATA_ONLY}, and masks nothing at borders. If the members accept that, "
            f"make them one region with --region all={countries}"
        )
    return dataclasses.replace(
        options,
        mode="diloco",
        inner_steps=options.inner_steps or 1,
        inner_optimizer="adamw",
        allows_lean=False,
        codec=options.codec or "int8",
        votes=bool(options.votes),  # scoring every step would cost more than training it
    )


def preset_for_gradients(preset: Preset) -> Preset:
    """Return a preset like the given one, whose runs average gradients. It takes the result of `draft_options`."""

    def complete(draft: Charter, options: RunOptions) -> Charter:
        charter = preset.complete(draft, options)
        training = replace(
            charter.training,
            mode="gradient",
            inner_steps=options.inner_steps,
            round_seconds=options.round_seconds or 0.0,
            min_round_tokens=0,
            min_round_steps=0,
            fragments=1,
            waits=True,
            late="drop",  # a gradient belongs to the weights at which it was computed
            recipe=replace(charter.training.recipe, warmup_steps=_warmup_steps(charter, options)),
        )
        charter = replace(
            charter,
            training=training,
            lr_decay=usual_decay(options.rounds) if options.rounds else charter.lr_decay,
            outer=DeclaredOuter(),
            # Spot checks judge the change of the weights over several steps.
            weights=replace(charter.weights, policy="tokens", audited=False),
            quorum=replace(charter.quorum, island=False),  # a loop would use up its steps, and move no weight
        )
        if charter.model.config_json:
            charter = with_reachable_tokens(charter, options)
        return with_needs(with_bounded_claims(charter, options))

    return preset._replace(complete=complete)


def _warmup_steps(charter: Charter, options: RunOptions) -> int:
    """Return the warm-up in each peer's steps, unless rounds stay timed, in which case it counts those of all peers."""
    warmup_steps = charter.training.recipe.warmup_steps
    is_own_model = not charter.model.config_json  # its founder cannot state a number of peers
    if is_own_model or options.round_seconds or not charter.training.round_seconds:
        return warmup_steps
    return math.ceil(warmup_steps / throughput.peers_at_once(options))


def overview_rows(charter: Charter) -> list[tuple[str, str]]:
    """Return what the founder has to know about the mode, or nothing in mode `diloco`."""
    if charter.training.mode != "gradient":
        return []
    optimizer = "AdamW" if charter.model.config_json else "your AdamW, Adam or SGD"
    return [("mode", f"each round is one step of {optimizer} on the mean gradient"), ("data", OPEN_DATA_ONLY)]


def waiting_advice(charter: Charter, options: RunOptions) -> list[str]:
    """Return a remedy if the expected links make the built-in trainers wait for most of the time."""
    waiting_share = throughput.waiting_share(charter, options)
    if waiting_share < _MAX_WAIT_SHARE:
        return []
    return [
        f"at {options.link_mbit:g} Mbit/s (--link-mbit) trainers wait {waiting_share:.0%} of the time: "
        "raise --batch-size, or leave out --mode gradient"
    ]
