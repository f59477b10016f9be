"""Creates the folder of a new run, for `tapestry found`, `tapestry start` and `swarm.start`. Nothing here prints.

The folder gets its name only when it is complete, and the next attempt removes what a killed one has left.
"""

from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from peers.founding import families, gradients
from peers.founding.charter import write_charter
from peers.founding.options import RunOptions
from peers.machine.scratch import hidden_beside
from swarm.charter import files, passport, rules
from swarm.charter.documents import write_document
from swarm.charter.manifest import Charter
from swarm.charter.signing import sign_charter
from swarm.errors import PassportError
from swarm.governance.draft import Invitee, save_invitees
from swarm.identity.key import Identity
from swarm.node.lifecycle.paths import BOOTSTRAP_KEY_NAME, BOOTSTRAP_PASSPORT_NAME, CHARTER_NAME, OPENING_KEY_NAME
from swarm.platform.files import rename_path


@dataclass(frozen=True)
class NewRun:
    """A run whose folder has just been written."""

    charter: Charter
    options: RunOptions
    """The options with the run's members and first voters."""
    warnings: list[str]


def found_alone(
    folder: Path, options: RunOptions, founder: Identity, report: Callable[[str], None], *, save_key_as: Path | None
) -> NewRun:
    """Write the folder of a lone founder's run, with a signed charter in which the server is the first voter.

    Args:
        report: Receives the current activity while slow work goes on.
        save_key_as: Where to save the founder's key once all else has succeeded, or None if it is saved already.
    """
    server = Identity.generate()
    # The server can begin the run with the *opening key*, so the founder's own key can stay off the server.
    opening = Identity.generate()
    options = families.with_lone_founder(
        options, founder=founder.peer_id, opening_key=opening.peer_id, server=server.peer_id
    )

    with _write_folder(folder, options, server, report) as (staging, run):
        opening.save(staging / OPENING_KEY_NAME)
        _sign_as_lone_founder(staging, run.charter, founder)
        if save_key_as is not None:
            founder.save(save_key_as)
    return run


def draft_with_members(
    folder: Path, options: RunOptions, countries: Mapping[str, str], report: Callable[[str], None]
) -> NewRun:
    """Write the folder of a draft that the invited members sign when they join. `countries` has each one's country."""
    with _write_folder(folder, options, Identity.generate(), report) as (staging, run):
        invitees = [Invitee(name=name, country=country) for name, country in countries.items()]
        save_invitees(staging / CHARTER_NAME, invitees)
    return run


@contextmanager
def _write_folder(
    folder: Path, options: RunOptions, server: Identity, report: Callable[[str], None]
) -> Generator[tuple[Path, NewRun]]:
    """Yield a hidden folder with the server's key, the charter and the weights, and then rename it to `folder`."""
    preset = families.choose_preset(options, is_own_model=is_own_model(options.adopt))
    draft_options = gradients.draft_options(options)
    with hidden_beside(folder, "tapestry found") as staging:
        server.save(staging / BOOTSTRAP_KEY_NAME)
        charter, warnings = write_charter(staging / CHARTER_NAME, draft_options, preset, report)
        yield staging, NewRun(charter, options, warnings)
        rename_path(staging, folder)


def is_own_model(adopt: Path | None) -> bool:
    """Return whether `adopt` is a file of bare weights, which only the founder's own script can train."""
    return adopt is not None and adopt.is_file()


def _sign_as_lone_founder(folder: Path, charter: Charter, founder: Identity) -> None:
    """Sign the charter, and issue the server's passport."""
    files.write_signatures(folder / CHARTER_NAME, sign_charter(files.read(folder / CHARTER_NAME), founder))
    (server,) = charter.genesis.peers
    issued = passport.issue(founder, charter, server, rules.UNNAMED_JURISDICTION, passport.RUN_END, charter.run.created)
    write_document(folder / BOOTSTRAP_PASSPORT_NAME, passport.encode(issued), PassportError)
