"""Races Tapestry against hivemind's best tried settings to a held-out loss, on two links: `make lab NAME=race`.

Exit code 1 unless Tapestry is sooner on both. `python -m tests.lab.race.search` tries the settings.
"""

import argparse
import sys
import tempfile
from pathlib import Path

import msgspec

from benchmarks.harness import fingerprint, to_json
from benchmarks.wan.privilege import become_root_of_a_user_namespace
from tests.lab.race import heat, plot, search, verdict
from tests.lab.race.course import DURATION_S, STEP_S, Course, lay_out
from tests.lab.race.theirs import Setting
from tests.lab.race.verdict import Row


def race(course: Course, tried: list[Row], folder: Path) -> Row:
    """All contestants of a link run at the same time, so they meet the same load."""
    best = verdict.best_settings(tried, course.link_mbit)
    settings = {verdict.OURS: None} | {name: msgspec.convert(setting, Setting) for name, setting in best.items()}
    results = heat.run([(course, setting) for setting in settings.values()], folder)
    heats = {name: {"setting": best.get(name), **figures} for name, figures in zip(settings, results, strict=True)}
    charter = course.charter
    rules = {"training": charter.training, "outer": charter.outer, "reduce": charter.reduce}
    return {"link_mbit": course.link_mbit, "network": course.topology, "charter": rules, **verdict.judge_race(heats)}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path, help="an empty folder that keeps the peers' logs and states")
    parser.add_argument("--out", type=Path, help="a file for the result; the plot goes beside it")
    options = parser.parse_args()
    become_root_of_a_user_namespace()
    machine = fingerprint()
    tried = list(search.read(search.TRIED).values())
    with tempfile.TemporaryDirectory() as scratch:
        folder = (options.folder or Path(scratch)).absolute()
        courses = list(lay_out(folder).values())
        links = [race(course, tried, folder) for course in courses]
    scale = {"parameters": courses[0].charter.model.parameters, "step_s": STEP_S, "duration_s": DURATION_S}
    text = to_json({"machine": machine, **scale, "links": links, "tried": tried})
    print(text)
    if options.out:
        options.out.write_text(text + "\n")
        plot.draw(links, options.out.with_suffix(".png"))
    return 0 if all(link["is_sooner"] for link in links) else 1


if __name__ == "__main__":
    sys.exit(main())
