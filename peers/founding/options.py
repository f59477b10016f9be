"""A founder's options for a new run. `tapestry found` and `tapestry charter new` both fill one `RunOptions`.

A field with a help text is an option of `charter new`. `found` offers fewer options, and has its own texts for them.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

import typer

from swarm.charter import manifest, rules
from swarm.charter.manifest import Codec, Genesis, Member, Region
from swarm.identity.peer_id import PeerId

PEOPLE_PANEL = "Who takes part"
_NO_KEY = PeerId("")
_EMPTY_GENESIS = Genesis(peers=())


def option(panel: str | None, metavar: str | None, text: str, *names: str, **settings: Any) -> Any:
    """Declare a Typer option whose help `text` appears in the given panel of `--help`."""
    return typer.Option(*names, metavar=metavar, description=text, rich_help_panel=panel, **settings)


# Each of these declares an option in one panel of `--help`.
_model = partial(option, None)
_fine_tuning = partial(option, "Adapters and chat")
_people = partial(option, PEOPLE_PANEL)
_quorum = partial(option, "Who commits a round")
_inner = partial(option, "Inner steps")
_rounds = partial(option, "Rounds and the outer step")
_overlap = partial(option, "Overlapping rounds with inner steps")
_privacy = partial(option, "What others may see")
_quality = partial(option, "Votes on quality")

LoraOption = Annotated[int | None, _fine_tuning("RANK", "Train only a LoRA adapter on --adopt, such as 16.")]
LoraTargetsOption = Annotated[
    list[str] | None, _fine_tuning("NAME,...", "The layers to adapt; all linear ones if left out.")
]
ChatTemplateOption = Annotated[
    Path | None, _fine_tuning("FILE_OR_MODEL", "For --adopt: a Jinja file, a model's, or plain.")
]


@dataclass(frozen=True, kw_only=True)
class RunOptions:
    """Everything that a founder has said about a new run.

    A value of None is left to the preset (`presets.py`), which may choose it to suit the model.
    """

    name: str = ""
    description: str = ""
    contact: str = ""
    install_from: str = ""
    page: str = ""
    regions: tuple[Region, ...] = ()
    members: tuple[Member, ...] = ()
    founders: tuple[PeerId, ...] = ()
    opening_key: PeerId = _NO_KEY
    genesis: Genesis = _EMPTY_GENESIS
    config_json: str = ""
    """The config of a new model. Without it and `adopt`, the model is the largest that fits into `gpu_gb`."""
    gpu_gb: float = 8.0
    """The memory of the smallest card that should be able to take part."""
    allows_lean: bool = True
    """Whether the run's trainers can fall back on the memory mode "lean", which lets that card hold a larger model."""
    shares: Sequence[float | None] = ()
    """Each corpus's share of the mixture, or None to follow the sizes. If empty, all shards are dealt as one set."""
    replays: bool = False
    """Whether the last corpus is the replay corpus, which is general text against forgetting."""
    peers: int | None = None
    """How many machines are expected to train at once."""
    invites_members: bool = False
    """Whether the run has invited members, any of whom may bring a cluster."""
    is_public: bool = False
    """Whether the volunteers of an open run only train, so that admitted peers alone vote and lead."""
    tflops: float | None = None
    """The training speed of one expected machine."""
    epsilon: float = 0.0
    """The budget of differential privacy, or 0 for none."""
    votes: bool | None = None
    """Whether invited members vote on the held-out loss, or None if the cost of that is to decide."""
    tokens: int | None = None
    monthly_gb: float | None = None
    """The most traffic that the run should cost a typical PC in a month."""
    server_mbit: float = 1000.0
    """The uplinks of a lone founder's servers together."""
    keeps_training: bool = False
    """Whether peers continue after the planned tokens, instead of resting."""
    warmup_steps: int | None = None

    adopt: Annotated[
        Path | None,
        _model("MODEL", "Instead of --config: open weights, as a Hugging Face id or folder; or a safetensors file."),
    ] = None
    corpus: Annotated[list[Path] | None, _model("DIR", "From `tapestry corpus pack`: its tokens are the run's.")] = None
    share: Annotated[bool, _model(None, "Peers get the text of --corpus, which must be open.", "--share")] = False
    lora: LoraOption = None
    lora_targets: LoraTargetsOption = None
    chat_template: ChatTemplateOption = None

    is_open: Annotated[bool, _people(None, "Admit volunteers without a member's passport.", "--open")] = False
    mixed: Annotated[bool, _people(None, "Admit members' peers, and volunteers as one member.", "--mixed")] = False
    valid_days: Annotated[int, _people("N", "Days until the charter expires.", ge=1, le=36_500)] = 90
    threshold: Annotated[
        int | None, _people("N", "Founder signatures needed; more than two thirds if left out.", ge=1)
    ] = None
    cap_percent: Annotated[
        int | None, _people("N", "Largest share of one member; 100 below three members, else 50.", ge=1, le=100)
    ] = None
    amend_threshold: Annotated[int, _people("N", "Members that sign an amendment; 0: more than two thirds.", ge=0)] = 0
    faults: Annotated[
        int | None,
        _people("F", "Dishonest members to tolerate. Even 0 turns on verified means.", ge=0, le=rules.MAX_FAULTS),
    ] = None

    quorum: Annotated[
        Literal["majority", "committee", "available"] | None,
        _quorum(
            "RULE",
            "majority; committee (one member, --round-seconds); available (deprecated): may fork.",
        ),
    ] = None
    train_alone: Annotated[
        bool,
        _quorum(None, "Train without a quorum.", "--train-alone/--no-train-alone"),
    ] = True

    mode: Annotated[
        Literal["diloco", "gradient"], _inner("MODE", "diloco averages updates; gradient, gradients for --outer.")
    ] = "diloco"
    inner_steps: Annotated[int | None, _inner("N", "DiLoCo's H: steps between averages.", ge=1)] = None
    target_tokens: Annotated[int, _inner("N", "End rounds by tokens.", ge=0)] = 0
    round_seconds: Annotated[float | None, _inner("S", "Rounds are due after S seconds.", ge=0)] = None
    batch_size: Annotated[int | None, _inner("N", "Sequences per inner step.", ge=1)] = None
    sequence_length: Annotated[int | None, _inner("N", "Tokens (or bytes) per sequence.", ge=1)] = None
    inner_lr: Annotated[float | None, _inner("X", "Inner rate; a safe one with --adopt.")] = None
    inner_optimizer: Annotated[
        Literal["adamw", "muon"] | None,
        _inner("RULE", "adamw; or muon: Muon for the model's inner matrices, AdamW for all else."),
    ] = None
    rounds: Annotated[
        int | None, _inner("N", "Rounds of the run: the rate falls in the last fifth, or when members amend it.", ge=1)
    ] = None
    seed: Annotated[int, _inner("N", "Seed of untrained weights.", ge=0)] = 0

    outer: Annotated[
        str, _rounds("RULE", "Outer optimizer, which every peer applies: nesterov, adamw or a plug-in.")
    ] = "nesterov"
    outer_lr: Annotated[float | None, _rounds("X", "Its rate; chosen if left out.")] = None
    outer_momentum: Annotated[
        float | None, _rounds("X", "Nesterov momentum; if left out, as --rounds and --wait need.", show_default=False)
    ] = None
    late: Annotated[
        Literal["carry", "drop"],
        _rounds("RULE", "carry or drop: what becomes of an update that its round did not wait for."),
    ] = "carry"
    weights: Annotated[
        Literal["uniform", "tokens"] | None,
        _rounds("RULE", "uniform or tokens; unmasked timed rounds prefer tokens."),
    ] = None
    codec: Annotated[
        str | None,
        _rounds(
            "CODEC", f"Codec of updates ({', '.join(get_args(Codec))} or a plug-in); slow links lower the default."
        ),
    ] = None
    result_codec: Annotated[Codec | None, _rounds("CODEC", "Codec of means; follows --codec.")] = None
    levels: Annotated[
        int, _rounds("N", "2: regions reduce among themselves first; 1: all peers are one group.", ge=1, le=2)
    ] = 2
    max_rms: Annotated[
        float, _rounds("X", "Root mean square that no chunk of an update may exceed; more is not counted.")
    ] = 10.0
    chunk_elements: Annotated[int, _rounds("N", "Size of an all-reduce chunk.", ge=1)] = 262_144

    link_mbit: Annotated[float, _overlap("X", "Peers' links, in Mbit/s.", ge=0.1)] = 20.0
    phase_seconds: Annotated[float, _overlap("S", "Time for --inner-steps.", ge=0.01)] = 200.0
    wait: Annotated[bool | None, _overlap(None, "Trainers wait: no overlap.", "--wait/--no-wait")] = None
    fragments: Annotated[int | None, _overlap("P", "As in Streaming DiLoCo.", ge=1)] = None

    min_contributors: Annotated[
        int, _privacy("N", "Members in an aggregate that crosses a border; fewer than 3 need an option below.", ge=1)
    ] = 3
    single_update_may_cross: Annotated[
        bool,
        _privacy(
            None,
            "Let sums of fewer members cross borders as well, single updates too: not advised.",
            "--single-update-may-cross",
        ),
    ] = False
    aggregation: Annotated[
        Literal["mean", "secure_sum"],
        _privacy("RULE", "mean; or secure_sum: secure aggregation, which shows only a region's sum."),
    ] = "mean"
    no_guards: Annotated[bool, _privacy(None, "No robust aggregation.", "--no-guards")] = False
    mask_across_regions: Annotated[
        bool, _privacy(None, "With secure_sum: all members mask together, not by region.", "--mask-across-regions")
    ] = False
    initial_rms: Annotated[float | None, _privacy("X", "With secure_sum: root mean square of first updates.")] = None
    privacy_delta: Annotated[float, _privacy("X", "Delta of differential privacy, where members use it.")] = 1e-6
    data_licence: Annotated[
        list[str] | None, _privacy("NAME", "A licence that data may have; any if left out. Repeat for more.")
    ] = None

    quality: Annotated[
        Literal["none", "votes"],
        _quality("RULE", "none; or votes: a majority of members can reject a new base on their held-out data."),
    ] = "none"
    quality_tolerance: Annotated[
        float, _quality("X", "Per cent that a new base's loss may be higher before a member votes against it.")
    ] = manifest.QualityVotes().tolerance_percent
    quality_silence: Annotated[
        Literal["accept", "reject"],
        _quality("WORD", "accept or reject: what a member that gives no quality vote counts as."),
    ] = "accept"

    @property
    def is_secure(self) -> bool:
        """Whether the founder asked for secure aggregation."""
        return self.aggregation == "secure_sum"

    @property
    def waits(self) -> bool | None:
        """Whether trainers wait for each round, or None if the speed of the links is to decide that."""
        if self.round_seconds and self.wait is None:
            return self.is_secure and self.faults is None  # such a charter stays readable for older releases
        return self.wait

    @property
    def sets_sizes(self) -> bool:
        """Whether the founder chose the model and all sizes of its training, which else follow the peers' speed."""
        has_model = bool(self.config_json or self.adopt)
        return has_model and all((self.rounds, self.inner_steps, self.batch_size, self.sequence_length))

    @property
    def is_speed_unknown(self) -> bool:
        """Whether the founder neither gave the peers' speed nor needed to, so that no time can be predicted."""
        return self.sets_sizes and self.tflops is None

    @property
    def has_outer_plugin(self) -> bool:
        """Whether the founder chose a plug-in as the outer optimizer, which no preset replaces."""
        return self.outer not in ("nesterov", "adamw")

    @property
    def sets_outer(self) -> bool:
        """Whether the founder chose anything about the outer optimizer."""
        return self.outer != "nesterov" or self.outer_lr is not None or self.outer_momentum is not None


RELEASED_DEFAULTS = RunOptions(
    inner_steps=10,
    batch_size=4,
    sequence_length=256,
    inner_lr=2e-3,
    inner_optimizer="adamw",
    outer_momentum=0.9,
    weights="uniform",
    codec="int8",
    link_mbit=100.0,
    initial_rms=0.01,
)
"""The defaults that `charter new --help` shows. Apart from the link, they are those of the charter's own fields."""
