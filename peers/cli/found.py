"""`tapestry found`: begins a run in one command."""

import math
import shlex
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

import msgspec
import typer

from peers.cli import arguments
from peers.cli.charter.text import size_in_words
from peers.cli.long_work import Doing, ended_by_signals
from peers.cli.output import JsonFlag, show
from peers.founding import corpora, plan
from peers.founding.options import ChatTemplateOption, LoraOption, LoraTargetsOption, RunOptions
from peers.machine.scratch import hidden_beside
from peers.terminal.figures import in_bytes
from swarm.charter import files, passport, rules
from swarm.charter.countries import all_codes
from swarm.charter.documents import write_document
from swarm.charter.manifest import Charter, Codec, Genesis, Member, Region
from swarm.charter.signing import run_id, sign_charter
from swarm.errors import PassportError, UsageError
from swarm.identity.key import Identity
from swarm.node.lifecycle.paths import BOOTSTRAP_KEY_NAME, BOOTSTRAP_PASSPORT_NAME, CHARTER_NAME, OPENING_KEY_NAME

_MEMBER = "founder"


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
            metavar="MODEL", help="Continue open weights: a Hugging Face id (owner/name[@revision]) or a folder."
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
    tokens: Annotated[
        str | None, _recipe("N", "Tokens of all peers together, such as 20B; the rate decays at their end.")
    ] = None,
    days: Annotated[int, _recipe("N", "Days until the charter expires.", 1, 36_500)] = 90,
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
    peers: plan.PeersOption = None,
    tflops: plan.TflopsOption = None,
    as_json: JsonFlag = False,
) -> None:
    """Begin a run: keys, a signed charter and the first weights in one folder. Prints the recipe and the next command.

    `tapestry charter new` is for runs with several founders, or borders between regions.
    """
    from peers.founding import own_model, summary
    from peers.founding.charter import write_charter
    from peers.founding.first_model import among_peers
    from peers.founding.presets import HOME_LINKS
    from peers.machine.fit import traffic
    from peers.machine.needs import needs_of
    from peers.machine.trainer_memory import Choices

    arguments.new_file(folder)
    for option, number in (("--link-mbit", link_mbit), ("--round-seconds", round_seconds), ("--gpu-gb", gpu_gb)):
        if number is not None and math.isnan(number):
            raise UsageError(f"{option} takes a number, such as 20")
    if replay is not None and not corpus:
        raise UsageError("--replay is mixed into the run's new text: give that with --corpus")
    is_own_model = adopt is not None and adopt.is_file()
    texts = [corpora.named(each, "--corpus") for each in corpus or ()]
    texts += [] if replay is None else [corpora.named(replay, "--replay", corpora.REPLAY_SHARE)]
    key = identity or arguments.new_file(folder.with_name(f"{folder.name}-founder.key"))
    founder = Identity.generate() if identity is None else Identity.load(identity)
    node, opening = Identity.generate(), Identity.generate()
    codes = (*all_codes(), rules.UNNAMED_JURISDICTION)  # the place of the bootstrap node is not known yet
    options = RunOptions(
        name=name,
        regions=(Region(name="world", jurisdictions=codes),),
        members=(Member(name=_MEMBER, key=founder.peer_id),),
        founders=(founder.peer_id, opening.peer_id),
        threshold=1,
        genesis=Genesis(peers=(node.peer_id,), members=(_MEMBER,)),
        is_open=open_,
        valid_days=days,
        config_json=arguments.model_config(config, adopt),
        adopt=adopt,
        lora=lora,
        lora_targets=lora_targets,
        chat_template=chat_template,
        corpus=[text.folder for text in texts],
        share=bool(texts),
        shares=[text.share for text in texts],
        replays=replay is not None,
        tokens=None if tokens is None else arguments.count(tokens, "--tokens", rules.MAX_RUN_TOKENS),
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
        peers=peers,
        tflops=tflops,
    )
    options, preset = (options, own_model.PRESET) if is_own_model else (plan.asked(options), HOME_LINKS)
    # The folder gets its name only when it is whole. The next attempt removes what a killed one has left.
    with ended_by_signals(), hidden_beside(folder, "tapestry found") as hidden, Doing() as doing:
        node.save(hidden / BOOTSTRAP_KEY_NAME)
        opening.save(hidden / OPENING_KEY_NAME)
        charter = write_charter(hidden / CHARTER_NAME, options, preset, doing.say)
        files.write_signatures(hidden / CHARTER_NAME, sign_charter(files.read(hidden / CHARTER_NAME), founder))
        admitted = passport.issue(
            founder, charter, node.peer_id, rules.UNNAMED_JURISDICTION, passport.RUN_END, charter.run.created
        )
        write_document(hidden / BOOTSTRAP_PASSPORT_NAME, passport.encode(admitted), PassportError)
        if identity is None:
            founder.save(key)
        hidden.rename(folder)
    following = shlex.join(["tapestry", "bootstrap", "--charter", str(folder / "charter.toml")])
    recipe, recipe_lines = (own_model.report if is_own_model else summary.report)(charter, options)
    server = needs_of(charter, Choices(has_trainer=False))
    document = {
        "folder": str(folder),
        "charter": str(folder / "charter.toml"),
        "identity": str(key),
        "run_id": run_id(charter),
        "parameters": charter.model.parameters,
        "adapter": msgspec.to_builtins(charter.model.adapter) if charter.model.is_adapter else None,
        "origin": charter.model.origin or None,
        **recipe,
        "server": {"memory_bytes": server.memory_bytes, "disk_bytes": server.disk_bytes},
        "auxiliary_peers": summary.auxiliary_document(charter),
        "next": following,
    }
    sent = traffic(needs_of(among_peers(charter)), link_mbit * 1e6)
    why = "" if config or adopt else f"; the largest that a GPU of {gpu_gb:g} GB holds (--gpu-gb)"
    lines = [
        f"run {name} is in {folder}: {size_in_words(charter.model)}, {sent}{why}",
        *recipe_lines,
        f"your key is {key}: keep a copy of it, and never put it where a peer or a bootstrap node runs",
        "volunteers can come to vote; three peers that you admit, two of them dialable, keep all votes from strangers"
        if open_
        else "you admit each machine: `tapestry join` shows the line for it there",
        f"the server keeps the model and votes: it needs {in_bytes(server.memory_bytes)} of memory, "
        f"{in_bytes(server.disk_bytes)} of disk beside the run's files, one open port, and no GPU",
        *summary.small_server_lines(charter),
        *_frozen_line(charter, adopt),
        summary.auxiliary_line(charter),
        "next, on the machine that others will reach:",
        following,
    ]
    show(document, "\n".join(lines), as_json=as_json)


def _frozen_line(charter: Charter, adopt: Path | None) -> list[str]:
    from peers.models.hub import pinned

    if not charter.model.is_adapter:
        return []
    weights = f"the frozen weights, {in_bytes(charter.model.adapter.frozen_bytes)},"
    if pinned(charter.model.origin):
        return [f"peers take {weights} from Hugging Face, or else from a peer or bootstrap node that has them"]
    return [f"peers take {weights} from the server: if it is another machine, copy {adopt} there and give --adopt"]
