"""Turns a function into a section of a results page.

To add a table, decorate a generator with `@table` in the module of its subject. It yields the header, then the rows,
any notes as strings, and a `Source` for each result file. The first paragraph of its docstring introduces the table,
and further paragraphs follow the table. Tables appear in the order of their functions.
"""

import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from inspect import cleandoc
from typing import Any, Literal

from tests.paths import RESULTS
from tests.reference.markdown import Blocks, bullets, grid

RESULTS_LINK = "../../../benchmarks/results"
Basis = Literal["Measured", "Simulated", "Predicted", "Measured and predicted", "Measured, predicted and simulated"]


def read(name: str) -> Any:
    return json.loads((RESULTS / name).read_bytes())


def matching(pattern: str) -> list[str]:
    return sorted(path.relative_to(RESULTS).as_posix() for path in RESULTS.glob(pattern))


def verdict(is_met: bool) -> str:
    return "met" if is_met else "**missed**"


@dataclass(frozen=True)
class Source:
    name: str
    command: str = ""
    """Only needed if the file does not record its command."""

    def __str__(self) -> str:
        document = read(self.name)
        machine = document["machine"]
        hardware = f"{machine['cpu'].replace('(R)', '')}, {machine['cores']} cores, load {machine['load_1m']:.1f}"
        command = self.command or document["command"]
        return f"`{command}` ([{self.name}]({RESULTS_LINK}/{self.name}), run at `{document['commit']}`; {hardware})"


Rows = Iterator[Sequence[object] | str | Source]


@dataclass(frozen=True)
class Table:
    title: str
    basis: Basis
    rows: Callable[[], Rows]

    def section(self) -> Blocks:
        introduction, _, details = cleandoc(self.rows.__doc__).partition("\n\n")
        yield from (f"## {self.title}", introduction)
        try:
            header, *lines = self.rows()
        except FileNotFoundError:
            yield "No result is committed for this benchmark."
            return
        yield grid(header, (line for line in lines if not isinstance(line, str | Source)))
        yield bullets(line for line in lines if isinstance(line, str))
        match [str(line) for line in lines if isinstance(line, Source)]:
            case []:
                assert self.basis == "Predicted", f"{self.title} names no result file"
                yield "**Predicted** by `make reference` from the formulas in this version of the code."
            case [source]:
                yield f"**{self.basis}** by {source}."
            case sources:
                yield from (f"**{self.basis}** by:", "\n".join(f"- {source}" for source in sources))
        yield details.replace("(RESULTS/", f"({RESULTS_LINK}/")


def table(title: str, basis: Basis) -> Callable[[Callable[[], Rows]], Table]:
    return partial(Table, title, basis)
