"""`tapestry found`: creates a run in one command.

A lone founder gets a signed charter, in which the bootstrap node is the first voter. With `--member`, the charter is a
draft that the invited members sign when they join. `peers.founding` chooses everything that the options leave open.
"""

import math
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

import typer

from peers.cli import arguments
from peers.cli.found_report import report_draft, report_lone_founder, report_run
from peers.cli.long_work import ProgressReporter, interrupt_on_signals
from peers.cli.output import JsonFlag, print_result
from peers.founding import corpora, expected_swarm
from peers.founding.options import ChatTemplateOption, LoraOption, LoraTargetsOption, RunOptions, option
from peers.founding.throughput import CLUSTER_TFLOPS
from swarm.charter import rules
from swarm.charter.checks import check_unique, fold_name
from swarm.charter.manifest import Codec
from swarm.errors import UsageError
from swarm.identity.key import Identity
from swarm.node.lifecycle.paths import founder_key_path

# Each of these declares an option in one panel of `--help`. The common options have no panel, and so come first.
_members = partial(option, "Several members")
_page = partial(option, "Public page")
_costs = partial(option, "Costs for volunteers")

_TRAINING_PANEL = "Training settings (chosen from the model, if left out)"


def _training(metavar: str, text: str, minimum: float | None = None, maximum: float | None = None) -> Any:
    return option(_TRAINING_PANEL, metavar, text, ge=minimum, le=maximum)


def found(
    folder: Annotated[
        Path, typer.Argument(description="Where to put the run's charter, keys and weights; must not exist yet.")
    ],
    name: Annotated[str, typer.Option(metavar="TEXT", description="Name of the run, for people.")],
    config: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            description="A transformers config (JSON) of any causal LM; if left out, the largest "
            "model that --gpu-gb holds.",
        ),
    ] = None,
    adopt: Annotated[
        Path | None,
        typer.Option(
            metavar="MODEL",
            description="A Hugging Face id (owner/name, or with @revision), a model folder, or "
            "your own safetensors file.",
        ),
    ] = None,
    corpus: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="DIR[=SHARE]",
            description="Open text that peers get from the run, made by `tapestry corpus pack`. Repeat for more. "
            "Shares, such "
            "as 30%, follow the sizes if left out.",
        ),
    ] = None,
    replay: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR[=SHARE]",
            description="General text against forgetting, mixed even into private text, at 25%.",
        ),
    ] = None,
    open_: Annotated[
        bool,
        typer.Option("--open", description="Anyone who reaches the run may join and vote. Else you admit each peer."),
    ] = False,
    public: Annotated[
        bool, typer.Option("--public", description="Like --open, but only the peers that you admit vote and lead.")
    ] = False,
    tokens: Annotated[
        str | None,
        typer.Option(
            metavar="N", description="Tokens of all peers together, such as 20B; chosen for the run if left out."
        ),
    ] = None,
    mode: Annotated[
        Literal["diloco", "gradient"],
        typer.Option(
            "--mode",
            rich_help_panel=_TRAINING_PANEL,
            metavar="MODE",
            description="diloco averages the weights after many steps. "
            "gradient averages every step's gradients, as DDP does, "
            "and needs fast links and open data.",
        ),
    ] = "diloco",
    lora: LoraOption = None,
    lora_targets: LoraTargetsOption = None,
    chat_template: ChatTemplateOption = None,
    identity: Annotated[
        Path | None, option("Keys", "KEY", "Your key file; a new one is made beside FOLDER if left out.")
    ] = None,
    description: Annotated[str, _page("TEXT", "The run's purpose, in up to 1,000 characters.")] = "",
    contact: Annotated[str, _page("TEXT", "Who runs it, and how to reach them.")] = "",
    install_from: Annotated[str, _page("URL", "Git repository that volunteers install Tapestry from.")] = "",
    page: Annotated[str, _page("URL", "Where you will publish the page; `tapestry status` shows it.")] = "",
    member: Annotated[
        list[str] | None, _members("NAME=COUNTRY", "A member to invite. Repeat for each, yourself included.")
    ] = None,
    secure: Annotated[
        bool, _members(None, "Secure aggregation: members see only sums of updates.", "--secure")
    ] = False,
    epsilon: Annotated[
        float | None,
        _members("X", "Differential privacy for all, with this budget, such as 8.", ge=0.1, le=rules.MAX_EPSILON),
    ] = None,
    privacy_delta: Annotated[
        float, _members("X", "Delta of differential privacy; below 1 / the examples of the largest member.")
    ] = RunOptions.privacy_delta,
    faults: Annotated[
        int | None,
        _members(
            "F",
            "Dishonest members to tolerate, which takes 3F + 1 members; 1 from four members on, if left out.",
            ge=0,
            le=rules.MAX_FAULTS,
        ),
    ] = None,
    region: Annotated[
        list[str] | None, _members("NAME=COUNTRY,...", "Countries between which single updates may travel. Repeatable.")
    ] = None,
    rounds: Annotated[
        int | None,
        _members(
            "N",
            "Plan this many rounds of equal steps, instead of --tokens. Peers train on until `tapestry run finish`.",
            ge=1,
            le=10**6,
        ),
    ] = None,
    wait: Annotated[
        bool | None,
        _members(None, "Trainers wait for each round. Secure runs do if it costs under 3 %.", "--wait/--no-wait"),
    ] = None,
    votes: Annotated[
        bool | None,
        _members(None, "Members vote on the held-out loss; if left out, where that is cheap.", "--votes/--no-votes"),
    ] = None,
    valid_days: Annotated[
        int, _training("N", "Days of the run; a plan for --peers gets up to 15 % more.", 1, 36_500)
    ] = 90,
    sequence_length: Annotated[int | None, _training("N", "Context, in tokens.", 1, rules.MAX_SEQUENCE_TOKENS)] = None,
    batch_size: Annotated[
        int | None, _training("N", "Sequences in one step of one peer.", 1, rules.MAX_BATCH_SEQUENCES)
    ] = None,
    inner_optimizer: Annotated[
        Literal["adamw", "muon"] | None,
        _training("RULE", "muon or adamw. Muon leaves embeddings and vectors to AdamW."),
    ] = None,
    inner_lr: Annotated[float | None, _training("X", "Peak rate of the inner optimizer.", 0, rules.MAX_RATE)] = None,
    warmup_steps: Annotated[
        int | None, _training("N", "Steps of all peers together; cut to a tenth of --tokens.", 0, rules.MAX_INNER_STEPS)
    ] = None,
    inner_steps: Annotated[
        int | None,
        _training("N", "DiLoCo's H: rounds leave a gaming GPU time for this many.", 1, rules.MAX_INNER_STEPS),
    ] = None,
    link_mbit: Annotated[float, _training("X", "The peers' uplinks, in Mbit/s.", 0.1, 1e6)] = RunOptions.link_mbit,
    server_mbit: Annotated[
        float | None, _training("X", "Your servers' uplinks together, in Mbit/s; 1,000 if left out.", 0.1, 1e6)
    ] = None,
    round_seconds: Annotated[
        float | None, _training("S", "Minimum time from one round to the next.", rules.MIN_ROUND_S, rules.MAX_ROUND_S)
    ] = None,
    codec: Annotated[
        str | None, _training("CODEC", f"Codec of updates: {', '.join(get_args(Codec))} or a plug-in.")
    ] = None,
    outer: Annotated[str | None, _training("PLUGIN", "An installed plug-in as the outer optimizer.")] = None,
    outer_lr: Annotated[float | None, _training("X", "The rate of that plug-in.", 0, rules.MAX_RATE)] = None,
    gpu_gb: Annotated[float, _training("G", "Memory of the smallest card, in GB.", 1, 1000)] = RunOptions.gpu_gb,
    monthly_gb: Annotated[
        float | None, _costs("G", "Lengthen rounds until a PC needs at most this traffic a month.", ge=0.1, le=1e6)
    ] = None,
    keep_training: Annotated[
        bool, _costs(None, "Continue after the planned tokens, instead of resting.", "--keep-training")
    ] = False,
    peers: expected_swarm.PeersOption = None,
    tflops: expected_swarm.TflopsOption = None,
    verbose: Annotated[bool, typer.Option("--verbose", description="Print all settings and predictions.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Begin a run: keys, a signed charter and initial weights in one folder. Prints its plan and the next command.

    With --member the charter is a draft, which the members sign when they join. `tapestry charter new` has all rules.
    """
    from peers.founding import gradients, members, new_run

    # Check the options.
    arguments.require_new_file(folder)
    _refuse_nan(
        {
            "--link-mbit": link_mbit,
            "--server-mbit": server_mbit,
            "--round-seconds": round_seconds,
            "--gpu-gb": gpu_gb,
            "--epsilon": epsilon,
            "--monthly-gb": monthly_gb,
        }
    )
    invited = _parse_invited(member or [])
    if not invited and (secure or epsilon or region or rounds):
        raise UsageError("--secure, --epsilon, --region and --rounds are for several members: give --member for each")
    if not invited and (wait is not None or votes is not None):
        raise UsageError("--wait, --votes and their opposites are for several members: give --member for each")
    if open_ and public:
        raise UsageError("give --public if you will publish the invite, or --open for a run among friends, not both")
    if invited and public:
        raise UsageError("invited members admit no volunteers: leave out --public")
    if not invited and faults:
        raise UsageError(f"--faults {faults} is for {3 * faults + 1} or more members: give --member for each")
    if invited and (open_ or identity):
        raise UsageError("invited members make their own keys and admit nobody else: leave out --open and --identity")
    if (rounds or epsilon) and (tokens or round_seconds):
        raise UsageError("--rounds and --epsilon plan rounds of equal steps: leave out --tokens and --round-seconds")
    if outer in ("nesterov", "adamw"):
        raise UsageError("--outer takes a plug-in here: leave it out, or use `tapestry charter new`")
    if outer_lr is not None and not outer:
        raise UsageError("--outer-lr is the rate of a plug-in: name one with --outer")
    is_own_model = new_run.is_own_model(adopt)
    if replay is not None and is_own_model:
        raise UsageError("--replay is for the built-in trainer: mix general text into your own loop's data instead")
    if monthly_gb and round_seconds:
        raise UsageError("--monthly-gb chooses the length of a round: leave it or --round-seconds out")
    if monthly_gb and (invited or is_own_model):
        raise UsageError("--monthly-gb is for a lone founder's run with the built-in trainer: give --round-seconds")
    if server_mbit and (invited or is_own_model):
        raise UsageError("--server-mbit is for a lone founder's run with the built-in trainer: leave it out")
    has_clusters = (tflops or 0) >= CLUSTER_TFLOPS and not lora
    if server_mbit and (has_clusters or mode == "gradient"):
        raise UsageError("--server-mbit has no effect with the --tflops of a cluster or --mode gradient: leave it out")
    if epsilon and (is_own_model or corpus):
        raise UsageError("--epsilon is for the built-in trainer on the members' own text, without --corpus")

    texts = [corpora.parse_corpus_option(path, "--corpus") for path in corpus or ()]
    if replay is not None:
        texts.append(corpora.parse_corpus_option(replay, "--replay", corpora.REPLAY_SHARE))
    if not peers and invited and not is_own_model:
        peers = len(invited)  # expect one peer for each member

    key_file = identity or arguments.require_new_file(founder_key_path(folder))
    founder = Identity.generate() if identity is None else Identity.load(identity)

    options = RunOptions(
        name=name,
        description=description,
        contact=contact,
        install_from=install_from,
        page=page,
        is_open=open_ or public,
        is_public=public,
        valid_days=valid_days,
        config_json=arguments.read_model_config(config, adopt),
        adopt=adopt,
        mode=mode,
        lora=lora,
        lora_targets=lora_targets,
        chat_template=chat_template,
        corpus=[text.folder for text in texts],
        share=bool(texts),
        shares=[text.share for text in texts],
        replays=replay is not None,
        tokens=None if tokens is None else arguments.parse_count(tokens, "--tokens", rules.MAX_RUN_TOKENS),
        monthly_gb=monthly_gb,
        keeps_training=keep_training,
        sequence_length=sequence_length,
        batch_size=batch_size,
        inner_optimizer=inner_optimizer,
        inner_lr=inner_lr,
        inner_steps=inner_steps,
        warmup_steps=warmup_steps,
        link_mbit=link_mbit,
        server_mbit=server_mbit or RunOptions.server_mbit,
        round_seconds=round_seconds,
        codec=codec,
        outer=outer or RunOptions.outer,
        outer_lr=outer_lr,
        gpu_gb=gpu_gb,
        aggregation="secure_sum" if secure else "mean",
        epsilon=epsilon or 0.0,
        privacy_delta=privacy_delta,
        faults=faults,
        rounds=rounds,
        wait=wait,
        votes=votes,
        peers=peers,
        tflops=tflops,
    )

    if mode == "gradient":
        gradients.refuse_contradictions(options)
    if invited:
        options = members.with_members(options, invited, [arguments.parse_region(text) for text in region or ()])
    if not is_own_model:
        options = expected_swarm.ask_for_expected_swarm(options)

    with interrupt_on_signals(), ProgressReporter() as progress:
        if invited:
            run = new_run.draft_with_members(folder, options, invited, progress.report)
        else:
            new_key_file = key_file if identity is None else None
            run = new_run.found_alone(folder, options, founder, progress.report, save_key_as=new_key_file)

    charter = run.charter
    warnings = list(run.warnings)
    if is_own_model and inner_steps and not round_seconds and charter.training.round_seconds:
        remedy = "give --rounds" if invited else "use `tapestry charter new`"
        warnings.append(
            "--inner-steps does not set the length of these rounds, because they are timed (--round-seconds). "
            f"For rounds of equal steps, {remedy}"
        )

    people = report_draft(charter, run.options, invited) if invited else report_lone_founder(charter, key_file)
    report = report_run(folder, charter, run.options, warnings, people, is_own_model=is_own_model)
    lines = report.details if verbose else report.overview
    print_result(report.fields, "\n".join(lines), as_json=as_json)


def _refuse_nan(numbers_by_option: dict[str, float | None]) -> None:
    """Refuse "nan", which passes Typer's checks of a range."""
    for flag, number in numbers_by_option.items():
        if number is not None and math.isnan(number):
            raise UsageError(f"{flag} takes a number, such as 20")


def _parse_invited(members: list[str]) -> dict[str, str]:
    """Return the country of each member that `--member` names."""
    invited = [arguments.parse_member_country(text, "--member") for text in members]
    check_unique("--member: the name", (fold_name(name) for name, _ in invited))
    return dict(invited)
