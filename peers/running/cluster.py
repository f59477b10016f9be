"""The checks of `join --cluster`, and the restrictions on text that only the cluster's job reads.

With `--cluster`, the peer is a gateway: a training job on other hosts exchanges weights with it through a shared
folder. The gateway can neither sandbox that job nor see what it reads, so these checks assume the worst about both.
"""

import os
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from peers.running.options import PeerOptions
from swarm.charter.manifest import Charter
from swarm.errors import PolicyError, TapestryError, UnlabelledDataError, UsageError
from swarm.sandbox.levels import SITE, is_enough
from swarm.sandbox.places import find_overlap
from swarm.sovereignty.lattice import Restrictions, join_all, restrictions_of
from swarm.sovereignty.policy import OPEN_ONLY, POLICY_NAME, Policy, find_policy, read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy, Use


def folder_errors(options: PeerOptions) -> Iterator[TapestryError]:
    """Yield what is wrong with the shared folder.

    Both the job and the gateway write to it, so it may hold nothing that either must be kept away from.
    """
    if options.cluster is None:
        return
    folder = Path(os.path.realpath(options.cluster))
    option = f"--cluster {options.cluster}"

    existing = folder if os.path.lexists(folder) else folder.parent
    if not (os.access(existing, os.R_OK | os.W_OK | os.X_OK) and existing.is_dir()):
        yield UsageError(
            f"{option}: {existing} is no folder that this user can write: mount or make it, or name another"
        )
        return

    protected = {
        "the key": (options.identity, options.member_key, *folder.glob("*.key")),
        "the data": (options.data,),
        "the policy": (options.policy, options.data and options.data / POLICY_NAME),
        "the program": (Path(sys.prefix), Path(__file__).parents[1]),
    }
    overlaps: list[str] = []
    if find_overlap([options.folder], [str(folder)]):
        overlaps.append(f"the state folder {options.folder}")
    for what, paths in protected.items():
        overlaps += [f"{what} {path}" for path in paths if path and Path(os.path.realpath(path)).is_relative_to(folder)]

    if overlaps:
        yield UsageError(
            f"{option} overlaps with {overlaps[0]}: give the job and the gateway an empty folder of their own"
        )
    elif os.path.lexists(folder / POLICY_NAME):
        yield UsageError(
            f"{option} has a {POLICY_NAME}, which the job could change: move it out, and name it by --data"
        )


def check_run(options: PeerOptions, charter: Charter) -> None:
    """Raise a `TapestryError` if this peer is a gateway and no cluster's job can train in this run."""
    if options.cluster is None:
        return
    model = charter.model
    name = charter.run.name

    applies_by_obstacle = {
        "trains an adapter": model.is_adapter,
        "averages gradients (mode gradient)": charter.training.mode == "gradient",
        "demands differential privacy": charter.privacy.epsilon > 0,
        "does not name its model's tensors": not (model.config_json or model.named_tensors),
    }
    obstacles = " and ".join(obstacle for obstacle, applies in applies_by_obstacle.items() if applies)
    if obstacles:
        raise UsageError(f"the run {name} {obstacles}, so no cluster's job can train in it: leave out --cluster")

    if options.data is None and charter.admission.kind != "open":
        raise UnlabelledDataError(
            f"{name} is a members' run, and nothing labels the job's text: give --data, a folder with its {POLICY_NAME}"
        )


def read_job_policy(options: PeerOptions) -> Policy:
    """Return the policy of the job's text. Without `--data` the text counts as open, as it does for a training loop.

    Raises:
        TapestryError: The policy cannot be read, or no job may train under it.
    """
    if options.data is None:
        return OPEN_ONLY
    path = find_policy(options.data, options.policy)
    policy = read_policy(path)
    if not is_enough(SITE, policy.isolation):
        raise PolicyError(
            f'{path} demands isolation "{policy.isolation}", and a cluster\'s job has no sandbox: write isolation = '
            f'"{SITE}" if your site\'s firewall is enough for this text, or leave out --cluster',
            Reason.ISOLATION_TOO_LOW,
        )

    remedy = "keep it from the job and give --policy a file without it, or leave out --cluster"
    for dataset in policy.datasets:
        if dataset.privacy is Privacy.DP:
            cause = f"{dataset.name} demands differential privacy, which only the built-in trainer gives"
            raise PolicyError(f"{path}: {cause}: {remedy}", Reason.PRIVACY_MISSING)
        if not {Use.SHARED_BASE, Use.EVALUATION}.intersection(dataset.uses):
            cause = f"{dataset.name} is not for {Use.SHARED_BASE}, and a gateway cannot see what its job reads"
            raise PolicyError(f"{path}: {cause}: {remedy}", Reason.PURPOSE_MISMATCH)

    if not any(Use.SHARED_BASE in dataset.uses for dataset in policy.datasets):
        cause = f'{path} has no [[dataset]] with uses = ["{Use.SHARED_BASE}"]'
        raise PolicyError(f"{cause}: name the text that the job trains on", Reason.PURPOSE_MISMATCH)
    return policy


def job_restrictions(policy: Policy) -> tuple[Restrictions, Restrictions]:
    """Return the restrictions on the job's updates, and those on its votes about the model's quality.

    Both are the strictest combination (`join_all`) over all data sets, since nobody sees which one the job reads. Only
    the permitted uses are kept apart, because a policy with text for evaluation would otherwise allow no training.
    """
    per_dataset = [restrictions_of(dataset, policy.isolation) for dataset in policy.datasets]
    trained = [restrictions for restrictions in per_dataset if Use.SHARED_BASE in restrictions.uses]
    held_out = [restrictions for restrictions in per_dataset if Use.SHARED_BASE not in restrictions.uses]

    strictest = join_all(per_dataset)
    on_updates = replace(strictest, uses=join_all(trained).uses)
    on_votes = replace(strictest, uses=join_all(held_out or trained).uses)
    return on_updates, on_votes
