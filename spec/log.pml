/*
 * A chain of records whose documents change the voters, and a founders' restart. README.md says what is abstracted.
 *
 * Members 0, 1 and 2 are honest, and found the run with an arbitrary one. Three requests wait for a record:
 *
 *   ADMISSION    An amendment that admits the honest member 3.
 *   EXPULSION    A revocation of member 2. It needs the signature of member 3, so it is valid only after the admission.
 *   RIVAL        Another amendment for the same epoch, so no chain has both it and the admission.
 *
 * A value stands for the rules that its documents lead to. As in voting.pml, signatures count for ever, and the
 * arbitrary member has signed everything. It also leads every attempt, so each voter may be offered any requests.
 *
 * A voter acts in a round only until it takes that round's record or a restart, and no later step affects an earlier
 * round. Every execution can therefore be sorted by term and round, and the model keeps only the open round. Rounds
 * need no numbers then, so a chain may have any length.
 */

#include "require.pml"

/* ---- Parameters, which `spin -DNAME=VALUE` overrides ---- */

#ifndef ATTEMPTS
#define ATTEMPTS 2      /* the ballots of each round are 1 to ATTEMPTS */
#endif
#if ATTEMPTS > 3
#error "is_unlocked looks at one earlier ballot: extend it for more than three attempts"
#endif

/*
 * These properties are always checked:
 *
 *   agreement                  No round has two records in one term.
 *   listed entries are kept    The first record of the new term has the documents that the restart lists.
 *   known entries are kept     It also has each entry that so many honest voters of that term know that the others are
 *                              no quorum, unless the founders have listed its rival.
 *
 * RESTART lets the founders restart the run once. These switches add a claim that the checker must refute:
 *
 *   NEVER_REPLACES     No round after the restart is decided by voters among which member 3 has replaced member 2.
 *   ONE_IS_ENOUGH      No rival displaces an entry that a single honest voter of the new term knows.
 *
 * Each of these removes one rule, to show that the rule is needed:
 *
 *   NO_LOCK            A voter endorses another leader's choice regardless of its lock.
 *   OWN_VOTERS         A record is decided by the voters that its own documents lead to.
 *   SHRINK_TOTAL       A voter that a record expels no longer counts towards that round's total.
 *   FIXED_QUORUM       The quorum stays at three when a fifth voter is admitted.
 *   OLD_VOTES_COUNT    Votes of the old term decide a round of the new one.
 *   RESTART_TWICE      A voter that receives the restart again abandons its votes again.
 *   IGNORE_LIST        The first new record need not carry what the restart lists.
 *   IGNORE_LOG         A voter joins a leader whose choice omits an entry of the voter's log.
 *   SHORTEN_LOG        A rollback removes the undone entries from a voter's log.
 */

#define MAX_FAULTS 1    /* the charter's `quorum.faults` */
#define HONEST 4        /* the honest members are 0 to 3 */
#define NONE 0          /* no ballot */

/* ---- Documents and rules. Rules are a bit mask of the documents in force. ---- */

#define FOUNDING 0
#define ADMISSION 1
#define EXPULSION 2
#define RIVAL 4
#define REPLACEMENT (ADMISSION | EXPULSION)
#define RULES 5         /* the valid masks are below this */
#define UNDECIDED RULES

#define includes(rules, documents) (((rules) & (documents)) == (documents))
#define is_valid(rules) ((rules) < RULES && (rules) != EXPULSION)
/* Documents that are invalid at their turn are dropped. */
#define extended(rules, documents) (is_valid((rules) | (documents)) -> ((rules) | (documents)) : (rules))

/* A set of honest members is a bit mask too. The arbitrary member belongs to every set, and has no bit. */
#define only(member) (1 << (member))
#define size(set) (((set) & 1) + ((set) >> 1 & 1) + ((set) >> 2 & 1) + ((set) >> 3 & 1) + 1)
#define members(rules) (only(0) | only(1) | ((rules) & EXPULSION -> 0 : only(2)) | ((rules) & ADMISSION -> only(3) : 0))

inline print_rules(rules) {
    if
    :: rules == FOUNDING -> printf("no document\n")
    :: rules == ADMISSION -> printf("the admission\n")
    :: rules == REPLACEMENT -> printf("the admission and the expulsion\n")
    :: rules == RIVAL -> printf("the rival\n")
    fi
}

/* ---- State ---- */

/* The chain. */
byte on_record = FOUNDING;      /* the rules after the last record */
byte voters;                    /* the voters of the open round */
bool are_named = true;          /* whether the charter or a restart names them, so that they have shown no passports */
byte decided = UNDECIDED;       /* the open round's value */
byte history = only(FOUNDING);  /* until the restart, a bit for each of the rules that a record has led to */

/* The restart. */
bool is_restarted;
byte listed;                    /* the rules after the documents that it lists */
byte widely_known;              /* only for the properties: the entries that the new term must keep */
byte known_to_one;

/* What an honest member keeps on disk. */
byte entries[HONEST];           /* its log */
byte promised[HONEST];          /* the highest ballot that it has promised */
bool has_endorsed[HONEST];      /* whether it has endorsed a value in that ballot */
byte lock_ballot[HONEST];       /* its last vote */
byte lock_value[HONEST];

/* How many honest voters have signed each value in each ballot. */
#define at(ballot, value) (((ballot) - 1) * RULES + (value))
byte endorsements[ATTEMPTS * RULES];
byte votes[ATTEMPTS * RULES];

/* What follows for each value from the chain and the logs, computed once in a round. */
byte signers[RULES];            /* the honest voters whose signatures count, or none if it has no roster */
byte quorum[RULES];             /* the number of signatures that it needs */

/* Temporary values. Each has the same value after every step that uses it, so they add no states. */
byte each_member, each_value, each_index, joiners, knowers;

/* ---- Quorums: swarm/chain/voter_set.py, and check_votes in records.py ---- */

#define faults(total) ((total) > 3 * MAX_FAULTS -> MAX_FAULTS : ((total) - 1) / 3)
#ifdef FIXED_QUORUM
#define quorum_of(set) 3
#else
#define quorum_of(set) ((size(set) + faults(size(set))) / 2 + 1)
#endif

/* The last record determines the voters, whatever the value's own documents say. */
#if defined(OWN_VOTERS)
#define voters_for(value) members(value)
#elif defined(SHRINK_TOTAL)
#define voters_for(value) (voters & members(value))
#else
#define voters_for(value) voters
#endif

/* The vote of a member that the value expels does not count, although it remains part of the total. */
#define counted_for(value) (are_named -> voters_for(value) : (voters_for(value) & members(value)))
#define is_quorum(honest_signers, value) ((honest_signers) + 1 >= quorum[value])

/* ---- A leader's choice: check_choice in swarm/storage/rulebook.py, and read_value in swarm/chain/records.py ---- */

#ifdef IGNORE_LIST
#define required on_record
#else
#define required (on_record | listed)
#endif

#ifdef IGNORE_LOG
#define accepts_choice(member, value) true
#else
#define accepts_choice(member, value) includes(value, extended(required, entries[member]))
#endif

/*
 * A voter compares the choice with its log only when it joins, and later endorses any value whose roster has a quorum
 * of joins. It may join an attempt several times, so it is taken to have joined under every choice that it accepts.
 */
inline prepare_value(value) {
    for (each_member : 0 .. HONEST - 1) {
        joiners = joiners | (accepts_choice(each_member, value) -> only(each_member) : 0)
    }
    joiners = joiners & voters_for(value) & members(value);
    quorum[value] = quorum_of(voters_for(value));
    if
    :: is_valid(value) && includes(value, required) && size(joiners) >= quorum[value] ->
       signers[value] = counted_for(value)
    :: else -> signers[value] = 0
    fi;
    joiners = 0
}

inline abandon_votes(voter) {
    promised[voter] = NONE;
    has_endorsed[voter] = false;
    lock_ballot[voter] = NONE;
    lock_value[voter] = FOUNDING
}

inline clear_signatures() {
    for (each_member : 0 .. HONEST - 1) {
        abandon_votes(each_member)
    }
    for (each_index : 0 .. ATTEMPTS * RULES - 1) {
        endorsements[each_index] = 0;
        votes[each_index] = 0
    }
}

inline open_round() {
    clear_signatures();
    for (each_value : 0 .. RULES - 1) {
        prepare_value(each_value)
    }
    decided = UNDECIDED
}

/* ---- The voter's rules: swarm/round/votes/acceptor.py. They are those of voting.pml. ---- */

#define is_certified(ballot, value) is_quorum(endorsements[at(ballot, value)], value)

#if defined(NO_LOCK)
#define is_unlocked(voter, ballot, value) true
#elif ATTEMPTS == 3
#define is_unlocked(voter, ballot, value) (lock_ballot[voter] == 1 && (ballot) == 3 && is_certified(2, value))
#else
#define is_unlocked(voter, ballot, value) false     /* no ballot lies between the lock's and this one */
#endif

#define may_sign(voter, ballot, value) ((signers[value] & only(voter)) && (ballot) >= promised[voter])
#define may_endorse(voter, ballot, value) \
    (may_sign(voter, ballot, value) && ((ballot) > promised[voter] || !has_endorsed[voter]) && \
     (lock_ballot[voter] == NONE || lock_value[voter] == (value) || is_unlocked(voter, ballot, value)))
#define may_vote(voter, ballot, value) \
    (may_sign(voter, ballot, value) && is_certified(ballot, value) && lock_ballot[voter] != (ballot))

/* Signatures beyond a quorum change nothing, and not counting them saves states. */
inline sign(count, value) {
    count = (is_quorum(count, value) -> count : count + 1)
}

inline endorse(voter, ballot, value) {
    printf("voter %d endorses in ballot %d: ", voter, ballot);
    print_rules(value);
    promised[voter] = ballot;
    has_endorsed[voter] = true;
    sign(endorsements[at(ballot, value)], value)
}

inline decide(value) {
    printf("the round is decided: ");
    print_rules(value);
    require("agreement", decided == UNDECIDED || decided == value);
    require("listed entries are kept", includes(value, listed));
    require("known entries are kept", includes(value, widely_known));
#ifdef ONE_IS_ENOUGH
    require("one voter keeps an entry", is_valid(value | known_to_one));
#endif
#ifdef NEVER_REPLACES
    require("no voter is replaced", !is_restarted || are_named || voters != members(REPLACEMENT));
#endif
    decided = value
}

inline vote(voter, ballot, value) {
    printf("voter %d votes in ballot %d: ", voter, ballot);
    print_rules(value);
    has_endorsed[voter] = has_endorsed[voter] && promised[voter] == ballot;
    promised[voter] = ballot;
    lock_ballot[voter] = ballot;
    lock_value[voter] = value;
    sign(votes[at(ballot, value)], value);
    if
    :: is_quorum(votes[at(ballot, value)], value) -> decide(value)
    :: else
    fi
}

/* ---- The next round: VoterSet.after, and LogReplica.record in swarm/storage/log_replica.py ---- */

inline take_record() {
    printf("the next round begins\n");
    on_record = decided;
    voters = members(decided);
    are_named = false;
    listed = FOUNDING;      /* these are on record now, and every later value extends that */
    widely_known = FOUNDING;
    history = (is_restarted -> 0 : (history | only(decided)));
    /* Entries that the chain lacks stay in a log, as long as they are valid after the chain's. */
    for (each_member : 0 .. HONEST - 1) {
        entries[each_member] = extended(decided, entries[each_member])
    }
    open_round()
}

/* ---- The restart: swarm/chain/restarts.py, and Acceptor.begin_term ---- */

inline choose_rules(rules) {
    if
    :: rules = FOUNDING
    :: rules = ADMISSION
    :: rules = REPLACEMENT
    :: rules = RIVAL
    fi
}

/* A record or a member's log may be at any point of the old chain. */
inline choose_from_history(rules) {
    if
    :: history & only(FOUNDING) -> rules = FOUNDING
    :: history & only(ADMISSION) -> rules = ADMISSION
    :: history & only(REPLACEMENT) -> rules = REPLACEMENT
    :: history & only(RIVAL) -> rules = RIVAL
    fi
}

inline note_who_knows(document) {
    for (each_member : 0 .. HONEST - 1) {
        knowers = knowers | (entries[each_member] & document -> only(each_member) : 0)
    }
    widely_known = widely_known | (size(voters & ~knowers) < quorum_of(voters) -> document : 0);
#ifdef ONE_IS_ENOUGH
    known_to_one = known_to_one | (voters & knowers -> document : 0);
#endif
    knowers = 0
}

inline begin_term() {
    printf("the founders restart from a record with ");
    print_rules(on_record);
    printf("with the documents that they list, the chain has ");
    print_rules(listed);
    printf("they name voters 0 and 1, the arbitrary member");
    if
    :: voters == members(FOUNDING) -> printf(" and voter 2\n")
    :: voters == members(ADMISSION) -> printf(" and voters 2 and 3\n")
    :: voters == members(REPLACEMENT) -> printf(" and voter 3\n")
    fi;
    for (each_member : 0 .. HONEST - 1) {
        printf("the log of member %d has ", each_member);
        print_rules(entries[each_member]);
        /* What the founders list comes first, even if it conflicts with an entry. */
        entries[each_member] = extended(required, entries[each_member])
    }
    note_who_knows(ADMISSION);
    note_who_knows(EXPULSION);
    note_who_knows(RIVAL);
#ifdef SHORTEN_LOG
    for (each_member : 0 .. HONEST - 1) {
        entries[each_member] = on_record
    }
#endif
    is_restarted = true;
    are_named = true;
    history = 0;
    on_record = required;   /* no value can have less, so the difference would only add states */
    open_round()
}

/* ---- Processes. They only offer every step that the rules permit. ---- */

#define me (_pid % HONEST)
#define my_ballot (_pid / HONEST + 1)

/* One process for each honest member and ballot. A promise alone only forbids steps, so it is left out. */
active [HONEST * ATTEMPTS] proctype Voter() {
    byte value;
end:
    do
    :: atomic {
           if
           :: may_endorse(me, my_ballot, FOUNDING) -> value = FOUNDING
           :: may_endorse(me, my_ballot, ADMISSION) -> value = ADMISSION
           :: may_endorse(me, my_ballot, REPLACEMENT) -> value = REPLACEMENT
           :: may_endorse(me, my_ballot, RIVAL) -> value = RIVAL
           fi;
           d_step { endorse(me, my_ballot, value); value = 0 }
       }
    :: atomic {
           if
           :: may_vote(me, my_ballot, FOUNDING) -> value = FOUNDING
           :: may_vote(me, my_ballot, ADMISSION) -> value = ADMISSION
           :: may_vote(me, my_ballot, REPLACEMENT) -> value = REPLACEMENT
           :: may_vote(me, my_ballot, RIVAL) -> value = RIVAL
           fi;
           d_step { vote(me, my_ballot, value); value = 0 }
       }
#ifdef RESTART_TWICE
    :: d_step {
           is_restarted && are_named && promised[me] == my_ballot ->
           printf("voter %d takes the restart again\n", me);
           abandon_votes(me)
       }
#endif
    od
}

active proctype Chain() {
    d_step { voters = members(FOUNDING); open_round() };
end:
    do
    :: d_step { decided != UNDECIDED -> take_record() }
#ifdef RESTART
    /*
     * The old term's open round is void, so a restart is offered only before that round has a signature. The founders
     * may have seen any part of the chain, and any requests.
     */
    :: atomic {
           !is_restarted && promised[0] + promised[1] + promised[2] + promised[3] == NONE ->
           if
           :: voters = members(FOUNDING)
           :: voters = members(ADMISSION)
           :: voters = members(REPLACEMENT)
           fi;
           choose_from_history(on_record);
           choose_rules(listed);
           listed = extended(on_record, listed);
           choose_from_history(entries[0]);
           choose_from_history(entries[1]);
           choose_from_history(entries[2]);
           choose_from_history(entries[3]);
           d_step { begin_term() }
       }
#endif
#ifdef OLD_VOTES_COUNT
    :: d_step {
           !is_restarted && decided != UNDECIDED ->
           printf("the founders restart from the last record with the same voters, and the old votes still count\n");
           is_restarted = true;
           clear_signatures();
           history = 0
       }
#endif
    od
}
