"""Runs a command inside one of the WAN lab's network namespaces.

Usage: `python -m benchmarks.wan.inside NAMESPACE COMMAND ...`, where NAMESPACE is a path from `Lab.namespace_of`.
"""

import os
import sys
from pathlib import Path

from benchmarks.wan import namespace

if __name__ == "__main__":
    namespace.enter_path(Path(sys.argv[1]))
    os.execvp(sys.argv[2], sys.argv[2:])
