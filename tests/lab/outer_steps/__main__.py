"""Compares outer optimizer steps by held-out loss, for one kind of model: `make lab NAME=outer_steps`."""

import argparse
from pathlib import Path

from msgspec.structs import asdict

from benchmarks.harness import current_commit, fingerprint, print_progress, to_json
from benchmarks.scaling.pool import Pool
from benchmarks.scaling.setting import cache_folder
from tests.lab.outer_steps import trials
from tests.lab.outer_steps.guards import WatchedJob


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kind", choices=("scratch", "adopted", "adapter"))
    parser.add_argument("--out", type=Path, default=Path("out/outer"), help="a folder for KIND.json")
    options = parser.parse_args()
    machine = fingerprint()
    names, jobs = zip(*getattr(trials, options.kind)(), strict=True)
    jobs = [WatchedJob(**asdict(job)) for job in jobs]
    with Pool(print_progress, cache_folder()) as pool:
        results = [
            {
                "name": name,
                "peers": len(job.swarm.speeds),
                "inner_steps": job.charter.training.inner_steps,
                "outer_steps": job.swarm.rounds // job.charter.training.fragments,
                "rate": job.charter.training.inner_lr,
                "guarded_means": int(trained.scores[0]),
                "updates_left_out": int(trained.scores[1]),
                "losses": trained.scores[2:],
            }
            for name, job, trained in zip(names, jobs, pool.results(jobs), strict=True)
        ]
    task = jobs[0].task
    command = f"python -m tests.lab.outer_steps {options.kind}"
    before = task.score(task.model())
    document = {
        "commit": current_commit(),
        "machine": machine,
        "command": command,
        "before": before,
        "results": results,
    }
    options.out.mkdir(parents=True, exist_ok=True)
    (options.out / f"{options.kind}.json").write_text(to_json(document) + "\n")


if __name__ == "__main__":
    main()
