"""`tapestry found`: begins a run in one command."""

import math
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

import msgspec
import typer

from peers.cli import arguments
from peers.cli.charter.text import format_model_size
from peers.cli.long_work import ProgressReporter, interrupt_on_signals
from peers.cli.output import JsonFlag, print_result
from peers.founding import corpora, expected_swarm
from peers.founding.hyperparameters import is_for_cpus
from peers.founding.options import ChatTemplateOption, LoraOption, LoraTargetsOption, RunOptions, option
from peers.machine.scratch import hidden_beside
from peers.terminal.figures import format_size
from swarm.charter import files, passport, rules
from swarm.charter.checks import check_unique, fold_name
from swarm.charter.countries import all_codes
from swarm.charter.documents import write_document
from swarm.charter.manifest import Charter, Codec, Genesis, Member, Region, SecureSum
from swarm.charter.signing import run_id, sign_charter
from swarm.errors import PassportError, UsageError
from swarm.identity.key import Identity
from swarm.node.lifecycle.paths import BOOTSTRAP_KEY_NAME, BOOTSTRAP_PASSPORT_NAME, CHARTER_NAME, OPENING_KEY_NAME
from swarm.text.escaping import shell_word

_MEMBER = "founder"
_members, _page = partial(option, "Several members"), partial(option, "Public page")


def _recipe(metavar: str, text: str, least: float | None = None, most: float | None = None) -> Any:
    panel = "Recipe (chosen from the model, if left out)"
    return typer.Option(metavar=metavar, help=text, min=least, max=most, rich_help_panel=panel)


def found(
    folder: Annotated[
        Path, typer.Argument(help="Where to put the run's charter, keys and weights; must not exist yet.")
    ],
    name: Annotated[str, typer.Option(metavar="TEXT", help="Name of the run, for people.")],
    config: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="A transformers config (JSON) of any causal LM; if left out, the largest model that --gpu-gb holds.",
        ),
    ] = None,
    adopt: Annotated[
        Path | None,
        typer.Option(
            metavar="MODEL",
            help="A Hugging Face id (owner/name[@revision]), a model folder, or your own safetensors file.",
        ),
    ] = None,
    lora: LoraOption = None,
    lora_targets: LoraTargetsOption = None,
    chat_template: ChatTemplateOption = None,
    corpus: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="DIR[=SHARE]",
            help="Open text that peers get from the run, made by `tapestry corpus pack`. Repeat for more. Shares, such "
            "as 30%, follow the sizes if left out.",
        ),
    ] = None,
    replay: Annotated[
        Path | None,
        typer.Option(metavar="DIR[=SHARE]", help="A corpus of general text, against forgetting; its share is 25%."),
    ] = None,
    open_: Annotated[bool, typer.Option("--open", help="Anyone may join. Else you admit each machine.")] = False,
    identity: Annotated[
        Path | None, typer.Option(metavar="KEY", help="Your key file; a new one is made beside FOLDER if left out.")
    ] = None,
    description: Annotated[str, _page("TEXT", "The run's purpose, in up to 1,000 characters.")] = "",
    contact: Annotated[str, _page("TEXT", "Who runs it, and how to reach them.")] = "",
    install_from: Annotated[str, _page("URL", "Git repository that volunteers install Tapestry from.")] = "",
    member: Annotated[
        list[str] | None, _members("NAME=COUNTRY", "A member to invite. Repeat for each, yourself included.")
    ] = None,
    secure: Annotated[
        bool, _members(None, "Secure aggregation: members see only sums of updates.", "--secure")
    ] = False,
    epsilon: Annotated[
        float | None,
        _members("X", "Differential privacy for all, with this budget, such as 8.", min=0.1, max=rules.MAX_EPSILON),
    ] = None,
    region: Annotated[
        list[str] | None, _members("NAME=COUNTRY,...", "Countries between which single updates may travel. Repeatable.")
    ] = None,
    rounds: Annotated[
        int | None, _members("N", "Plan so many rounds of equal steps, instead of --tokens.", min=1, max=10**6)
    ] = None,
    tokens: Annotated[
        str | None, _recipe("N", "Tokens of all peers together, such as 20B; the rate decays at their end.")
    ] = None,
    valid_days: Annotated[
        int, _recipe("N", "Days of the run; a plan for --peers gets up to 15 % more.", 1, 36_500)
    ] = 90,
    sequence_length: Annotated[int | None, _recipe("N", "Context, in tokens.", 1, rules.MAX_SEQUENCE_BYTES)] = None,
    batch_size: Annotated[int | None, _recipe("N", "Sequences a step and peer.", 1, rules.MAX_BATCH_SEQUENCES)] = None,
    inner_optimizer: Annotated[
        Literal["adamw", "muon"] | None, _recipe("RULE", "muon or adamw. Muon leaves embeddings and vectors to AdamW.")
    ] = None,
    inner_lr: Annotated[float | None, _recipe("X", "Peak rate of the inner optimizer.", 0, rules.MAX_RATE)] = None,
    warmup_steps: Annotated[
        int | None, _recipe("N", "Steps of all peers together; cut to a tenth of --tokens.", 0, rules.MAX_INNER_STEPS)
    ] = None,
    inner_steps: Annotated[
        int | None, _recipe("N", "DiLoCo's H: rounds leave a gaming GPU time for so many.", 1, rules.MAX_INNER_STEPS)
    ] = None,
    link_mbit: Annotated[float, _recipe("X", "The peers' uplinks, in Mbit/s.", 0.1, 1e6)] = RunOptions.link_mbit,
    round_seconds: Annotated[
        float | None, _recipe("S", "Least time from one round to the next.", rules.MIN_ROUND_S, rules.MAX_ROUND_S)
    ] = None,
    codec: Annotated[Codec | None, _recipe("CODEC", f"Of pseudo-gradients: {', '.join(get_args(Codec))}.")] = None,
    gpu_gb: Annotated[float, _recipe("G", "Memory of the smallest card, in GB.", 1, 1000)] = RunOptions.gpu_gb,
    peers: expected_swarm.PeersOption = None,
    tflops: expected_swarm.TflopsOption = None,
    as_json: JsonFlag = False,
) -> None:
    """Begin a run: keys, a signed charter and the first weights in one folder. Prints the recipe and the next command.

    With --member the charter is a draft, which the members sign when they join. `tapestry charter new` has all rules.
    """
    from peers.founding import members, own_model, summary
    from peers.founding.charter import write_charter
    from peers.founding.default_model import with_assumed_peers
    from peers.founding.presets import HOME_LINKS
    from peers.machine.fit import describe_traffic
    from peers.machine.needs import needs_of
    from swarm.governance.draft import Invitee, save_invitees

    arguments.require_new_file(folder)
    numbers = {"--link-mbit": link_mbit, "--round-seconds": round_seconds, "--gpu-gb": gpu_gb, "--epsilon": epsilon}
    for typed, number in numbers.items():
        if number is not None and math.isnan(number):
            raise UsageError(f"{typed} takes a number, such as 20")
    invited = [arguments.parse_member_country(text, "--member") for text in member or ()]
    check_unique("--member: the name", (fold_name(name) for name, _ in invited))
    if not invited and (secure or epsilon or region or rounds):
        raise UsageError("--secure, --epsilon, --region and --rounds are for several members: give --member for each")
    if invited and (open_ or identity):
        raise UsageError("invited members make their own keys and admit nobody else: leave out --open and --identity")
    if (rounds or epsilon) and (tokens or round_seconds):
        raise UsageError("--rounds and --epsilon plan rounds of equal steps: leave out --tokens and --round-seconds")
    if replay is not None and not corpus:
        raise UsageError("--replay is mixed into the run's new text: give that with --corpus")
    is_own_model = adopt is not None and adopt.is_file()
    if epsilon and (is_own_model or corpus):
        raise UsageError("--epsilon is for the built-in trainer on the members' own text, without --corpus")
    texts = [corpora.parse_corpus_option(each, "--corpus") for each in corpus or ()]
    texts += [] if replay is None else [corpora.parse_corpus_option(replay, "--replay", corpora.REPLAY_SHARE)]
    key = identity or arguments.require_new_file(folder.with_name(f"{folder.name}-founder.key"))
    founder = Identity.generate() if identity is None else Identity.load(identity)
    node, opening = Identity.generate(), Identity.generate()
    codes = (*all_codes(), rules.UNNAMED_JURISDICTION)  # the place of the bootstrap node is not known yet
    options = RunOptions(
        name=name,
        description=description,
        contact=contact,
        install_from=install_from,
        regions=(Region(name="world", jurisdictions=codes),),
        members=(Member(name=_MEMBER, key=founder.peer_id),),
        founders=(founder.peer_id, opening.peer_id),
        threshold=1,
        genesis=Genesis(peers=(node.peer_id,), members=(_MEMBER,)),
        is_open=open_,
        valid_days=valid_days,
        config_json=arguments.read_model_config(config, adopt),
        adopt=adopt,
        lora=lora,
        lora_targets=lora_targets,
        chat_template=chat_template,
        corpus=[text.folder for text in texts],
        share=bool(texts),
        shares=[text.share for text in texts],
        replays=replay is not None,
        tokens=None if tokens is None else arguments.parse_count(tokens, "--tokens", rules.MAX_RUN_TOKENS),
        sequence_length=sequence_length,
        batch_size=batch_size,
        inner_optimizer=inner_optimizer,
        inner_lr=inner_lr,
        inner_steps=inner_steps,
        warmup_steps=warmup_steps,
        link_mbit=link_mbit,
        round_seconds=round_seconds,
        codec=codec,
        gpu_gb=gpu_gb,
        aggregation="secure_sum" if secure else "mean",
        epsilon=epsilon or 0.0,
        rounds=rounds,
        peers=peers if is_own_model else peers or len(invited) or None,
        tflops=tflops,
    )
    if invited:
        options = members.with_members(options, dict(invited), [arguments.parse_region(text) for text in region or ()])
    options, preset = (
        (options, own_model.PRESET) if is_own_model else (expected_swarm.ask_for_expected_swarm(options), HOME_LINKS)
    )
    # The folder gets its name only when it is whole. The next attempt removes what a killed one has left.
    with interrupt_on_signals(), hidden_beside(folder, "tapestry found") as hidden, ProgressReporter() as doing:
        node.save(hidden / BOOTSTRAP_KEY_NAME)
        charter, warnings = write_charter(
            hidden / CHARTER_NAME, options, members.preset_for_members(preset) if invited else preset, doing.report
        )
        if invited:
            save_invitees(hidden / CHARTER_NAME, [Invitee(name=name, country=country) for name, country in invited])
        else:
            opening.save(hidden / OPENING_KEY_NAME)
            _sign_alone(hidden, charter, founder)
            if identity is None:
                founder.save(key)
        hidden.rename(folder)
    following = f"tapestry bootstrap --stay --charter {shell_word(folder / CHARTER_NAME)}"
    recipe, recipe_lines = (own_model.report if is_own_model else summary.report)(
        members.with_planned_tokens(charter, options), options
    )
    people, people_lines = _of_draft(charter, dict(invited)) if invited else _of_founder(charter, key)
    document = {
        "folder": str(folder),
        "charter": str(folder / "charter.toml"),
        **people,
        "parameters": charter.model.parameters,
        "adapter": msgspec.to_builtins(charter.model.adapter) if charter.model.is_adapter else None,
        "origin": charter.model.origin or None,
        **recipe,
        "warnings": [*recipe["warnings"], *warnings],
        "next": following,
    }
    sent = describe_traffic(needs_of(with_assumed_peers(charter)), link_mbit * 1e6)
    why = "" if config or adopt else f"; the largest that a GPU of {gpu_gb:g} GB holds (--gpu-gb)"
    if why and is_for_cpus(options):
        why = "; the largest that these CPUs can train in time (--tflops)"
    lines = [
        f"run {name} is in {folder}: {format_model_size(charter.model)}, {sent}{why}",
        *recipe_lines,
        *(f"warning: {text}" for text in warnings),
        *people_lines,
        *_frozen_line(charter, adopt),
        "next, on the machine that others will reach:",
        following,
    ]
    print_result(document, "\n".join(lines), as_json=as_json)


def _sign_alone(folder: Path, charter: Charter, founder: Identity) -> None:
    files.write_signatures(folder / CHARTER_NAME, sign_charter(files.read(folder / CHARTER_NAME), founder))
    (node,), created = charter.genesis.peers, charter.run.created
    admitted = passport.issue(founder, charter, node, rules.UNNAMED_JURISDICTION, passport.RUN_END, created)
    write_document(folder / BOOTSTRAP_PASSPORT_NAME, passport.encode(admitted), PassportError)


def _of_founder(charter: Charter, key: Path) -> tuple[dict[str, object], list[str]]:
    from peers.founding import summary
    from peers.machine.needs import needs_of
    from peers.machine.trainer_memory import TrainerSetup

    joins = "tapestry join" if charter.model.config_json else "swarm.join"
    server = needs_of(charter, TrainerSetup(has_trainer=False))
    return {
        "identity": str(key),
        "run_id": run_id(charter),
        "server": {"memory_bytes": server.memory_bytes, "disk_bytes": server.disk_bytes},
        "auxiliary_peers": summary.auxiliary_peers_json(charter),
    }, [
        f"your key is {key}: keep a copy of it, and never put it where a peer or a bootstrap node runs",
        "volunteers can come to vote; three peers that you admit, two of them dialable, keep all votes from strangers"
        if charter.admits_volunteers
        else f"you admit each machine: `{joins}` shows the line for it there",
        f"the server keeps the model and votes: it needs {format_size(server.memory_bytes)} of memory, "
        f"{format_size(server.disk_bytes)} of disk beside the run's files, one open port, and no GPU",
        "it also keeps older checkpoints for rollbacks, by default in up to a third of its free disk",
        *summary.format_small_server(charter),
        summary.format_auxiliary_peers(charter),
    ]


def _of_draft(charter: Charter, countries: dict[str, str]) -> tuple[dict[str, object], list[str]]:
    from peers.privacy.demanded import PLANNED_EXAMPLES
    from swarm.governance.wording import some

    is_secure, privacy = isinstance(charter.aggregation, SecureSum), charter.privacy
    lines = [
        f"the charter is a draft until its members have signed it: {some(countries)}",
        "updates are masked, so that none can be read alone, and every round needs three members"
        if is_secure
        else "members of a region can read each other's updates; --secure masks them",
        "the server has no vote and reads no update. It needs one open port, and so does at least one member",
    ]
    if not charter.model.config_json:
        lines.append('members start that loop with `tapestry join INVITATION --data DIR --trainer "python SCRIPT"`')
    if privacy.epsilon:
        lines.append(
            f"differential privacy with noise multiplier {privacy.noise_multiplier:g}: epsilon {privacy.epsilon:g} "
            f"lasts the planned rounds for a member with at least {PLANNED_EXAMPLES:,} records"
        )
    return {"draft": True, "members": countries, "secure": is_secure, "epsilon": privacy.epsilon or None}, lines


def _frozen_line(charter: Charter, adopt: Path | None) -> list[str]:
    from peers.models.hub import pinned_id

    if not charter.model.is_adapter:
        return []
    weights = f"the frozen weights, {format_size(charter.model.adapter.frozen_bytes)},"
    if pinned_id(charter.model.origin):
        return [f"peers take {weights} from Hugging Face, or else from a peer or bootstrap node that has them"]
    return [f"peers take {weights} from the server: if it is another machine, copy {adopt} there and give --adopt"]
