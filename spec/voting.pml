/*
 * The voting on one round's value, among four members with one vote each. README.md says what is abstracted.
 *
 * There are no channels. A signature counts for ever, and a voter may act on it at any later time or never, which
 * covers lost, late, duplicated and reordered messages. Every step is atomic, and all of a voter's state is durable, so
 * a crash and a restart look like a pause.
 *
 * An arbitrary member needs no process either. It is taken to have signed everything, and as a leader to have proposed
 * every value to everybody, with every justification that exists.
 */

#include "require.pml"

/* ---- Parameters, which `spin -DNAME=VALUE` overrides ---- */

#ifndef FAULTS
#define FAULTS 1        /* the charter's `quorum.faults`; 0 is Paxos */
#endif
#ifndef ARBITRARY
#define ARBITRARY 1     /* the number of members that really are arbitrary */
#endif
#ifndef WITNESSES
#define WITNESSES 0     /* the number of honest voters that hold no model, and so no results */
#endif
#ifndef ATTEMPTS
#define ATTEMPTS 4      /* ballots are 1 to ATTEMPTS */
#endif
#if ATTEMPTS > 5
#error "justified_in looks at four earlier ballots: extend it for more than five attempts"
#endif

/*
 * Agreement is always checked. These switches add a property:
 *
 *   PROGRESS         The last attempt has an honest leader that hears every honest voter, and the arbitrary member
 *                    signs nothing in it. It must decide, whatever has happened before.
 *   NEVER_DECIDES    Claims that nothing is ever decided, which the checker must refute.
 *
 * This one adds a fault:
 *
 *   OBJECTION        Value 1 has a forged mean, which only the private sample of voter 2 reveals.
 *
 * Each of these removes one rule, to show that the rule is needed:
 *
 *   NO_LOCK                   A voter endorses regardless of its lock.
 *   NO_UNLOCK                 No justification overrides a lock.
 *   STALE_JUSTIFICATION       A justification may be older than the lock.
 *   VOTE_WITHOUT_PROMISE      A vote does not promise its ballot.
 *   REPORT_WITHOUT_PROMISE    A witness reports its lock to a leader without promising the ballot.
 *   DROP_RESULTS              A voter keeps only the results of its last endorsement and of its lock.
 *   OBJECT_TO_CERTIFIED       A voter keeps up its objection even if a quorum has endorsed the value.
 */

#define MEMBERS 4
#define HONEST (MEMBERS - ARBITRARY)    /* the honest voters are 0 to HONEST - 1 */
#define VALUES 2                        /* values are 1 and 2 */
#define NONE 0                          /* no ballot, or no value */
#define other(value) (3 - (value))

/* ---- State ---- */

/* A set of honest voters is a bit mask. */
#define only(voter) (1 << (voter))
#define ALL_HONEST (only(HONEST) - 1)
#define size(set) (((set) & 1) + ((set) >> 1 & 1) + ((set) >> 2 & 1) + ((set) >> 3 & 1))

/* What an honest voter keeps on disk. */
byte promised[HONEST];          /* the highest ballot that it has promised */
bool has_endorsed[HONEST];      /* whether it has endorsed a value in that ballot */
byte lock_ballot[HONEST];       /* its last vote */
byte lock_value[HONEST];

/* How many honest voters have signed each value in each ballot. The rules below let no voter count twice. */
#define at(ballot, value) (((ballot) - 1) * VALUES + (value) - 1)
byte endorsements[ATTEMPTS * VALUES];
byte votes[ATTEMPTS * VALUES];

/* What the honest leader of a ballot knows. */
byte joined[ATTEMPTS + 1];          /* the voters whose joins it has received */
byte reported[ATTEMPTS * VALUES];   /* for each value, the highest ballot of a reported lock */
byte proposal[ATTEMPTS + 1];        /* the value that it has proposed */
byte justification[ATTEMPTS + 1];   /* the ballot whose endorsements it shows with the proposal */

bool is_decided[VALUES + 1];
bool is_decided_in_last_attempt;

/* ---- Leaders and quorums ---- */

#ifdef PROGRESS
#define is_timely(ballot) ((ballot) == ATTEMPTS)
#else
#define is_timely(ballot) false
#endif

/* An arbitrary leader can do all that an honest one can, so it leads wherever progress is not required. */
#define has_honest_leader(ballot) (ARBITRARY == 0 || is_timely(ballot))
#define is_proposed(ballot, value) (!has_honest_leader(ballot) || proposal[ballot] == (value))

#define arbitrary_signers(ballot) (is_timely(ballot) -> 0 : ARBITRARY)
#define is_quorum(honest_signers, ballot) (2 * ((honest_signers) + arbitrary_signers(ballot)) > MEMBERS + FAULTS)
#define is_certified(ballot, value) is_quorum(endorsements[at(ballot, value)], ballot)

/* Signatures beyond a quorum change nothing, and not counting them saves states. */
inline sign(count, ballot) {
    count = (is_quorum(count, ballot) -> count : count + 1)
}

/* ---- Results: the averaged chunks that a value names. A leader needs them to propose the value again. ---- */

#define is_witness(voter) ((voter) < WITNESSES)

#if defined(DROP_RESULTS)
byte last_endorsed[HONEST];
#define store_results(voter, value) last_endorsed[voter] = value
#define holds(voter, value) (!is_witness(voter) && (last_endorsed[voter] == (value) || lock_value[voter] == (value)))
#define is_available(value) (holds(0, value) || holds(1, value) || holds(2, value))
#elif WITNESSES > 0
bool is_stored[VALUES + 1];
#define store_results(voter, value) is_stored[value] = is_stored[value] || !is_witness(voter)
#define is_available(value) is_stored[value]
#else
/* Every quorum of endorsements includes an honest voter, which has stored the results and keeps them. */
#define store_results(voter, value) skip
#define is_available(value) true
#endif

/* ---- The voter's rules ---- */

/* The caller has checked that ballot >= promised[voter]. Endorsements in lower ballots need not be remembered. */
inline promise(voter, ballot) {
    has_endorsed[voter] = has_endorsed[voter] && promised[voter] == ballot;
    promised[voter] = ballot
}

/* Join: promise the ballot, and report the lock. */

#ifdef REPORT_WITHOUT_PROMISE
#define promises_on_joining(voter) (!is_witness(voter))
#else
#define promises_on_joining(voter) true
#endif

#define is_awaited(voter, ballot) \
    (has_honest_leader(ballot) && proposal[ballot] == NONE && !(joined[ballot] & only(voter)))

inline report(ballot, locked_in, value) {
    if
    :: locked_in != NONE && locked_in > reported[at(ballot, value)] ->
       printf("the honest leader hears of a lock on value %d from ballot %d\n", value, locked_in);
       reported[at(ballot, value)] = locked_in
    :: else
    fi
}

inline join(voter, ballot) {
    printf("voter %d joins ballot %d\n", voter, ballot);
    if
    :: promises_on_joining(voter) -> promise(voter, ballot)
    :: else
    fi
}

/* Endorse: at most one value in a ballot, and against a lock only if a later ballot has certified the value. */

#define is_shown(ballot, earlier) (!has_honest_leader(ballot) || justification[ballot] == (earlier))
#define justifies(earlier, ballot, value) \
    ((earlier) < (ballot) && is_certified(earlier, value) && is_shown(ballot, earlier))

/* The latest ballot whose endorsements the leader can show for the value. An earlier one would unlock no more. */
#define justified_in(ballot, value) \
    (justifies(4, ballot, value) -> 4 : \
    (justifies(3, ballot, value) -> 3 : \
    (justifies(2, ballot, value) -> 2 : \
    (justifies(1, ballot, value) -> 1 : NONE))))
#define has_justification(ballot, value) (justified_in(ballot, value) != NONE)
#define agrees_with_lock(voter, value) (lock_value[voter] == NONE || lock_value[voter] == (value))

#if defined(NO_LOCK)
#define lock_permits(voter, ballot, value) true
#elif defined(NO_UNLOCK)
#define lock_permits(voter, ballot, value) agrees_with_lock(voter, value)
#elif defined(STALE_JUSTIFICATION)
#define lock_permits(voter, ballot, value) (agrees_with_lock(voter, value) || has_justification(ballot, value))
#else
#define lock_permits(voter, ballot, value) \
    (agrees_with_lock(voter, value) || justified_in(ballot, value) > lock_ballot[voter])
#endif

/* A voter's own checks apply only to new values. Others may be locked on a justified one, and can endorse no other. */

#ifdef OBJECTION
#define is_forged(value) ((value) == 1)
#else
#define is_forged(value) false
#endif

#ifdef OBJECT_TO_CERTIFIED
#define objects(voter, ballot, value) ((voter) == 2 && is_forged(value))
#else
#define objects(voter, ballot, value) ((voter) == 2 && is_forged(value) && !has_justification(ballot, value))
#endif

/* Endorsing the same value again would change nothing, so it is no step. */
#define may_endorse(voter, ballot, value) \
    (FAULTS > 0 && is_proposed(ballot, value) && \
     ((ballot) > promised[voter] || (ballot) == promised[voter] && !has_endorsed[voter]) && \
     lock_permits(voter, ballot, value) && !objects(voter, ballot, value))

inline endorse(voter, ballot, value) {
    printf("voter %d endorses value %d in ballot %d\n", voter, value, ballot);
    promise(voter, ballot);
    has_endorsed[voter] = true;
    store_results(voter, value);
    sign(endorsements[at(ballot, value)], ballot)
}

/* Vote: on a quorum of endorsements, which need not include the voter's own. With FAULTS 0, on the proposal alone. */

#ifdef VOTE_WITHOUT_PROMISE
byte voted_ballots[HONEST];     /* a bit mask, because the lock can now move back to an earlier ballot */
#define has_voted(voter, ballot) (voted_ballots[voter] & only(ballot))
#else
#define has_voted(voter, ballot) (lock_ballot[voter] == (ballot))
#endif

#define is_votable(ballot, value) (FAULTS > 0 -> is_certified(ballot, value) : is_proposed(ballot, value))
#define may_vote(voter, ballot, value) \
    ((ballot) >= promised[voter] && is_votable(ballot, value) && !has_voted(voter, ballot))

/* A quorum of votes decides, even if nobody ever collects them. */
inline decide(ballot, value) {
    printf("value %d is decided in ballot %d\n", value, ballot);
    is_decided[value] = true;
    is_decided_in_last_attempt = is_decided_in_last_attempt || ballot == ATTEMPTS;
#ifdef NEVER_DECIDES
    require("nothing is decided", !is_decided[value]);
#endif
    require("agreement", !(is_decided[1] && is_decided[2]))
}

inline vote(voter, ballot, value) {
    printf("voter %d votes for value %d in ballot %d\n", voter, value, ballot);
#ifdef VOTE_WITHOUT_PROMISE
    voted_ballots[voter] = voted_ballots[voter] | only(ballot);
#else
    promise(voter, ballot);
#endif
    lock_ballot[voter] = ballot;
    lock_value[voter] = value;
    sign(votes[at(ballot, value)], ballot);
    if
    :: is_quorum(votes[at(ballot, value)], ballot) -> decide(ballot, value)
    :: else
    fi
}

/* ---- The honest leader's rule ---- */

#define has_heard_enough(ballot) \
    (is_timely(ballot) -> joined[ballot] == ALL_HONEST : is_quorum(size(joined[ballot]), ballot))
#define is_choosing(ballot) (has_honest_leader(ballot) && proposal[ballot] == NONE && has_heard_enough(ballot))

/* It proposes the highest reported lock whose results it can get. Without one, any sound value serves as a new one. */
#define usable_lock(ballot, value) (is_available(value) -> reported[at(ballot, value)] : NONE)
#define may_propose(ballot, value) \
    (is_choosing(ballot) && usable_lock(ballot, value) >= usable_lock(ballot, other(value)) && \
     (usable_lock(ballot, value) != NONE || !is_forged(value)))

inline propose(ballot, value) {
    printf("the honest leader proposes value %d in ballot %d\n", value, ballot);
    proposal[ballot] = value;
    justification[ballot] = (FAULTS > 0 -> usable_lock(ballot, value) : NONE);
    joined[ballot] = 0;
    reported[at(ballot, 1)] = NONE;
    reported[at(ballot, 2)] = NONE
}

/* The arbitrary member may report any lock for which endorsements exist, whether or not it has voted. */
#define may_report(ballot, earlier, value) \
    (ARBITRARY > 0 && is_choosing(ballot) && (earlier) < (ballot) && is_certified(earlier, value) && \
     (earlier) > reported[at(ballot, value)])

/* ---- Processes. They have no state of their own, and only offer every step that the rules permit. ---- */

#define me (_pid % HONEST)
#define my_ballot (_pid / HONEST + 1)

/* One process for each honest voter and ballot, so a voter can be asked about any ballot at any time. */
active [HONEST * ATTEMPTS] proctype Voter() {
end:
    do
    /* A join that is lost, or that goes to an arbitrary leader. */
    :: d_step { my_ballot > promised[me] && promises_on_joining(me) -> join(me, my_ballot) }
    /* A join that reaches an honest leader. */
    :: d_step {
           my_ballot >= promised[me] && is_awaited(me, my_ballot) ->
           join(me, my_ballot);
           joined[my_ballot] = joined[my_ballot] | only(me);
           report(my_ballot, lock_ballot[me], lock_value[me])
       }
    :: d_step { may_endorse(me, my_ballot, 1) -> endorse(me, my_ballot, 1) }
    :: d_step { may_endorse(me, my_ballot, 2) -> endorse(me, my_ballot, 2) }
    :: d_step { may_vote(me, my_ballot, 1) -> vote(me, my_ballot, 1) }
    :: d_step { may_vote(me, my_ballot, 2) -> vote(me, my_ballot, 2) }
    od
}

#if ARBITRARY == 0 || defined(PROGRESS)
#define this_ballot (_pid % ATTEMPTS + 1)

/* One process for each ballot. It also offers the arbitrary member's report of a lock from that ballot. */
active [ATTEMPTS] proctype Leader() {
end:
    do
    :: d_step { may_propose(this_ballot, 1) -> propose(this_ballot, 1) }
    :: d_step { may_propose(this_ballot, 2) -> propose(this_ballot, 2) }
    :: d_step { may_report(ATTEMPTS, this_ballot, 1) -> report(ATTEMPTS, this_ballot, 1) }
    :: d_step { may_report(ATTEMPTS, this_ballot, 2) -> report(ATTEMPTS, this_ballot, 2) }
    od
}
#endif

#ifdef PROGRESS
/*
 * No step can be repeated, so every execution ends, and `timeout` holds when it has. The last attempt can begin in any
 * state, so this checks every state that the earlier attempts can reach, with their messages still arriving.
 */
active proctype Progress() {
    timeout -> require("progress", is_decided_in_last_attempt)
}
#endif
