"""The code that runs inside a cluster's job, and talks to a gateway through a shared folder.

Sites copy this package into their own environment, so it imports nothing from Tapestry. Begin with `job.py`. The files
in the folder are specified in Tapestry's `peers/gateway/contract.py`.
"""

import sys

# No installer checks the Python for a copied folder. Keep this file free of the new syntax that the others use.
if sys.version_info < (3, 14):  # noqa: UP036
    raise ImportError(
        f"A cluster's job needs Python 3.14 or later, but {sys.executable} is Python 3.{sys.version_info[1]}: install "
        "the job's libraries into an environment with a newer Python, and start the job with that one's torchrun"
    )
