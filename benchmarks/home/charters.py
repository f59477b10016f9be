"""The charter of a simulated run, at its real size, with keys that the simulation holds."""

from pathlib import Path

from msgspec.structs import replace

from benchmarks.home import day
from peers.cli.arguments import parse_count
from peers.founding.hyperparameters import GPU_TFLOPS
from peers.founding.options import RunOptions
from peers.founding.presets import with_home_link_settings
from swarm.chain.run import Run
from swarm.charter import files, manifest
from swarm.charter.manifest import Charter
from swarm.charter.needs import with_needs
from swarm.compat.charters import auxiliary_server_ids, without_older_peers
from swarm.errors import UsageError
from swarm.identity.key import Identity
from swarm.reduce.cohorts import auxiliary_peers_needed

CREATED_S = 1_750_000_000
JURISDICTION = "DE"
FOUNDER = Identity.from_seed(bytes(32))
TEXT = manifest.Corpus(name="text", digest="0" * 64, bytes=2**45, tokens=2**44, share=1.0, licences=("PSF-2.0",))
"""Of a rough run. Other runs have no text, and so no audits."""
_MEMBER = "founder"
_LARGE = 110_000_000
"""From this size on, release 0.8 let trainers go on during rounds."""
_MAX_PARAMETERS = 10**11
_VALID_S = 91 * 86_400


def servers(charter: Charter, peers: int) -> int:
    """The auxiliary peers that `tapestry found` asks for."""
    return auxiliary_peers_needed(Run(charter), peers) if charter.training.round_seconds else 1


def identity(host: int, seed: int) -> Identity:
    """The key of a machine; the first server is host 0."""
    return Identity.from_seed(seed.to_bytes(16) + (host + 1).to_bytes(16))


def chosen(path: Path | None, parameters: str | None, rules: str, setup: day.Setup) -> Charter:
    """The charter that the command's options name. Raises TapestryError."""
    if setup.rough and setup.holds_state:
        raise UsageError(f"--rough needs PCs that download the state: take --peers {day.MAX_DOWNLOADING} or fewer")
    if path is not None:
        if parameters is not None or rules != "today":
            raise UsageError("--charter has its own model and rules: leave out --parameters and --rules")
        return of_file(path)
    size = parse_count("1B" if parameters is None else parameters, "--parameters", _MAX_PARAMETERS)
    return planned_for(size, setup) if rules == "today" else of_release_0_8(size)


def of_found(parameters: int, link_mbit: float) -> Charter:
    """The charter of `tapestry found --open`."""
    return with_home_link_settings(draft(parameters), RunOptions(link_mbit=link_mbit))


def planned_for(parameters: int, setup: day.Setup) -> Charter:
    """The same from a founder who expects these PCs, and says so with `--peers` and `--tflops`."""
    days, drafted = RunOptions.valid_days, draft(parameters)
    pcs, gpus = day.expected_swarm(setup, days)
    options = RunOptions(link_mbit=setup.up_mbit, peers=round(pcs), tflops=GPU_TFLOPS * gpus / round(pcs))
    run = replace(drafted.run, expires=CREATED_S + int(days * day.DAY_S))
    return with_home_link_settings(
        replace(drafted, run=run, data=manifest.Data(corpora=(TEXT,) * setup.rough)), options
    )


def of_release_0_8(parameters: int) -> Charter:
    """The charter that `tapestry found --open` of release 0.8 wrote for a large model. Raises UsageError."""
    if parameters < _LARGE:
        raise UsageError(f"--rules 0.8 knows the settings for large models: take --parameters {_LARGE} or more")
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


def of_file(path: Path) -> Charter:
    """A founder's own charter. Raises CharterError, or UsageError for rules that the simulation cannot play."""
    charter = files.read(path).charter
    beyond = {
        "several members": len(charter.members) > 1,
        "several regions": len(charter.regions) > 1,
        "secure sums": isinstance(charter.aggregation, manifest.SecureSum),
        "quality votes": isinstance(charter.quality, manifest.QualityVotes),
        "the mode gradient": charter.training.mode == "gradient",
    }
    if found := [name for name, is_so in beyond.items() if is_so]:
        raise UsageError(f"{path} has {' and '.join(found)}: bench home plays charters like those of `tapestry found`")
    return charter


def with_our_keys(charter: Charter, seed: int, servers: int = 1, *, has_text: bool = False) -> Charter:
    """The same rules with the simulation's people and dates. Beside a server without a seat, the first PC begins."""
    ours, server = draft(charter.model.parameters), identity(0, seed).peer_id
    members = ours.members[: len(charter.members)]
    genesis = manifest.Genesis(peers=(server,), members=tuple(member.name for member in members))
    data = manifest.Data(corpora=(TEXT,) * has_text)
    weights = replace(charter.weights, audited=charter.weights.audited and has_text)
    charter = replace(charter, run=ours.run, regions=ours.regions, founders=ours.founders, data=data, weights=weights)
    made = replace(charter, members=members, genesis=genesis)
    if server in auxiliary_server_ids(made):  # as `tapestry bootstrap` chooses its role
        return without_older_peers(with_needs(made))
    return with_needs(replace(made, genesis=replace(genesis, peers=(identity(servers, seed).peer_id,))))


def draft(parameters: int) -> Charter:
    """An open run's charter with the default of every setting."""
    return Charter(
        run=manifest.RunTable(name="home", created=CREATED_S, expires=CREATED_S + _VALID_S),
        model=manifest.Model(parameters=parameters, schema_digest="0" * 64, state_digest="0" * 64),
        admission=manifest.Admission(kind="open"),
        regions=(manifest.Region(name="world", jurisdictions=(JURISDICTION,)),),
        members=(manifest.Member(name=_MEMBER, key=FOUNDER.peer_id),),
        founders=manifest.Founders(keys=(FOUNDER.peer_id,), threshold=1),
        genesis=manifest.Genesis(peers=()),
    )
