"""All tests, and the simulated swarm that they share."""

from swarm.moved import install_aliases
from swarm.runtime.hub_code import forbid_hub_kernels

# Tests run the trainer's code in their own process, so they begin as the trainer does.
forbid_hub_kernels()

# Result files and the docs of releases have commands with these names.
install_aliases(
    {
        "tests.canaries": "tests.lab.canaries",
        "tests.chaos": "tests.simulated.chaos",
        "tests.chaos.sigkills": "tests.lab.sigkills",
        "tests.continued": "tests.lab.continued",
        "tests.egress": "tests.lab.egress",
        "tests.gpu": "tests.lab.gpu",
        "tests.languages": "tests.lab.languages",
        "tests.memo": "benchmarks.shared_work",
        "tests.memory_network": "benchmarks.memory_network",
        "tests.soak": "tests.lab.soak",
    }
)
