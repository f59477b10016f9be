"""Every guarantee in the threat model names tests or Spin models, and these exist and run in CI."""

import ast
import re

import pytest

from tests.lab.spec.variants import VARIANTS
from tests.paths import ROOT

PAGE = ROOT / "docs/explanations/threat-model.md"
SECTION = PAGE.read_text(encoding="utf-8").partition("\n## What is guaranteed\n")[2].partition("\n## ")[0]
GUARANTEES = re.findall(r"^\d+\. .*(?:\n +.*)*", SECTION, flags=re.MULTILINE)
"""The items of the section's numbered lists, each with its indented lines."""
NAMED_TEST = re.compile(r"`(tests/[\w/]+\.py)::(\w+)`")
NAMED_MODEL = re.compile(r"`spec/(\w+\.pml)`")


def test_every_guarantee_names_a_test() -> None:
    assert GUARANTEES
    assert [guarantee for guarantee in GUARANTEES if not NAMED_TEST.search(guarantee)] == []


@pytest.mark.parametrize(("file", "name"), NAMED_TEST.findall(SECTION))
def test_named_test_exists_and_is_not_left_to_a_lab(file: str, name: str) -> None:
    module = ast.parse((ROOT / file).read_text(encoding="utf-8"))
    functions = {node.name: node for node in module.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}

    assert name in functions
    assert "LAB" not in [ast.unparse(decorator) for decorator in functions[name].decorator_list]


def test_spin_proves_every_named_model() -> None:
    proved_models = {variant.model for variant in VARIANTS if variant.violates is None}

    assert set(NAMED_MODEL.findall(SECTION)) == proved_models
