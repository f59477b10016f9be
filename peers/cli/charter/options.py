"""The options of `tapestry charter new`, with their help."""

from pathlib import Path
from typing import Annotated, Literal, get_args

import typer

from swarm.charter import manifest

INITIAL_RMS = manifest.SecureSum().initial_rms
TOLERANCE_PERCENT = manifest.QualityVotes().tolerance_percent

_CODECS = ", ".join(get_args(manifest.Codec))
_PEOPLE = "Who takes part"
_QUORUM = "Who commits a round"
_TRAINING = "Inner steps"
_ROUNDS = "Rounds and the outer step"
_BESIDE = "Rounds beside inner steps: by link and time, or as you say"
_BORDERS = "What others may see"
_QUALITY = "Votes on quality"

Out = Annotated[Path, typer.Argument(help="Where to write the charter (TOML); must not exist yet.")]
Name = Annotated[str, typer.Option(metavar="TEXT", help="Name of the run, for people.")]
Region = Annotated[
    list[str],
    typer.Option(metavar="NAME=COUNTRY,...", help="A region and its countries, by name or code. Repeat for each."),
]
Founder = Annotated[
    list[str] | None, typer.Option(metavar="KEYID", help="A key that signs the charter; the members' if left out.")
]
Genesis = Annotated[
    list[str], typer.Option(metavar="MEMBER=PEERID", help="A peer that votes in round 1. Repeat for each.")
]
Member = Annotated[list[str] | None, typer.Option(metavar="NAME=KEYID", help="A member and its key. Repeatable.")]
Config = Annotated[Path | None, typer.Option(metavar="FILE", help="A transformers config (JSON) of any causal LM.")]
Adopt = Annotated[
    Path | None,
    typer.Option(
        metavar="MODEL",
        help="Instead of --config: open weights, as a Hugging Face id or folder; or a safetensors file.",
    ),
]
Lora = Annotated[
    int | None,
    typer.Option(
        metavar="RANK",
        help="Train only a LoRA adapter on --adopt, such as 16.",
    ),
]
ChatTemplate = Annotated[
    Path | None,
    typer.Option(metavar="FILE_OR_MODEL", help="For --adopt: a Jinja file, or a model's."),
]
LoraTargets = Annotated[
    list[str] | None,
    typer.Option(metavar="NAME,...", help="The layers to adapt; all linear ones if left out."),
]
Corpus = Annotated[
    list[Path] | None,
    typer.Option(
        metavar="DIR",
        help="From `tapestry corpus pack`: its tokens are the run's.",
    ),
]
Share = Annotated[
    bool,
    typer.Option(
        "--share",
        help="Peers get the text of --corpus, which must be open.",
    ),
]

# --- who takes part ---

Open = Annotated[
    bool, typer.Option("--open", rich_help_panel=_PEOPLE, help="Admit volunteers without a member's passport.")
]
Mixed = Annotated[
    bool,
    typer.Option("--mixed", rich_help_panel=_PEOPLE, help="Admit members' peers, and volunteers as one member."),
]
ValidDays = Annotated[
    int,
    typer.Option(metavar="N", min=1, max=36_500, rich_help_panel=_PEOPLE, help="Days until the charter expires."),
]
Witness = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PEERID",
        rich_help_panel=_PEOPLE,
        help="Peer that votes but never reduces, such as a bootstrap node. Repeat for more.",
    ),
]
Threshold = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        min=1,
        rich_help_panel=_PEOPLE,
        help="Founder signatures needed; more than two thirds if left out.",
    ),
]
CapPercent = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        min=1,
        max=100,
        rich_help_panel=_PEOPLE,
        help="Largest share of one member; 100 below three members, else 50.",
    ),
]
AmendThreshold = Annotated[
    int,
    typer.Option(
        metavar="N",
        min=0,
        rich_help_panel=_PEOPLE,
        help="Members that sign an amendment; 0: more than two thirds.",
    ),
]

# --- who commits a round ---

Quorum = Annotated[
    Literal["majority", "committee", "available"] | None,
    typer.Option(
        metavar="RULE",
        rich_help_panel=_QUORUM,
        help="majority of the last round; committee of three (one member, --round-seconds); available: may fork.",
    ),
]
Island = Annotated[
    bool,
    typer.Option("--island/--no-island", rich_help_panel=_QUORUM, help="Train on while cut off from the quorum."),
]

# --- inner steps ---

Mode = Annotated[
    Literal["diloco", "gradient"],
    typer.Option(
        metavar="MODE", rich_help_panel=_TRAINING, help="Average pseudo-gradients (diloco) or gradients (gradient)."
    ),
]
InnerSteps = Annotated[
    int,
    typer.Option(metavar="N", min=1, rich_help_panel=_TRAINING, help="DiLoCo's H: steps a round."),
]
TargetTokens = Annotated[
    int,
    typer.Option(
        metavar="N",
        min=0,
        rich_help_panel=_TRAINING,
        help="End rounds by tokens.",
    ),
]
RoundSeconds = Annotated[
    float | None,
    typer.Option(metavar="S", min=0, rich_help_panel=_TRAINING, help="Rounds are due after S seconds."),
]
BatchSize = Annotated[
    int, typer.Option(metavar="N", min=1, rich_help_panel=_TRAINING, help="Sequences per inner step.")
]
SequenceLength = Annotated[
    int,
    typer.Option(
        metavar="N",
        min=1,
        rich_help_panel=_TRAINING,
        help="Tokens (or bytes) per sequence.",
    ),
]
InnerLr = Annotated[
    float,
    typer.Option(metavar="X", rich_help_panel=_TRAINING, help="Inner rate; a safe one with --adopt."),
]
InnerOptimizer = Annotated[
    Literal["adamw", "muon"],
    typer.Option(
        metavar="RULE",
        rich_help_panel=_TRAINING,
        help="adamw; or muon: Muon for the model's inner matrices, AdamW for all else.",
    ),
]
Rounds = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        min=1,
        rich_help_panel=_TRAINING,
        help="Rounds of the run: the rate falls in the last fifth, or when members amend it.",
    ),
]
Seed = Annotated[
    int,
    typer.Option(metavar="N", min=0, rich_help_panel=_TRAINING, help="Of untrained weights."),
]

# --- rounds and the outer step ---

Outer = Annotated[
    Literal["nesterov", "adamw"],
    typer.Option(
        metavar="RULE",
        rich_help_panel=_ROUNDS,
        help="Outer optimizer, which every peer applies: nesterov or adamw.",
    ),
]
OuterLr = Annotated[
    float | None,
    typer.Option(
        metavar="X",
        rich_help_panel=_ROUNDS,
        help="Its rate; chosen if left out.",
    ),
]
OuterMomentum = Annotated[
    float,
    typer.Option(
        metavar="X",
        rich_help_panel=_ROUNDS,
        show_default=False,
        help="Nesterov momentum; if left out, as --rounds and --wait need.",
    ),
]
LinkMbit = Annotated[
    float,
    typer.Option(metavar="X", min=0.1, rich_help_panel=_BESIDE, help="Peers' links, in Mbit/s."),
]
PhaseSeconds = Annotated[
    float, typer.Option(metavar="S", min=0.01, rich_help_panel=_BESIDE, help="Time for --inner-steps.")
]
Wait = Annotated[
    bool | None,
    typer.Option("--wait/--no-wait", rich_help_panel=_BESIDE, help="Trainers wait: no overlap."),
]
Fragments = Annotated[
    int | None,
    typer.Option(metavar="P", min=1, rich_help_panel=_BESIDE, help="As in Streaming DiLoCo."),
]
Late = Annotated[
    Literal["carry", "drop"],
    typer.Option(
        metavar="RULE",
        rich_help_panel=_ROUNDS,
        help="carry or drop: what becomes of an update that its round did not wait for.",
    ),
]
Weights = Annotated[
    Literal["uniform", "tokens"],
    typer.Option(
        metavar="RULE", rich_help_panel=_ROUNDS, help="What a peer's share in a round follows: uniform or tokens."
    ),
]
Codec = Annotated[
    manifest.Codec,
    typer.Option(
        metavar="CODEC",
        rich_help_panel=_ROUNDS,
        help=f"{_CODECS}: of pseudo-gradients; as links need, if left out.",
    ),
]
ResultCodec = Annotated[
    manifest.Codec | None,
    typer.Option(metavar="CODEC", rich_help_panel=_ROUNDS, help="Of means; follows --codec."),
]
Levels = Annotated[
    int,
    typer.Option(
        metavar="N",
        min=1,
        max=2,
        rich_help_panel=_ROUNDS,
        help="2: regions reduce among themselves first; 1: all peers are one group.",
    ),
]
MaxRms = Annotated[
    float,
    typer.Option(
        metavar="X",
        rich_help_panel=_ROUNDS,
        help="Root mean square that no chunk of an update may exceed; more is not counted.",
    ),
]
ChunkElements = Annotated[
    int,
    typer.Option(metavar="N", min=1, rich_help_panel=_ROUNDS, help="Size of an all-reduce chunk."),
]

# --- what others may see ---

MinContributors = Annotated[
    int,
    typer.Option(
        metavar="N",
        min=1,
        rich_help_panel=_BORDERS,
        help="Members in an aggregate that crosses a border; fewer than 3 need an option below.",
    ),
]
SingleUpdateMayCross = Annotated[
    bool,
    typer.Option(
        "--single-update-may-cross",
        rich_help_panel=_BORDERS,
        help="Let sums of fewer members cross borders as well, single updates too: not advised.",
    ),
]
Aggregation = Annotated[
    Literal["mean", "secure_sum"],
    typer.Option(
        metavar="RULE",
        rich_help_panel=_BORDERS,
        help="mean; or secure_sum: secure aggregation, which shows only a region's sum.",
    ),
]
NoGuards = Annotated[
    bool,
    typer.Option("--no-guards", rich_help_panel=_BORDERS, help="No robust aggregation."),
]
MaskAcrossRegions = Annotated[
    bool,
    typer.Option(
        "--mask-across-regions",
        rich_help_panel=_BORDERS,
        help="With secure_sum: all members mask together, not by region.",
    ),
]
InitialRms = Annotated[
    float,
    typer.Option(
        metavar="X",
        rich_help_panel=_BORDERS,
        help="With secure_sum: root mean square of first updates.",
    ),
]
PrivacyDelta = Annotated[
    float,
    typer.Option(
        metavar="X",
        rich_help_panel=_BORDERS,
        help="Delta of differential privacy, where members use it.",
    ),
]
DataLicence = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME",
        rich_help_panel=_BORDERS,
        help="A licence that data may have; any if left out. Repeat for more.",
    ),
]

# --- votes on quality ---

Quality = Annotated[
    Literal["none", "votes"],
    typer.Option(
        metavar="RULE",
        rich_help_panel=_QUALITY,
        help="none; or votes: members score every new base on held-out data, and most of them can reject it.",
    ),
]
QualityTolerance = Annotated[
    float,
    typer.Option(
        metavar="X",
        rich_help_panel=_QUALITY,
        help="Per cent that a new base's loss may be higher before a member votes against it.",
    ),
]
QualitySilence = Annotated[
    Literal["accept", "reject"],
    typer.Option(
        metavar="WORD",
        rich_help_panel=_QUALITY,
        help="accept or reject: what a member that gives no quality vote counts as.",
    ),
]
