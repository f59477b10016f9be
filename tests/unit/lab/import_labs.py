"""Imports the modules that its arguments name, and exits with 1 if any is broken. `test_imports.py` runs it.

Some labs need Windows or an environment of their own. Of those, it runs each import statement that can work here, which
still finds a name that Tapestry has moved. It does the same for imports inside functions.
"""

import ast
import re
import sys
import traceback
from collections.abc import Generator
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

# `on_cpu` lies beside torchtitan's job, and `cluster` is that job's name for peers/cluster.
OTHER_ENVIRONMENTS = re.compile("flwr|torchft|triton|wandb|torchtitan|on_cpu|cluster")
WINDOWS_NAMES = re.compile(r"win32\w+|pywintypes|winerror|winreg|msvcrt|windll|WinDLL")


@contextmanager
def excusing_other_systems() -> Generator[None]:
    """Ignore an error that only says that this is not Windows, or not a lab's own environment."""
    try:
        yield
    except (ModuleNotFoundError, AttributeError) as error:
        missing = error.name or ""
        if not (OTHER_ENVIRONMENTS.fullmatch(missing) or WINDOWS_NAMES.fullmatch(missing)):
            raise


def check_module(name: str) -> None:
    """Import a module, and then run each of its import statements alone."""
    with excusing_other_systems():
        import_module(name)

    path = Path(find_spec(name).origin)
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import | ast.ImportFrom):
            statement = compile(ast.Module([node], type_ignores=[]), path, "exec")
            with excusing_other_systems():
                exec(statement, {})


def main() -> int:
    exit_code = 0
    for name in sys.argv[1:]:
        try:
            check_module(name)
        except Exception, SystemExit:  # noqa: BLE001 - one run reports every broken module
            print(f"{name} does not import:\n{traceback.format_exc(limit=-2)}", file=sys.stderr)
            exit_code = 1
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
