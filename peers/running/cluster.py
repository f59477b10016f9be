"""The checks of `join --cluster`, and the restrictions of a text that only the cluster's job reads."""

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


def folder_errors(typed: PeerOptions) -> Iterator[TapestryError]:
    """Both the job and the gateway write the folder, so it may hold nothing that either must keep away from."""
    if typed.cluster is None:
        return
    folder, said = Path(os.path.realpath(typed.cluster)), f"--cluster {typed.cluster}"
    nearest = folder if os.path.lexists(folder) else folder.parent
    if not (os.access(nearest, os.R_OK | os.W_OK | os.X_OK) and nearest.is_dir()):
        yield UsageError(f"{said}: {nearest} is no folder that this user can write: mount or make it, or name another")
        return
    kept_out = {
        "the key": (typed.identity, typed.member_key, *folder.glob("*.key")),
        "the data": (typed.data,),
        "the policy": (typed.policy, typed.data and typed.data / POLICY_NAME),
        "the program": (Path(sys.prefix), Path(__file__).parents[1]),
    }
    inside = [f"the state folder {typed.folder}"] if find_overlap([typed.folder], [str(folder)]) else []
    for what, paths in kept_out.items():
        inside += [f"{what} {path}" for path in paths if path and Path(os.path.realpath(path)).is_relative_to(folder)]
    if inside:
        yield UsageError(f"{said} overlaps with {inside[0]}: give the job and the gateway an empty folder of their own")
    elif os.path.lexists(folder / POLICY_NAME):
        yield UsageError(f"{said} has a {POLICY_NAME}, which the job could change: move it out, and name it by --data")


def check_run(options: PeerOptions, charter: Charter) -> None:
    """Raises a TapestryError if this peer is a gateway, and the run can have none."""
    if options.cluster is None:
        return
    model, name = charter.model, charter.run.name
    obstacles = {
        "trains an adapter": model.is_adapter,
        "averages gradients (mode gradient)": charter.training.mode == "gradient",
        "demands differential privacy": charter.privacy.epsilon > 0,
        "does not name its model's tensors": not (model.config_json or model.named_tensors),
    }
    if found := " and ".join(obstacle for obstacle, is_there in obstacles.items() if is_there):
        raise UsageError(f"the run {name} {found}, so no cluster's job can train in it: leave out --cluster")
    if options.data is None and charter.admission.kind != "open":
        raise UnlabelledDataError(
            f"{name} is a members' run, and nothing labels the job's text: give --data, a folder with its {POLICY_NAME}"
        )


def read_job_policy(options: PeerOptions) -> Policy:
    """Without --data the text counts as open, like a loop's. Raises a TapestryError if no job may train under it."""
    if options.data is None:
        return OPEN_ONLY
    rules = read_policy(path := find_policy(options.data, options.policy))
    if not is_enough(SITE, rules.isolation):
        raise PolicyError(
            f'{path} demands isolation "{rules.isolation}", and a cluster\'s job has no sandbox: write isolation = '
            f'"{SITE}" if your site\'s firewall is enough for this text, or leave out --cluster',
            Reason.ISOLATION_TOO_LOW,
        )
    remedy = "keep it from the job and give --policy a file without it, or leave out --cluster"
    for dataset in rules.datasets:
        if dataset.privacy is Privacy.DP:
            cause = f"{dataset.name} demands differential privacy, which only the built-in trainer gives"
            raise PolicyError(f"{path}: {cause}: {remedy}", Reason.PRIVACY_MISSING)
        if not {Use.SHARED_BASE, Use.EVALUATION}.intersection(dataset.uses):
            cause = f"{dataset.name} is not for {Use.SHARED_BASE}, and a gateway cannot see what its job reads"
            raise PolicyError(f"{path}: {cause}: {remedy}", Reason.PURPOSE_MISMATCH)
    if not any(Use.SHARED_BASE in dataset.uses for dataset in rules.datasets):
        cause = f'{path} has no [[dataset]] with uses = ["{Use.SHARED_BASE}"]'
        raise PolicyError(f"{cause}: name the text that the job trains on", Reason.PURPOSE_MISMATCH)
    return rules


def job_restrictions(rules: Policy) -> tuple[Restrictions, Restrictions]:
    """Those of updates, and those of votes. Every data set binds both, since nobody sees which one the job reads.

    Only the uses are told apart: otherwise a policy with held-out text would allow no training.
    """
    of_each = [restrictions_of(dataset, rules.isolation) for dataset in rules.datasets]
    trained = [each for each in of_each if Use.SHARED_BASE in each.uses]
    held_out = [each for each in of_each if Use.SHARED_BASE not in each.uses] or trained
    of_all = join_all(of_each)
    return replace(of_all, uses=join_all(trained).uses), replace(of_all, uses=join_all(held_out).uses)
