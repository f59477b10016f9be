"""The all-reduce, which gives every peer of a roster the same mean of all updates, chunk by chunk.

Forming the roster, voting and committing are the job of `swarm.round`. Throughout this package, a peer is identified
by its *index* in the roster. A *part* is one chunk of one peer's update, a *sum* is a group's mean of a chunk on its
way to a higher owner, and a *result* is the final mean of a chunk. Read the modules in this order:

    reduction.py       one peer's all-reduce in one attempt: lanes, and the takeover of a failed owner's chunks
    plan.py            the routes of chunks to their owners, in the tree that `group_tree.py` builds
    shares.py          how many chunks each owner gets (`cohorts.py` sizes the groups of large regions)
    grouping.py        the leaves of that tree if peers mask in groups
    attempt.py         the state that the modules share during an attempt
    exchange.py        the sender's side of a lane
    owner.py           the owner's side: when a sum is complete, and where it goes
    open_sums.py       the arithmetic of the sums
    branch_senders.py  who may send the sum of another group
    delivery.py        quantisation and error feedback
    guarded_sum.py     robust aggregation of `mean_inputs.py`, which has two guards:
      length_guard.py    scales down overlong updates, with the help of `peaks.py`
      judge.py           leaves out contradicting peers, by what `update_agreement.py` and `magnitudes.py` measure
    inspector.py       signatures and checks on the owners' means, which `mean_limiting.py` prepares for them
    exact_mean.py      means that voters can recompute (`reduce.verified`), which involves:
      input_lists.py     the signatures on a mean's inputs, and who may read them
      input_limits.py    what an owner may do with its own part and the guards' factors
      kept_inputs.py     what an owner keeps for the voters
      sampling.py        which chunks each voter checks, beside the one that `opposed_results.py` finds
      recomputation.py   the check itself
    pacing.py          keeps lanes at equal progress
    arrivals.py        timings for adaptive deadlines, and the detection of slow senders
    silence.py         the detection of dead peers
    secure/            the replacements for some of these under secure aggregation
"""
