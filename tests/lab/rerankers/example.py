"""Imports examples/reranker.py by its path, because a dependency installs a package that is also named `examples`."""

from importlib.util import module_from_spec, spec_from_file_location

from tests.paths import ROOT

EXAMPLE = ROOT / "examples/reranker.py"

_spec = spec_from_file_location("reranker", EXAMPLE)
reranker = module_from_spec(_spec)
_spec.loader.exec_module(reranker)
