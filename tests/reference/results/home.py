"""Result tables on public runs of home PCs. Each docstring is printed with its table, as `table.py` explains."""

from collections.abc import Sequence

from benchmarks.home.report import FIGURES, ROUGH_FIGURES, format_figure
from tests.reference.results.table import (
    Rows,
    Source,
    read,
    table,
)

PLAIN_DAY = "home/seed-0/home.json"
ROUGH_DAY = "home/rough/seed-0/home.json"
_TITLES = {field: title for field, (title, _) in (FIGURES | ROUGH_FIGURES).items()} | {
    "sent_bytes_per_day": "the busiest PC's upload, a day",
    "server_bytes_per_day": "the first server's upload, a day",
    "disk_bytes_per_day": "a PC's growth on disk, a day, at most",
    "written_bytes_per_day": "a PC's disk writes, a day, at most",
}
_COMMON_FIELDS = (
    "forks",
    "errors",
    "compute_share",
    "counted_share",
    "on_time_share",
    "longest_pause_s",
    "newcomer_s",
    "return_s",
    "decay_day",
    "sent_bytes_per_day",
    "server_bytes_per_day",
    "disk_bytes_per_day",
    "written_bytes_per_day",
)
_FIELDS_OF_BROKEN_PCS = ("honest_named", "broken_unnamed", "broken_named_s", "unearned_credit_share", "audit_share")


def _tabulate_day(name: str, fields: Sequence[str]) -> Rows:
    run = read(name)
    yield "figure", "value"
    for field in fields:
        yield _TITLES[field], format_figure(field, run[field])


@table("A run of home PCs", "Simulated")
def public_run() -> Rows:
    """For one day of a run that is planned for 90, 50 home PCs and two servers train a billion parameters under the
    charter of `tapestry found --public`, using the real protocol code in virtual time. The servers and one PC are
    admitted. Each PC has 20 Mbit/s up and 100 down, 40 are behind NAT, and 40 are on only at night, while a server has
    1 Gbit/s. During the day newcomers arrive, PCs lose power, and the first server is twice down for an hour. The
    figures come from one seed, and `benchmarks/home/figures.py` defines them.

    ![The PCs that count, and the length of the rounds](RESULTS/home/seed-0/home.png)

    The simulation rests on these assumptions, which no real home network has confirmed:

    - Transfers share a link equally and get 94 % of it. Round trips take 20 to 100 ms, and no packets are lost.
    - NAT and the DHT are models that send as many bytes as the real ones. Hole punching works for half of all pairs.
    - Trainers are stand-ins at 10 to 100 TFLOP/s, which start in 45 s and copy updates at 1 GB/s. Each PC has 32 GB of
      memory and a 12 GB card.
    - Nodes take outer steps and use their disks at 500 MB/s, and their other work takes no time.
    - A round has 32 chunks instead of 239, so two time limits for single messages and the rate limits are lifted.
    - The sizes of ledgers and receipts are calculated, and `make lab NAME=disk` compares them with real ones.
    - Text downloads, the file system's journal, validity checks of chunks and the model's quality are left out.
    """
    yield from _tabulate_day(PLAIN_DAY, _COMMON_FIELDS)
    yield Source(PLAIN_DAY, "make lab NAME=home")


@table("A rough day", "Simulated")
def rough_day() -> Rows:
    """The same machines now have the misfortunes of a real public run. Links vary from half to twice their stated rate,
    ten lose packets, and households share a link whose address changes daily. The first server is down for four hours
    while the night PCs arrive. Three PCs are broken: one claims 16 times its tokens without computing, one sends noise,
    and one repeats old updates. Because they contribute nothing, the learning rate decays later than planned, and the
    founder may need to extend the run.

    ![The PCs that count, and the length of the rounds](RESULTS/home/rough/seed-0/home.png)

    A PC counts as *named* once any peer objects to its work. These assumptions differ from those of the plain day:

    - Updates are real, from a transformer of 131,072 parameters, so the guards' statistics are noisier than at full
      size.
    - Spot checks test updates of at most 256 short sequences. Real updates have more, so [verdicts may come
      later](faults.md#spot-checks).
    - Packet loss limits each connection to CUBIC's rate. TCP slow start and the link test of `join` are left out.
    - Nodes have two cores, each of which processes 55 MB a second.
    - Text downloads use bandwidth. Both servers hold all the text, and arriving PCs know both addresses.
    """
    yield from _tabulate_day(ROUGH_DAY, (*_COMMON_FIELDS, *_FIELDS_OF_BROKEN_PCS))
    yield Source(ROUGH_DAY, "make lab NAME=rough")
