"""Runs the rounds on one peer.

In each attempt at a round, the peers form a group under a leader, average their updates, and vote on the result. This
package decides which peers take part in a round and what the round commits. The arithmetic of the mean is in
`swarm.reduce`, and the committed state is in `swarm.storage`.

Read `round.py` first. The modules beside it hold the peer's state and answer other peers, and the rest is grouped:

    attempts/    a leader's and a follower's side of one attempt
    votes/       Paxos promises and votes, witnesses, and votes on the model's quality
    schemes/     how updates are added up, plainly or in secure sums
    checking/    the checks of a round's means, and what happens to an owner that fails them
    timing/      when rounds are due, whom to wait for, and for how long
    monitoring/  what a peer watches beside the rounds, and when it halts
"""
