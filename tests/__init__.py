"""All tests, and the simulated swarm that they share."""

from swarm.moved import keep_working, went

# Result files and the docs of releases have commands with these names.
keep_working(
    went("tests", "tests.simulated", "chaos scale")
    | went("tests", "tests.lab", "canaries chaos.sigkills:sigkills continued egress gpu languages large soak unequal")
    | went("tests", "benchmarks", "memory_network memo:shared_work scale.shared:shared_work")
)
