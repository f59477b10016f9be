"""Tables on gateways and on the nodes of large models."""

from tests.reference.results.table import Rows, Source, read, table, verdict


@table("Clusters in a run", "Measured")
def clusters() -> Rows:
    """Four members train a tiny model under secure aggregation, three of them through gateways to jobs that use FSDP,
    tensor parallelism or both. The jobs run on CPUs in network namespaces without a route to the outside, so **no real
    cluster was involved**. Further runs requeue a job, apply guards to contiguous fragments, and kill real ranks and
    gateways beside a scripted node. torchtitan is tested against a scripted gateway with FSDP, HSDP, and tensor,
    pipeline and expert parallelism. These runs use `spmd_backend=partial_dtensor`. Context parallelism is untested,
    and so is expert parallelism with the default backend.
    """
    names = [f"cluster/{name}.json" for name in ("quality", "requeue", "fragments", "kills", "titan")]
    quality, requeue, fragments, kills, titan = map(read, names)
    ours = quality["clusters"]
    cases = titan["cases"].values()
    participants = requeue["seat_and_voters_without_a_job"]
    yield "check", "target", "measured"
    yield "rounds with one digest", 20, ours["rounds_with_one_digest"]
    yield "loss against four built-in trainers, one run", "+1 % at most", f"{100 * (quality['loss_ratio'] - 1):+.1f} %"
    ratio = read(overloaded := "cluster/quality-overloaded.json")["loss_ratio"]
    change = f"{100 * (ratio - 1):+.1f} %, {verdict(ratio <= 1.01)}"
    yield "the same on an overloaded machine, where jobs miss rounds", "+1 % at most", change
    yield "folder traffic a round, bytes a parameter", "10 at most", f"{ours['folder_bytes_per_parameter']:.1f}"
    yield (
        "rounds between two jobs in which the gateway has a seat",
        len(participants),
        sum(seated for seated, _ in participants),
    )
    yield "rounds until a new job counts", "2 at most", max(requeue["rounds_until_counted"])
    yield "chunks of contiguous updates that guards accept", fragments["chunks_given"], fragments["chunks_counted"]
    yield f"sequences that {len(titan['restarts']['jobs'])} torchtitan jobs repeat", 0, titan["restarts"]["repeated"]
    wrong = kills["torn_updates"] + kills["steps_counted_twice"]
    yield f"torn updates and repeated steps in {sum(kills['kills'].values())} kills", 0, wrong
    yield "torchtitan jobs with bit-exact hand-overs", len(cases), sum(each["is_bit_exact"] for each in cases)
    for model, bar in (("Llama in float32", 1e-5), ("Qwen3-MoE", 1e-3)):
        scores = [each[when] for each in cases if each["bar"] == bar for when in ("untrained", "after_3_steps")]
        apart = max(score["loss_difference"] for score in scores)
        yield f"torchtitan's loss against transformers', {model}", f"{bar:.0e} at most", f"{apart:.1e}"
    yield from map(Source, (*names, overloaded))


@table("The node of a large model", "Measured and predicted")
def nodes() -> Rows:
    """Two real nodes, with guards and ledger, average noise from stand-in trainers, so these figures leave out the
    gateway's own process. They should be within 20 % of `doctor`'s prediction, and the event loop should take at most 3
    ns per parameter. `doctor` predicts CPU time, while the rounds here also waited for the disk of the peer with
    vectors in files. Its factor for such peers was fitted to this machine. Figures that `doctor` gives for larger
    models are extrapolations.
    """
    names = "cluster/nodes.json", "cluster/chunks.json"
    large, many = map(read, names)
    yield "vectors in", "peak memory, GB", "predicted", "CPU seconds a round", "predicted", "event loop, ns a parameter"
    for one in large["peers"]:
        memory = (f"{one[key] / 1e9:.2f}" for key in ("peak_bytes", "predicted_bytes"))
        times = (f"{one[key]:.1f}" for key in ("round_cpu_s", "predicted_cpu_s", "loop_ns_per_parameter"))
        yield one["vectors_in"], *memory, *times
    seconds = [one["seconds"] for one in large["rounds"]]
    stall_s = max(one["stall_s"] for one in many["rounds"])
    yield (
        f"With {large['parameters']:,} parameters in {large['fragments']} fragments, {len(seconds)} rounds each took "
        f"{min(seconds):.0f} to {max(seconds):.0f} s."
    )
    yield f"In rounds of {many['chunks']:,} tiny chunks, the event loop's longest stall was {stall_s:.2f} s."
    yield from map(Source, names)
