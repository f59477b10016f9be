"""All tests, and the simulated swarm that they share."""

from swarm.hub_code import forbid_hub_kernels
from swarm.moved import keep_working, went

# Tests run the trainer's code in their own process, so they begin as the trainer does.
forbid_hub_kernels()

# Result files and the docs of releases have commands with these names.
keep_working(
    went("tests", "tests.simulated", "chaos scale")
    | went("tests", "tests.lab", "canaries chaos.sigkills:sigkills continued egress gpu languages large soak unequal")
    | went("tests", "benchmarks", "memory_network memo:shared_work scale.shared:shared_work")
)
