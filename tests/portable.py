"""Runs the tests that apply to macOS or Windows: `python -m tests.portable [PYTEST OPTIONS]`.

The GitHub workflow and `make lab NAME=windows` both use this selection. They run it in a folder with only `tests` and
pyproject.toml, so that it tests the installed wheel. Many other tests need Linux's /proc, namespaces or sandbox.
"""

import os
import sys

import pytest

from tests.paths import ROOT

EVERYWHERE = (
    "tests/unit/platform",
    "tests/unit/peers/running/test_task_scheduler.py",
    "tests/unit/vector/test_codec.py",
    "tests/unit/vector/test_digest.py",
    "tests/unit/vector/test_few_bit_codecs.py",
    "tests/unit/vector/test_kernels.py",
    "tests/unit/vector/test_masked_bytes.py",
    "tests/unit/vector/test_outer*.py",
    "tests/unit/chain/test_records.py",
    "tests/unit/net/test_sessions.py",
    "tests/unit/round/test_acceptor.py",
    "tests/unit/storage/test_resume.py",
    "tests/unit/storage/test_retention.py",
    "tests/unit/storage/test_stored_chain.py",
    "tests/unit/storage/test_tensors.py",
    "tests/unit/sovereignty/test_gate.py",
    "tests/unit/sovereignty/test_startup_verification.py",
    "tests/unit/text/test_decoding.py",
    "tests/unit/text/test_windows_commands.py",
    "tests/simulated/test_diloco.py",
)
ONLY_ON_WINDOWS = ("tests/lab/windows/windows_*.py",)


def main() -> int:
    patterns = EVERYWHERE + ONLY_ON_WINDOWS if sys.platform == "win32" else EVERYWHERE
    paths = [str(path) for pattern in patterns for path in sorted(ROOT.glob(pattern))]
    os.environ["PYTHONPATH"] = str(ROOT)  # for the tests' own child processes
    return pytest.main(["-m", "not lab", *paths, *sys.argv[1:]])


if __name__ == "__main__":
    sys.exit(main())
