"""Compatibility breaks that are accepted because the release itself was wrong, each with its location and reason."""

CORRECTED: dict[str, str] = dict.fromkeys(
    ("tapestry join --threads", "tapestry peer --threads"),
    "a volunteer was told that all cores train, and one did; on a dedicated machine the default still means 1",
)
CORRECTED |= dict.fromkeys(
    ("tapestry bench home --folder-gb-per-s", "tapestry bench home --job-hours"),
    "the simulation assumed 10 GB/s and jobs of a day, which hid most of what a cluster loses",
)
