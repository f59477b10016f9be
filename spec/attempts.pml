/*
 * How voters move from one attempt to the next, among four members of which one is arbitrary.
 *
 * Agreement does not depend on this rule, so voting.pml lets any voter enter any attempt. Progress does: it needs an
 * attempt in which all honest voters meet, and above which none of them has promised.
 *
 * A voter announces its attempt in a signed claim. Claims may arrive at any later time or never, and the arbitrary
 * member claims every attempt to everybody. These properties are checked:
 *
 *   nobody is dragged    A voter enters or promises only attempts that an honest voter has reached by its own timeout.
 *   nobody runs ahead    No voter is more than one attempt beyond what FAULTS + 1 honest voters have reached.
 *   voters meet          Once the network has healed, all honest voters arrive in the first attempt that lasts long
 *                        enough, without help from the arbitrary member.
 *
 * Each of these switches removes one rule, to show that the rule is needed:
 *
 *   FOLLOW_ANYBODY        One member's claim is enough to follow it, as with `quorum.faults` 0.
 *   LEAVE_ALONE           A timeout ends an attempt even if no quorum has reached it.
 *   PROMISE_ANY_BALLOT    A leader can get an endorsement, and so a promise, for an attempt that the voter is not in.
 *   SILENT_WITNESS        Voter 0 claims no attempt.
 */

#include "require.pml"

#define MEMBERS 4
#define FAULTS 1
#define HONEST 3        /* the honest voters are 0, 1 and 2 */
#ifndef ATTEMPTS
#define ATTEMPTS 6
#endif
#define NONE 0

/* ---- State ---- */

byte attempt[HONEST] = 1;   /* the attempt that a voter is in, which a crash loses */
byte promised[HONEST] = 1;  /* its highest promise, which is on disk */
byte reached[HONEST] = 1;   /* the highest attempt that it has ever been in */

byte highest_by_timeout = 1;    /* the highest attempt that an honest voter has entered by its own timeout */
byte long_attempt = NONE;       /* chosen when the network heals: an attempt whose timeout nobody reaches */
#define is_healed (long_attempt != NONE)

/* ---- Claims ---- */

#ifdef SILENT_WITNESS
#define makes_claims(voter) ((voter) != 0)
#else
#define makes_claims(voter) true
#endif

/*
 * Both cases are the worst for the property in question. Before the network heals, every claim that was ever signed may
 * turn up. Afterwards the arbitrary member is silent, and only the claims that voters keep repeating arrive.
 */
#define claimed(voter) (is_healed -> attempt[voter] : reached[voter])
#define claims(voter, number) (makes_claims(voter) && claimed(voter) >= (number))
#define claimants(number) (claims(0, number) + claims(1, number) + claims(2, number) + !is_healed)

/* ---- The voter's rules ---- */

#ifdef FOLLOW_ANYBODY
#define may_follow(voter, number) ((number) > attempt[voter] && claimants(number) > 0)
#else
#define may_follow(voter, number) ((number) > attempt[voter] && claimants(number) > FAULTS)
#endif

#ifdef LEAVE_ALONE
#define may_leave(number) true
#else
#define may_leave(number) (2 * claimants(number) > MEMBERS + FAULTS)
#endif
#define may_time_out(voter, number) \
    (attempt[voter] == (number) && may_leave(number) && (number) != long_attempt && (number) < ATTEMPTS)

/* Joining and endorsing both promise a ballot. */
#ifdef PROMISE_ANY_BALLOT
#define may_promise(voter, number) ((number) > promised[voter])
#else
#define may_promise(voter, number) ((number) > promised[voter] && (number) == attempt[voter])
#endif

#define max(first, second) ((first) > (second) -> (first) : (second))
#define honest_reaching(number) ((reached[0] >= (number)) + (reached[1] >= (number)) + (reached[2] >= (number)))

inline check_distance(number) {
    require("nobody is dragged", number <= highest_by_timeout);
    require("nobody runs ahead", honest_reaching(number - 1) > FAULTS)
}

inline enter(voter, number) {
    check_distance(number);
    attempt[voter] = number;
    reached[voter] = max(reached[voter], number)
}

/* ---- Processes. They have no state of their own, and only offer every step that the rules permit. ---- */

#define me (_pid % HONEST)
#define my_attempt (_pid / HONEST + 1)

/* One process for each honest voter and attempt. */
active [HONEST * ATTEMPTS] proctype Voter() {
end:
    do
    :: d_step {
           may_follow(me, my_attempt) ->
           printf("voter %d follows others to attempt %d\n", me, my_attempt);
           enter(me, my_attempt)
       }
    :: d_step {
           may_time_out(me, my_attempt) ->
           printf("voter %d times out, and enters attempt %d\n", me, my_attempt + 1);
           highest_by_timeout = max(highest_by_timeout, my_attempt + 1);
           enter(me, my_attempt + 1)
       }
    :: d_step {
           may_promise(me, my_attempt) ->
           printf("voter %d promises ballot %d\n", me, my_attempt);
           check_distance(my_attempt);
           promised[me] = my_attempt
       }
    :: d_step {
           !is_healed && attempt[me] == my_attempt && promised[me] < my_attempt ->
           printf("voter %d crashes, and restarts in attempt %d\n", me, promised[me]);
           attempt[me] = promised[me]
       }
    od
}

/* The network may heal in any state, and any attempt that nobody has left yet may be the first to last long enough. */
active proctype Network() {
    byte number;
    atomic {
        select(number : highest_by_timeout .. ATTEMPTS);
        printf("the network heals, and attempt %d will last long enough\n", number);
        long_attempt = number
    }

    /* Attempts and promises only rise from here on, so every execution ends, and `timeout` holds when it has. */
    timeout ->
    require("voters meet", attempt[0] == long_attempt && attempt[1] == long_attempt && attempt[2] == long_attempt)
}
