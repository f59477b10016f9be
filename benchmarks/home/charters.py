"""Makes the charter of a simulated run, at the model's real size and with keys that the simulation holds.

A *rough* run (`--rough`) adds unequal links and broken PCs, and its PCs train a tiny real model. See `day.py`.
"""

from pathlib import Path

from msgspec.structs import replace

from benchmarks.home import day
from peers.cli.arguments import parse_count
from peers.founding.options import RunOptions
from peers.founding.presets import with_home_link_settings
from peers.machine.accelerator import GPU_TFLOPS
from swarm.chain.run import Run
from swarm.charter import files, manifest
from swarm.charter.manifest import Charter
from swarm.charter.needs import with_needs
from swarm.compat.charters import ONE_PROTOCOL, auxiliary_server_ids
from swarm.errors import UsageError
from swarm.identity.key import Identity
from swarm.reduce.cohorts import auxiliary_peers_needed
from swarm.versioning import serialization

CREATED_S = 1_750_000_000
JURISDICTION = "DE"
FOUNDER = Identity.from_seed(bytes(32))
TEXT = manifest.Corpus(name="text", digest="0" * 64, bytes=2**45, tokens=2**44, share=1.0, licences=("PSF-2.0",))
"""The corpus of a rough run. Other runs have no text, and therefore no spot checks."""
ADMITTED_PEERS = 3
"""The founder of a public run admits PCs until it has this many admitted peers, its servers included."""
_MEMBER = "founder"
_LARGE_PARAMETERS = 110_000_000
"""From this size on, release 0.8 let trainers continue during rounds."""
_MAX_PARAMETERS = 10**11
_VALID_S = 91 * 86_400


def without_older_peers(charter: Charter) -> Charter:
    """Return a charter of earlier rules with a `needs` that keeps out releases that would run it differently."""
    if not serialization.is_newer(ONE_PROTOCOL, charter.needs or serialization.FIRST_RELEASE):
        return charter
    is_run_differently = not charter.training.round_seconds
    is_refused = charter.training.waits or charter.quorum.kind == "available"
    if is_run_differently or is_refused:
        return replace(charter, needs=ONE_PROTOCOL)
    return charter


def servers_needed(charter: Charter, peers: int) -> int:
    """Return the number of auxiliary peers that `tapestry found` asks for. It is 1 unless rounds are due by time."""
    if not charter.training.round_seconds:
        return 1
    return auxiliary_peers_needed(Run(charter), peers)


def identity(host: int, seed: int) -> Identity:
    """Return the key of a machine. The first server is host 0."""
    return Identity.from_seed(seed.to_bytes(16) + (host + 1).to_bytes(16))


def from_options(path: Path | None, parameters: str | None, rules: str, setup: day.Setup) -> Charter:
    """Return the charter that the command's options ask for. Raises TapestryError if they contradict each other.

    Args:
        path: A founder's own charter, or None to draft one.
        parameters: The drafted model's size, such as "1B", which is also what None stands for.
        rules: "today" for the settings that `tapestry found` chooses now, or "0.8" for those of that release.
    """
    if setup.rough and setup.starts_with_state:
        raise UsageError(f"--rough needs PCs that download the state: take --peers {day.MAX_DOWNLOADING} or fewer")
    if path is not None:
        if parameters is not None or rules != "today":
            raise UsageError("--charter has its own model and rules: leave out --parameters and --rules")
        return read_charter(path)

    size = parse_count("1B" if parameters is None else parameters, "--parameters", _MAX_PARAMETERS)
    if rules == "today":
        return planned_for(size, setup)
    return charter_of_release_0_8(size)


def founded_charter(parameters: int, link_mbit: float) -> Charter:
    """Return the charter that `tapestry found --open` writes."""
    return with_home_link_settings(draft(parameters), RunOptions(link_mbit=link_mbit))


def as_public(charter: Charter) -> Charter:
    """Return an open run's charter as `tapestry found --public` writes it."""
    return with_needs(replace(charter, admission=replace(charter.admission, volunteers="train")))


def planned_for(parameters: int, setup: day.Setup) -> Charter:
    """Return the charter of `found --public` for the simulated PCs, which `--peers` and `--tflops` describe."""
    days = RunOptions.valid_days
    mean_pcs, mean_gpus = day.expected_swarm(setup, days)
    peers = round(mean_pcs)
    options = RunOptions(link_mbit=setup.up_mbit, peers=peers, tflops=GPU_TFLOPS * mean_gpus / peers)

    charter = as_public(draft(parameters))
    run = replace(charter.run, expires=CREATED_S + int(days * day.DAY_S))
    charter = replace(charter, run=run, data=_data_table(has_text=setup.rough))
    return with_home_link_settings(charter, options)


def _data_table(*, has_text: bool) -> manifest.Data:
    return manifest.Data(corpora=(TEXT,) if has_text else ())


def charter_of_release_0_8(parameters: int) -> Charter:
    """Return the charter that `tapestry found --open` wrote for a large model in release 0.8. Raises UsageError."""
    if parameters < _LARGE_PARAMETERS:
        raise UsageError(
            f"--rules 0.8 knows the settings for large models: take --parameters {_LARGE_PARAMETERS} or more"
        )
    return replace(
        draft(parameters),
        training=manifest.Training(waits=False, fragments=4),
        outer=manifest.Nesterov(lr=1.4, momentum=0.0),
        reduce=manifest.Reduce(codec="int2", result_codec="int3"),
        aggregation=manifest.Mean(guarded=True),
        deadlines=manifest.MEASURED_DEADLINES,
        quorum=manifest.Quorum(kind="available"),
        members=(),
    )


def read_charter(path: Path) -> Charter:
    """Read a founder's own charter. Raises CharterError, or UsageError for features that cannot be simulated."""
    charter = files.read(path).charter
    features = {
        "several members": len(charter.members) > 1,
        "several regions": len(charter.regions) > 1,
        "secure sums": isinstance(charter.aggregation, manifest.SecureSum),
        "quality votes": isinstance(charter.quality, manifest.QualityVotes),
        "the mode gradient": charter.training.mode == "gradient",
    }
    unsupported = " and ".join(name for name, is_used in features.items() if is_used)
    if unsupported:
        raise UsageError(f"{path} has {unsupported}: bench home plays charters like those of `tapestry found`")
    return charter


def with_our_keys(charter: Charter, seed: int, servers: int = 1, *, has_text: bool = False) -> Charter:
    """Return the same rules with the simulation's keys and dates, and with the first server as the first voter.

    Spot checks (`weights.audited`) stay on only if the run has a text of its own, which they need.
    """
    template = draft(charter.model.parameters)
    members = template.members if charter.members else ()  # the founder is the only member, if there is one
    server = identity(0, seed).peer_id
    genesis = manifest.Genesis(peers=(server,), members=tuple(member.name for member in members))
    charter = replace(
        charter,
        run=replace(template.run, rests_after_plan=charter.run.rests_after_plan),
        regions=template.regions,
        founders=template.founders,
        members=members,
        genesis=genesis,
        data=_data_table(has_text=has_text),
        weights=replace(charter.weights, audited=charter.weights.audited and has_text),
    )
    if server in auxiliary_server_ids(charter):
        return without_older_peers(with_needs(charter))

    # Under these rules `tapestry bootstrap` would not take part in rounds, so the first PC must begin the run.
    first_pc = identity(servers, seed).peer_id
    return with_needs(replace(charter, genesis=replace(genesis, peers=(first_pc,))))


def draft(parameters: int) -> Charter:
    """Return an open run's charter with the default of every setting."""
    return Charter(
        run=manifest.RunTable(name="home", created=CREATED_S, expires=CREATED_S + _VALID_S),
        model=manifest.Model(parameters=parameters, schema_digest="0" * 64, state_digest="0" * 64),
        admission=manifest.Admission(kind="open"),
        regions=(manifest.Region(name="world", jurisdictions=(JURISDICTION,)),),
        members=(manifest.Member(name=_MEMBER, key=FOUNDER.peer_id),),
        founders=manifest.Founders(keys=(FOUNDER.peer_id,), threshold=1),
        genesis=manifest.Genesis(peers=()),
    )
