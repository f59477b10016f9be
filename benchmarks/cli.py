"""The `bench` commands of `tapestry`. Heavy imports stay inside the commands, so that `--help` is instant."""

from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any, Literal, cast

import typer
from msgspec.structs import replace

from benchmarks.harness import make_out_folder, print_progress, save, show
from swarm.errors import UsageError
from swarm.platform.support import refuse_on_windows
from swarm.text.escaping import shell_word

app = typer.Typer(name="bench")

Json = Annotated[bool, typer.Option("--json", description="Print one JSON document on stdout.")]
InputMb = Annotated[int, typer.Option(ge=1, le=4096, description="Float32 input, in 10^6 bytes.")]
Charter = Annotated[
    Path | None,
    typer.Option(exists=True, dir_okay=False, description="Measure this charter's model. Default: the demo's."),
]
Device = Annotated[
    Literal["auto", "cpu", "cuda", "mps", "xpu"],
    typer.Option("--device", description="The device to measure; auto takes an accelerator if there is one."),
]

_PC_OPTIONS = ("peers", "charter", "down_mbit", "server_mbit", "servers", "nat_share", "night_share", "rough")
_CONSORTIUM_OPTIONS = ("secure", "rounds", "tflops", "failure_share", "job_hours", "queue_minutes", "folder_gb_per_s")

# typer takes the choices of a repeatable option only from an enumeration.
Baseline = StrEnum("Baseline", "hivemind gloo")
Variant = StrEnum("Variant", "disk files verified")
CurveCodec = StrEnum("CurveCodec", "float32 bfloat16 int8 int4 int2")
CurvePart = StrEnum("CurvePart", "codecs pacing faults million crews")


def _consortium(text: str, *names: str, **limits: Any) -> Any:
    """Declare an option of `bench home` that only a consortium has."""
    return typer.Option(*names, description=text, rich_help_panel="A consortium", **limits)


@app.callback(invoke_without_command=True)
def speed(
    context: typer.Context,
    model: Annotated[
        str | None,
        typer.Option(
            "--model",
            metavar="MODEL",
            description="A config.json, its folder or a Hugging Face id. Default: SmolLM2-135M.",
        ),
    ] = None,
    device_choice: Device = "auto",
    threads: Annotated[
        int | None,
        typer.Option(ge=1, le=1024, description="CPU threads. Default: all cores but one, as for a volunteer."),
    ] = None,
    json: Json = False,
) -> None:
    """Measure how fast this machine trains, or run one of the other benchmarks.

    Without a subcommand, this prints the tokens per second of real training steps, and their share of a typical GPU's.

    With the default model, it takes under a minute and downloads nothing. On Linux, it then also times the averaging.
    """
    if context.invoked_subcommand in ("allreduce", "wan", "overlap"):  # They need the daemon or network namespaces.
        refuse_on_windows(f"`tapestry bench {shell_word(context.invoked_subcommand)}`")
    if context.invoked_subcommand is not None:
        if model is not None or device_choice != "auto" or threads is not None or json:
            raise UsageError(f"write the options of `{context.invoked_subcommand}` after its name")
        return
    print_progress("loading PyTorch")
    from benchmarks.device.speed import lines, run, with_averaging

    document = run(model, device_choice, threads, print_progress)
    if model is None:
        document = with_averaging(document, print_progress)
    show(document, lines(document), as_json=json)


@app.command()
def allreduce(
    peers: Annotated[int, typer.Option(ge=2, le=64, description="Peers, each a process of its own.")] = 4,
    mb: Annotated[int, typer.Option(ge=1, description="Float32 vector per peer, in 10^6 bytes.")] = 128,
    codec: Annotated[
        Literal["int8", "int4", "int2", "bfloat16", "float32", "secagg16", "secagg8"],
        typer.Option(
            description="Wire format. secagg8 is secure aggregation as `found` writes it, and secagg16 is that without "
            "groups, in 16 bits. Baselines take their nearest, without masks."
        ),
    ] = "int8",
    rounds: Annotated[int, typer.Option(ge=1, le=1000, description="Counted rounds, after two of warm-up.")] = 5,
    repetitions: Annotated[
        int | None,
        typer.Option(
            ge=1, le=100, description="Repeat all rounds with new processes. Default: 3 with a baseline, else 1."
        ),
    ] = None,
    baseline: Annotated[
        list[Baseline] | None, typer.Option(description="Measure this library too; repeatable.")
    ] = None,
    fragments: Annotated[
        int, typer.Option(ge=1, le=64, description="Measure our memory with this many fragments (Streaming DiLoCo).")
    ] = 1,
    variant: Annotated[
        list[Variant] | None,
        typer.Option(
            description="Also measure a node with a disk but no verification, or one with its state in files too. "
            "`verified` "
            "is the whole node, which is always measured; repeatable."
        ),
    ] = None,
    chunk_elements: Annotated[
        int | None,
        typer.Option(ge=2**12, le=2**24, description="Size of our chunks; if left out, as `found` plans for clusters."),
    ] = None,
    json: Json = False,
) -> None:
    """Measure the all-reduce and the whole round between local peers: seconds, CPU seconds, bytes, memory.

    The whole node, as `found` sets it up, comes first. The bare round has no disk, ledger, guards or verification.

    The engines take turns round by round, and each speed-up is given as the median and range of the repetitions.
    """
    from benchmarks.allreduce.run import OURS, lines, run

    other_engines = [str(name) for name in baseline or []]
    other_engines += [f"{OURS}-{name}" for name in variant or []]
    if repetitions is None:
        repetitions = 3 if baseline else 1
    document = run(peers, mb, codec, rounds, other_engines, print_progress, fragments, chunk_elements, repetitions)
    print_progress(str(document.machine))
    show(document, lines(document), as_json=json)


@app.command()
def wan(
    scenario: Annotated[list[str] | None, typer.Option(description="Measure this one only; repeatable.")] = None,
    mb: Annotated[
        int, typer.Option(ge=1, description="Float32 vector per peer, in 10^6 bytes; checkpoints: 400.")
    ] = 256,
    rounds: Annotated[
        int, typer.Option(ge=1, le=1000, description="Counted rounds, after three of warm-up; or joins.")
    ] = 3,
    slower: Annotated[
        int,
        typer.Option(ge=1, le=100, description="Divide every rate by this, where the processors would be the limit."),
    ] = 1,
    rest: Annotated[
        float,
        typer.Option(ge=0, description="Seconds for which the links idle before each round, as while peers train."),
    ] = 12.0,
    codec: Annotated[
        Literal["int8", "int4", "int2", "bfloat16", "float32"], typer.Option(description="Wire format.")
    ] = "int8",
    list_: Annotated[bool, typer.Option("--list", description="Name the scenarios and measure nothing.")] = False,
    links: Annotated[
        bool, typer.Option("--links", description="Measure the links with plain TCP, not the engine.")
    ] = False,
    json: Json = False,
) -> None:
    """Measure all-reduce and checkpoint download on slow, distant and unequal links, in network namespaces (Linux)."""
    from benchmarks.wan import privilege, scenarios

    selected = tuple(scenarios.slower(chosen, slower) for chosen in scenarios.select_scenarios(scenario or []))
    if list_:
        lines = (f"{case.name:<16} {case.about}" for case in selected)
        show({"scenarios": scenarios.describe_scenarios(selected)}, lines, as_json=json)
        return
    privilege.become_root_of_a_user_namespace()

    from benchmarks.wan import probe
    from benchmarks.wan.run import run, tables

    if links:
        measurements = [probe.measure(case, print_progress) for case in selected]
        show({"links": measurements}, map(str, measurements), as_json=json)
        return
    document = run(selected, mb=mb, rounds=rounds, rest_s=rest, codec=codec, notify=print_progress)
    print_progress(f"{document.machine}, TCP {document.congestion_control}")
    show(document, tables(document.scenarios), as_json=json)


@app.command()
def overlap(json: Json = False) -> None:
    """Measure the share of time that trainers compute while rounds overlap inner steps, scaled down (Linux)."""
    from benchmarks.wan import privilege

    privilege.become_root_of_a_user_namespace()

    from benchmarks.overlap.measure import run, table

    document = run(print_progress)
    print_progress(str(document.machine))
    show(document, [table(document.results)], as_json=json)


@app.command()
def home(
    context: typer.Context,
    peers: Annotated[
        int, typer.Option(ge=1, le=1000, description="Home PCs; above 100, all begin with the state.")
    ] = 50,
    parameters: Annotated[
        str | None,
        typer.Option(metavar="N", description="Size of the model, such as 300M. Default: 1B; 70B with --members."),
    ] = None,
    days: Annotated[
        float, typer.Option(ge=0.001, le=90, description="Simulated time; 0.2 has every kind of event.")
    ] = 1.0,
    seed: Annotated[int, typer.Option(ge=0, le=2**32, description="Seed for keys, speeds, routers and times.")] = 0,
    charter: Annotated[
        Path | None,
        typer.Option(exists=True, dir_okay=False, description="Use this charter. Default: that of `found --public`."),
    ] = None,
    rules: Annotated[
        Literal["today", "0.8", "0.10"],
        typer.Option(
            description="0.8: the charter that `found` wrote in that release. 0.10, with --members: its secure sums."
        ),
    ] = "today",
    link_mbit: Annotated[
        float, typer.Option(ge=1, le=1e5, description="The PCs' uplinks, in Mbit/s; members' links, which have 10,000.")
    ] = 20.0,
    down_mbit: Annotated[float, typer.Option(ge=1, le=1e5, description="The PCs' downlinks.")] = 100.0,
    server_mbit: Annotated[float, typer.Option(ge=1, le=1e5, description="A server's link, each way.")] = 1000.0,
    servers: Annotated[
        int | None,
        typer.Option(
            ge=1, le=100, description="Auxiliary peers. Default: what `found` asks for; two if public or rough."
        ),
    ] = None,
    nat_share: Annotated[float, typer.Option(ge=0, le=1, description="Share of the PCs that nobody can dial.")] = 0.8,
    night_share: Annotated[
        float, typer.Option(ge=0, le=1, description="Share of the PCs that run only at night; one stays.")
    ] = 0.8,
    rough: Annotated[
        bool,
        typer.Option("--rough", description="Add lossy links, households, broken PCs and a long outage."),
    ] = False,
    members: Annotated[
        int | None, _consortium("Simulate this many clusters instead of PCs, each in its own country.", ge=3, le=128)
    ] = None,
    secure: Annotated[bool, _consortium("Secure sums, which members in different countries need.", "--secure")] = False,
    rounds: Annotated[
        int | None,
        _consortium("Rounds to simulate, instead of --days. Default: a job's life.", ge=2, le=10_000),
    ] = None,
    tflops: Annotated[
        float | None, _consortium("A job's mean TFLOP/s. Default: 25,600; 64,000 for 235B.", ge=1000, le=1e6)
    ] = None,
    failure_share: Annotated[
        float, _consortium("Share of the rounds in which each member's node dies.", ge=0, le=0.5)
    ] = 0.0,
    job_hours: Annotated[float, _consortium("A job's time limit, after which it is requeued.", ge=0.5, le=1e4)] = 4.0,
    queue_minutes: Annotated[float, _consortium("A requeued job's wait.", ge=2, le=1e4)] = 10.0,
    folder_gb_per_s: Annotated[
        float, _consortium("The shared folder's rate, for all reads and writes together.", ge=0.1, le=1000)
    ] = 2.0,
    out: Annotated[
        Path | None,
        typer.Option(file_okay=False, description="Write home.json and the plot home.png into this folder."),
    ] = None,
    json: Json = False,
) -> None:
    """Simulate a run of home PCs that come and go, with real engines in virtual time, and judge it.

    In a public run, the founder admits the first PCs until three admitted peers can vote, its servers included.

    A simulated day of the default run takes one core for about ten minutes. Smaller models have more rounds a day, and
    take longer.

    With --members, it simulates a consortium of clusters under the charter of `found --member`. --parameters 235B is a
    mixture of experts with 22 billion active parameters, and other sizes are dense. --out then writes no plot.
    """
    _check_home_options(context)
    if members is not None:
        from benchmarks.home.consortium import play as consortium_play
        from benchmarks.home.consortium import report as consortium_report
        from benchmarks.home.consortium.setup import setup_from_options

        consortium = setup_from_options(
            members=members,
            parameters=parameters,
            rules=rules,
            seed=seed,
            rounds=rounds,
            days=days if _is_typed(context, "days") else None,
            tflops=tflops,
            link_mbit=link_mbit if _is_typed(context, "link_mbit") else None,
            failure_share=failure_share,
            job_hours=job_hours,
            queue_minutes=queue_minutes,
            folder_gb_per_s=folder_gb_per_s,
        )
        make_out_folder(out)
        result = consortium_play.play(consortium, print_progress)
        show(result, consortium_report.lines(result), as_json=json)
        if out is not None:
            save(out, "home", result)
        return

    from benchmarks.home import charters, report
    from benchmarks.home.day import Setup
    from benchmarks.home.play import play

    setup = Setup(
        peers=peers,
        days=days,
        seed=seed,
        up_mbit=link_mbit,
        down_mbit=down_mbit,
        server_mbit=server_mbit,
        nat_share=nat_share,
        night_share=night_share,
        rough=rough,
    )
    simulated_charter = charters.from_options(charter, parameters, rules, setup)
    if servers is None:
        min_servers = 2 if rough or simulated_charter.is_public else 1
        servers = max(charters.servers_needed(simulated_charter, peers), min_servers)
    setup = replace(setup, servers=servers)
    make_out_folder(out)
    document = play(simulated_charter, setup, print_progress)
    show(document, report.lines(document), as_json=json)
    if out is not None:
        save(out, "home", document, report.plot(document))
    print_progress("--out FOLDER writes a plot" if out is None else f"the plot is {out / 'home.png'}")


def _check_home_options(context: typer.Context) -> None:
    """Refuse the options of `bench home` that do not suit the kind of run."""
    has_members = context.params["members"] is not None
    for name in context.params:
        flag = "--" + name.replace("_", "-")
        if not _is_typed(context, name):
            continue
        if has_members and name in _PC_OPTIONS:
            raise UsageError(f"{flag} is for a run of home PCs: leave it out, or leave out --members")
        if not has_members and name in _CONSORTIUM_OPTIONS:
            raise UsageError(f"{flag} is for a consortium: add --members N")
    if not has_members and context.params["rules"] == "0.10":
        raise UsageError("--rules 0.10 is for a consortium: add --members N")


def _is_typed(context: typer.Context, name: str) -> bool:
    """Return whether the user has given an option."""
    source = context.get_parameter_source(name)
    return source is not None and source.name != "DEFAULT"


@app.command()
def curves(
    codec: Annotated[
        list[CurveCodec] | None, typer.Option(description="Compare this with float32; repeatable. Default: all.")
    ] = None,
    seeds: Annotated[int, typer.Option(ge=1, le=100, description="Trainings per variant.")] = 3,
    rounds: Annotated[int, typer.Option(ge=1, le=100_000, description="Rounds per training.")] = 200,
    only: Annotated[
        list[CurvePart] | None, typer.Option(description="Leave out the other comparisons; repeatable.")
    ] = None,
    peers: Annotated[int, typer.Option(ge=0, le=64, description="Peers that train; 0: one for each language.")] = 0,
    outer_lr: Annotated[float, typer.Option(description="Learning rate of the outer step.")] = 1.0,
    outer_momentum: Annotated[
        float, typer.Option(ge=0, le=0.99, description="Nesterov momentum of the outer step.")
    ] = 0.5,
    full: Annotated[bool, typer.Option("--full", description="Use a million parameters in every comparison.")] = False,
    out: Annotated[Path | None, typer.Option(description="Write curves.json and curves.png into this folder.")] = None,
    json: Json = False,
) -> None:
    """Train a small model by DiLoCo with different settings, and compare held-out loss.

    codecs: quantised pseudo-gradients, with and without error feedback. pacing: fragments and overlap. faults: broken
    or missing peers (`crews` is its older name). million: int2 with guards against int8, at a million parameters.

    A training takes one core for a minute or two; ten, with a million parameters.
    """
    from benchmarks.curves import report, run
    from benchmarks.curves.setup import MILLION, CodecName, Setup
    from swarm.charter.manifest import Nesterov

    codecs = cast(list[CodecName], list(map(str, codec or CurveCodec)))
    parts = ["faults" if part == "crews" else part for part in map(str, only or CurvePart)]
    setup = replace(MILLION if full else Setup(), peers=peers, outer=Nesterov(lr=outer_lr, momentum=outer_momentum))
    make_out_folder(out)
    document = run.run(codecs, parts, setup, seeds=seeds, rounds=rounds, notify=print_progress)
    if out is not None:
        run.save(document, out)
    show(document, report.tables(document), as_json=json)


@app.command()
def scaling(
    peers: Annotated[
        list[int] | None,
        typer.Option(ge=1, le=64, description="Measure this many peers; repeatable. Default: 1, 2, 8, 32."),
    ] = None,
    seed: Annotated[
        list[int] | None, typer.Option(ge=0, le=2**32 - 1, description="Seed for the training; repeatable. Default: 1.")
    ] = None,
    language: Annotated[
        list[str] | None, typer.Option(description="Train on de, fr, id, ja, ko or vi; repeatable. Default: fr and id.")
    ] = None,
    size: Annotated[
        Literal["long", "long-large", "short", "small", "large"] | None,
        typer.Option(description="480 outer steps (long) or 30 (short, or small); large has ten times the parameters."),
    ] = None,
    full: Annotated[
        bool, typer.Option("--full", description="Train 26 million parameters on a GPU, for hours.")
    ] = False,
    rough: Annotated[
        bool, typer.Option("--rough", description="Add unequal and absent peers to the long size.")
    ] = False,
    adopt: Annotated[
        str | None,
        typer.Option(metavar="MODEL", description="Continue this open model instead, such as EleutherAI/pythia-14m."),
    ] = None,
    device_choice: Annotated[
        Literal["auto", "cpu", "cuda", "mps", "xpu"] | None,
        typer.Option("--device", description="The device to train on. Default: the processor; with --full, a GPU."),
    ] = None,
    out: Annotated[
        Path | None, typer.Option(file_okay=False, description="Write scaling.json and scaling.png into this folder.")
    ] = None,
    json: Json = False,
) -> None:
    """Measure what a swarm is worth: its speed-up over one GPU with tuned hyperparameters, at equal held-out loss.

    Simulates the defaults of `tapestry found` for home links, and those of release 0.9, on real text. The default
    size is long: all swarms have the same tokens, and the baselines are tuned in batch, rate and weight decay. 8 peers
    are also measured with the public run's rounds, and with an average after every step.

    A long swarm takes two to five minutes of processor time, and 8 peers have five of them. The first run also tunes
    the baselines, which takes up to two hours of it. Finished trainings are cached.

    With --adopt, 1 and 8 peers learn one new language (default: id), and the loss on old text is measured too. The
    sizes then train 1,024 or 4,096 tokens of the vocabulary, and --full trains all. --out writes only the JSON.
    """
    if full and size is not None:
        raise UsageError("--full has a size of its own: leave out --size")
    make_out_folder(out)
    name = "full" if full else _scaling_size(size, adopts=adopt is not None)

    if rough and name != "long":
        raise UsageError("--rough adds rows only to --size long: leave it out")
    if adopt is not None:
        if name.startswith("long"):
            raise UsageError("--adopt has no long setting: take --size short or --size large")
        from benchmarks.scaling import continued, continued_report

        adopted = continued.run(
            adopt,
            peers or (),
            seed or (),
            language or (),
            size=name,
            device_choice=device_choice,
            notify=print_progress,
        )
        show(adopted, continued_report.lines(adopted), as_json=json)
        if out is not None:
            save(out, "scaling", adopted)
        return
    from benchmarks.scaling import measure, plots, report

    document = measure.run(
        peers or (),
        seed or (),
        language or (),
        size=name,
        is_rough=rough,
        device_choice=device_choice,
        notify=print_progress,
    )
    show(document, report.lines(document), as_json=json)
    if out is not None:
        save(out, "scaling", document, plots.plot(document))
    print_progress("--out FOLDER writes a plot" if out is None else f"the plot is {out / 'scaling.png'}")


def _scaling_size(size: str | None, *, adopts: bool) -> str:
    """Return the size that `--size` stands for."""
    if size is None:
        return "short" if adopts else "long"
    return "short" if size == "small" else size  # "small" is an older name


@app.command()
def device(
    charter: Charter = None,
    device_choice: Device = "auto",
    largest: Annotated[
        int | None,
        typer.Option(ge=1, description="Begin with a micro-batch of this many sequences, not the trainer's own."),
    ] = None,
    memory_mode: Annotated[
        Literal["all", "float32", "lean", "streamed"],
        typer.Option(description="Measure only this way to hold the model."),
    ] = "all",
    json: Json = False,
) -> None:
    """Measure the trainer's step on this machine: memory modes, memory, dtypes, tokens per second, optimizer memory.

    This takes several minutes. After Ctrl+C, it prints the measurements that have finished.
    """
    print_progress("loading PyTorch")
    from benchmarks.device.measure import lines, run

    document = run(charter, device_choice, largest, print_progress, () if memory_mode == "all" else (memory_mode,))
    show(document, lines(document), as_json=json)
    if document.interrupted:
        raise KeyboardInterrupt


@app.command()
def train(
    charter: Charter = None,
    device_choice: Device = "auto",
    steps: Annotated[int, typer.Option(ge=1, description="Inner steps of a round.")] = 30,
    pairs: Annotated[int, typer.Option(ge=1, le=1000, description="Rounds, each beside as many bare steps.")] = 15,
    json: Json = False,
) -> None:
    """Compare the built-in trainer with a bare PyTorch loop: tokens per second, and time lost on waiting."""
    from benchmarks.train.measure import lines, run

    document = run(charter, device_choice, steps, pairs, print_progress)
    show(document, lines(document), as_json=json)


@app.command()
def quantise(mb: InputMb = 64, json: Json = False) -> None:
    """Compare our codecs with hivemind's and bitsandbytes': speed on one thread, error, bytes per element."""
    from benchmarks.quantise.measure import run, table

    document = run(mb, print_progress)
    print_progress(str(document.machine))
    show(document, [table(document)], as_json=json)


@app.command()
def blocks(mb: InputMb = 64, json: Json = False) -> None:
    """Compare block sizes of int8, int4, int3 and int2: bytes per element, error with and without outliers, speed."""
    from benchmarks.quantise import blocks as sizes

    document = sizes.run(mb, print_progress)
    show(document, [sizes.table(document)], as_json=json)
