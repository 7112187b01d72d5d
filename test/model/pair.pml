/*
 * A model of a pair and its witness, for spin. drivers/raft/PAIR.md has the rules. "Step 1" to "step 5" are those of making a pact.
 * "make test-pair-model" runs the searches that the file "searches" lists. "test/model/check NAME" runs one, and prints its trace.
 *
 * Invariants
 *
 *   oneEntitled   At most one member is entitled or the only voter.
 *   nothingLost   Such a member has every committed entry, and so has the newest leader. No index is committed with two entries.
 *   noFalseStop   The check for old copies stops nobody. The model has no old copies, so every stop would be false.
 *
 * Bounds
 *
 * At first members 0 and 1 vote, both hold pact 1, and member 0 leads in term 1. Each search sets the bounds below, and visits every
 * state within them. Crashes, pauses, claims and repeated calls have no bound. The witness is emptied at most once.
 *
 * Abstractions
 *
 *   - A step is atomic, and any step may wait for ever. That covers pauses, partitions, timeouts, and members that stay down.
 *   - Raft has no queue of messages. A member reads an entry or a request for its vote from the sender's present state, which may be
 *     stale. The leader acts on an acknowledgement at any later time. The calls that make a pact do outlive their sender, and may arrive twice.
 *   - An entry is a term and a set of voters. A write, a new leader's first entry and the entry of step 3 look alike.
 *   - A token is its member's number. Record 2 may land at any time after the member first held the pact. Its answer is never used.
 *   - Record 3 takes the worst case: the check for old copies sees it at once, and a claim never sees it.
 *   - A leader may promote or demote any other member at any time. That includes a planned stop and a return. A learner need not have caught up.
 *   - An uncertain end loses any number of entries, but no term and no vote. It spares the committed entries that only this member
 *     has. It also spares those that KEEP_PROMOTION and KEEP_HANDOVER name, because no rule in the model survives their loss.
 *
 * Left out
 *
 * Liveness, reads, old copies of a disk or of the witness, a witness that vanishes and returns, two different places, member recover,
 * a start without --witness, removed members, a leader that proposes its own demotion, and uncertain ends among three members.
 */

#ifndef MEMBERS
#define MEMBERS 2   /* 2 or 3. The third starts as a learner. */
#endif
#ifndef ENTRIES
#define ENTRIES 4   /* the length of a Raft log */
#endif
#ifndef TERMS
#define TERMS 3     /* the highest term */
#endif
#ifndef PACTS
#define PACTS 2     /* 1 to 3: the first pact, and one for each round of making a pact that begins */
#endif
#ifndef UNCERTAIN
#define UNCERTAIN 0 /* 1: one start has an uncertain end */
#endif
#ifndef EMPTYING
#define EMPTYING 0  /* 1: the witness may be emptied */
#endif

/* -DWITHOUT=TICKET removes a rule. -DWITHOUT=TICKET+SAME_TERM removes two. */
#define CREATE_ONCE       (1 << 0)  /* step 1: the creation of record 1 is never sent twice */
#define SAME_TERM         (1 << 1)  /* steps 2 and 5: the partner is in the leader's term */
#define LEADER_TERM       (1 << 2)  /* step 4: so is the leader */
#define NO_LATER_CHANGE   (1 << 3)  /* steps 2, 4 and 5: the Raft log has no later change of members */
#define FORGET            (1 << 4)  /* step 2: the partner forgets its old pact */
#define PARTNER_YIELDS    (1 << 5)  /* step 2: the partner is no longer entitled */
#define EMPTY_ENTRY       (1 << 6)  /* step 3: the leader commits an empty entry */
#define LEADER_YIELDS     (1 << 7)  /* step 4: the leader is no longer entitled */
#define SAME_MEMBERS      (1 << 8)  /* step 4: the members have not changed since step 3 began */
#define TICKET            (1 << 9)  /* step 5: the leader shows the newest ticket */
#define RESTART_TICKET    (1 << 10) /* step 5: a restart ends the ticket */
#define GIVE_UP_TICKET    (1 << 11) /* step 5: giving up ends the ticket */
#define READ_RECORD_1     (1 << 12) /* claiming: record 1 exists */
#define READ_ORDER        (1 << 13) /* claiming: record 1 is read after record 2 */
#define STILL_HOLDS       (1 << 14) /* claiming: the winner still holds the pact */
#define NEXT_TERM         (1 << 15) /* going alone: the write takes the next term */
#define QUIET_REPLAY      (1 << 16) /* going alone: the replay of an earlier time alone entitles nobody */
#define GIVE_UP_ROLE      (1 << 17) /* giving up: an entry changes the member's role */
#define GIVE_UP_THIRD     (1 << 18) /* giving up: an entry adds a third voter */
#define GIVE_UP_MARKER    (1 << 19) /* giving up: a marker */
#define GIVE_UP_UNCERTAIN (1 << 20) /* giving up: an uncertain end */
#define GIVE_UP_LEARNER   (1 << 21) /* giving up: also if that end makes the member a learner again */
#define FOLLOW_NOBODY     (1 << 22) /* old copies: an only voter follows no leader */
#define FRESH_ANSWER      (1 << 23) /* old copies: an answer counts only if the members have not changed since the question */
#define KEEP_PROMOTION    (1 << 24) /* an assumption: no uncertain end makes a member the only voter again */
#define KEEP_HANDOVER     (1 << 25) /* an assumption: no uncertain end loses a committed entry after the partner's demotion */
#ifndef WITHOUT
#define WITHOUT 0
#endif
#define rule(r) (((WITHOUT) & r) == 0)

/* -DGOAL=TWO_ALONE replaces the invariants with the assertion goalUnreached. Its counterexample shows how to get there. */
#define BOTH_FAILED_OVER   (failedOver == FIRST_PAIR)
#define WON_AFTER_EMPTYING (failedOver && emptiedAt && m[me].pact > emptiedAt && alone(me))
#define WON_AFTER_THREE    (votersOf(committed[1]) == ALL_THREE && m[me].pact > 1 && m[me].entitled && !alone(me))
#define TWO_ALONE          (alone(0) && alone(1))

mtype = { follower, candidate, leader, called, answered, committing, halfRead, won, asked, superseded };

typedef Member {
	/* On disk. Only changes of members have an effect here, so commit and applied are indexes of such entries, or 0. */
	byte log[ENTRIES + 1];
	byte last, term, commit;
	byte pact;

	/* In memory. */
	mtype role = follower;
	byte applied;
	byte match[MEMBERS]; /* what each member has acknowledged to this leader */
	bool entitled;
	byte ticket;         /* the pact whose leader knows the newest ticket */
	mtype round;         /* making a pact, on the leader: called, answered or committing */
	byte newPact, partnersPact, emptyEntry;
	mtype claim;         /* claiming: halfRead or won */
	byte claimed;
	mtype question;      /* old copies: asked or superseded */
	byte askedAbout
};

typedef Pact {
	byte maker, members, term; /* the arguments of the calls that make a pact */
	byte holders;              /* the members that have ever held it */
	bool record1, record3;
	byte record2               /* the token */
};

Member m[MEMBERS];
Pact pacts[PACTS + 1];       /* 0 means no pact */
byte newestPact = 1;
byte emptiedAt;              /* newestPact when the witness was emptied */
bool wasUncertain;
byte committed[ENTRIES + 1]; /* the entries that any member could have reported as committed */
byte lastCommitted;
byte failedOver;             /* the members that have gone alone. Only kept with a GOAL. */
bool oneEntitled = true, nothingLost = true, noFalseStop = true, goalUnreached = true;
byte i, j, k;                /* scratch: 0 between steps */

/* A set of members is a mask of bits. */
#define only(a)     (1 << (a))
#define has(set, a) (((set) >> (a)) & 1)
#define FIRST_PAIR  3
#define ALL_THREE   7
#define US          (only(me) | only(peer))

#define entry(t, set)  ((t) * 8 + (set))
#define termOf(e)      ((e) / 8)
#define votersOf(e)    ((e) & 7)
#define votersAt(a, n) votersOf(m[a].log[n])
#define isChange(a, n) (votersAt(a, n) != votersAt(a, n - 1))
#define voters(a)      votersAt(a, m[a].applied)
#define lastVoters(a)  votersAt(a, m[a].last)
#define lastTerm(a)    termOf(m[a].log[m[a].last])
#define alone(a)       (voters(a) == only(a))
#define hasRoom        (m[me].last < ENTRIES)

/* These follow from the rest of the state: see derive. */
byte lastChange[MEMBERS];  /* the index of the last change of members in the Raft log */
byte quorumIndex[MEMBERS]; /* the index that a leader may commit */

/* ---- Raft, and giving up a pact ---- */

inline giveUp() {
	m[me].pact = 0;
	m[me].entitled = false;
	m[me].ticket = (rule(GIVE_UP_TICKET) -> 0 : m[me].ticket)
}

inline endRound() {
	m[me].round = 0;
	m[me].newPact = 0;
	m[me].partnersPact = 0;
	m[me].emptyEntry = 0
}

inline membersChanged() {
	if
	:: rule(SAME_MEMBERS) && m[me].round == committing -> endRound()
	:: else
	fi
}

inline follow(newTerm) {
	m[me].term = newTerm;
	m[me].role = follower;
	for (k : 0 .. MEMBERS - 1) { m[me].match[k] = 0 }
	if
	:: rule(LEADER_TERM) -> endRound()
	:: else
	fi
}

inline append(newEntry) {
	m[me].log[m[me].last + 1] = newEntry;
	m[me].last++;
	k = votersAt(me, m[me].last - 1) ^ lastVoters(me);
	if
	:: rule(GIVE_UP_ROLE) && has(k, me) || rule(GIVE_UP_THIRD) && k && lastVoters(me) == ALL_THREE -> giveUp()
	:: else
	fi
}

inline truncate(n) {
	do
	:: m[me].last > n -> m[me].log[m[me].last] = 0; m[me].last--
	:: else -> break
	od;
	skip
}

inline commitUpTo(n) {
	for (k : m[me].commit + 1 .. n) { m[me].commit = (isChange(me, k) -> k : m[me].commit) }
	skip
}

#define canCampaign (m[me].role != leader && m[me].term < TERMS && has(voters(me), me) && m[me].applied == m[me].commit)
inline campaign() {
	follow(m[me].term + 1);
	m[me].role = (alone(me) -> leader : candidate);
	printf("%d campaigns in term %d\n", me, m[me].term)
}

/* One vote besides the candidate's own is a majority of two, and of three. */
#define peerUpToDate (lastTerm(peer) > lastTerm(me) || lastTerm(peer) == lastTerm(me) && m[peer].last >= m[me].last)
#define canVote      (m[peer].role == candidate && m[peer].term > m[me].term && has(voters(peer), me) && peerUpToDate)
inline vote() {
	follow(m[peer].term);
	m[peer].role = leader;
	printf("%d elects %d\n", me, peer)
}

inline learnTerm() {
	follow(m[peer].term);
	printf("%d learns of term %d\n", me, m[me].term)
}

#define canWrite (m[me].role == leader && hasRoom)
inline write() {
	append(entry(m[me].term, lastVoters(me)));
	printf("%d appends entry %d\n", me, m[me].last)
}

#define canChangeRole (canWrite && m[me].applied == lastChange[me])
inline changeRole() {
	append(entry(m[me].term, lastVoters(me) ^ only(peer)));
	printf("%d appends entry %d: member %d has %d votes\n", me, m[me].last, peer, has(lastVoters(me), peer))
}

/* receive takes the next entry from the leader, if there is one, and the commit index. */
#define canReceive (m[peer].role == leader && m[peer].term >= m[me].term && !(rule(FOLLOW_NOBODY) && alone(me)))
#define hasNews    (m[me].term < m[peer].term || m[me].role != follower || m[me].commit < m[peer].commit || \
                    m[me].last < m[peer].last || m[peer].match[me] < m[peer].last)
inline receive() {
	follow(m[peer].term);
	do
	:: i < m[peer].last && m[me].log[i + 1] == m[peer].log[i + 1] -> i++
	:: else -> break
	od;
	if
	:: i < m[peer].last -> truncate(i); i++; append(m[peer].log[i])
	:: else
	fi;
	m[peer].match[me] = (i > m[peer].match[me] -> i : m[peer].match[me]);
	j = (i < m[peer].commit -> i : m[peer].commit);
	commitUpTo(j);
	printf("%d follows %d up to entry %d\n", me, peer, i)
}

#define canInstallMarker (canReceive && m[me].log[m[peer].applied] != m[peer].log[m[peer].applied])
inline installMarker() {
	follow(m[peer].term);
	if
	:: rule(GIVE_UP_MARKER) -> giveUp()
	:: else
	fi;
	j = m[peer].applied;
	for (i : 1 .. ENTRIES) { m[me].log[i] = (i <= j -> m[peer].log[i] : 0) }
	m[me].last = j;
	m[me].commit = j;
	m[me].applied = j;
	m[me].entitled = m[me].entitled || alone(me);
	membersChanged();
	m[peer].match[me] = j;
	printf("%d installs a marker at entry %d\n", me, j)
}

inline countAcks() {
	commitUpTo(quorumIndex[me]);
	printf("%d commits entry %d\n", me, quorumIndex[me])
}

inline applyChange() {
	do
	:: m[me].applied++;
		if
		:: m[me].applied == m[me].commit || isChange(me, m[me].applied) -> break
		:: else
		fi
	od;
	m[me].entitled = m[me].entitled || alone(me);
	if
	:: !has(voters(me), me) -> follow(m[me].term)
	:: else
	fi;
	membersChanged();
	printf("%d applies entry %d\n", me, m[me].applied)
}

/* ---- Crashes ---- */

/* A restart changes nothing without such memory, except for what applyChange does too. */
#define hasMemory (m[me].role != follower || m[me].entitled || m[me].ticket || m[me].claim || m[me].round || !rule(QUIET_REPLAY))
inline restart() {
	follow(m[me].term);
	endRound();
	m[me].claim = 0;
	m[me].claimed = 0;
	m[me].question = 0;
	m[me].ticket = (rule(RESTART_TICKET) -> 0 : m[me].ticket);
	/* On the only voter, every persisted entry is committed. */
	j = (votersAt(me, m[me].commit) == only(me) -> m[me].last : 0);
	commitUpTo(j);
	m[me].applied = m[me].commit;
	m[me].entitled = alone(me);
#if !rule(QUIET_REPLAY)
	for (k : 1 .. m[me].applied) { m[me].entitled = m[me].entitled || votersAt(me, k) == only(me) }
#endif
	printf("%d restarts\n", me)
}

/* loseLast undoes one write to the Raft log: the commit of the last entry, or else that entry. */
#define endCommitted (m[me].log[m[me].last] == committed[m[me].last])
#define endsAlone    (votersAt(me, m[me].commit) == only(me) && (rule(KEEP_PROMOTION) || m[me].commit == m[me].last))
#define onlyCopy     (endCommitted && m[peer].log[m[me].last] != committed[m[me].last])
#define takesOver    (rule(KEEP_HANDOVER) && endCommitted && lastVoters(me) == only(me) && !isChange(me, m[me].last))
#define canLoseLast  (m[me].last > 0 && !endsAlone && !onlyCopy && !takesOver)
inline loseLast() {
	if
	:: m[me].commit == m[me].last ->
		printf("%d loses the commit of entry %d\n", me, m[me].last);
		m[me].commit = 0;
		commitUpTo(m[me].last - 1);
		m[me].applied = m[me].commit
	:: else ->
		printf("%d loses entry %d\n", me, m[me].last);
		m[me].log[m[me].last] = 0;
		m[me].last--
	fi
}

inline restartUncertain() {
	wasUncertain = true;
	restart();
	if
	:: rule(GIVE_UP_UNCERTAIN) && (rule(GIVE_UP_LEARNER) -> !alone(me) : voters(me) == US) -> giveUp()
	:: else
	fi;
	printf("%d has an uncertain end\n", me)
}

/* ---- Making a pact ---- */

#define settledPair (voters(me) == US && (m[me].applied == lastChange[me] || !rule(NO_LATER_CHANGE)))
#define inTermOf(p) (m[me].term == pacts[p].term || !rule(SAME_TERM))
#define accepts(p)  (p <= newestPact && pacts[p].maker == peer && pacts[p].members == US && inTermOf(p) && settledPair)

inline hold(p) {
	m[me].pact = p;
	pacts[p].holders = pacts[p].holders | only(me)
}

/* A new round abandons the last one, whose calls may still arrive. */
#define canStep1 (m[me].role == leader && voters(me) == US && newestPact < PACTS)
inline step1() {
	endRound();
	newestPact++;
	pacts[newestPact].maker = me;
	pacts[newestPact].members = US;
	pacts[newestPact].term = m[me].term;
	pacts[newestPact].record1 = true;
	m[me].round = called;
	m[me].newPact = newestPact;
	printf("%d step 1: creates record 1 of pact %d\n", me, newestPact)
}

#define awaited(p)  (m[peer].round == called && m[peer].newPact == p)
#define canStep2(p) (accepts(p) && pacts[p].record1 && (awaited(p) || m[me].pact || m[me].entitled || m[me].ticket))
inline step2(p) {
	if
	:: awaited(p) ->
		m[peer].round = answered;
		m[peer].partnersPact = (rule(FORGET) -> m[me].pact : 0);
		m[me].ticket = p
	:: else -> m[me].ticket = 0 /* nobody waits for this ticket */
	fi;
	m[me].pact = (rule(FORGET) -> 0 : m[me].pact);
	m[me].entitled = m[me].entitled && !rule(PARTNER_YIELDS);
	printf("%d step 2: answers for pact %d\n", me, p)
}

#define canStep3 (m[me].round == answered && canWrite)
inline step3() {
	printf("%d step 3: begins\n", me);
#if rule(EMPTY_ENTRY)
	write();
	m[me].emptyEntry = m[me].last;
#endif
	m[me].round = committing
}

#define canStep4 (m[me].round == committing && m[me].emptyEntry == 0 && pacts[m[me].newPact].members == US && settledPair)
inline step4() {
	pacts[m[me].pact].record3 = true;
	pacts[m[me].partnersPact].record3 = true;
	pacts[0].record3 = false;
	hold(m[me].newPact);
	m[me].entitled = m[me].entitled && !rule(LEADER_YIELDS);
	endRound();
	printf("%d step 4: holds pact %d\n", me, m[me].pact)
}

#define canStep5(p) (accepts(p) && m[me].pact != p && has(pacts[p].holders, peer) && (m[me].ticket == p || !rule(TICKET)))
inline step5(p) {
	hold(p);
	printf("%d step 5: holds pact %d\n", me, p)
}

/* ---- Claiming and going alone ---- */

/* Nobody reads the record once the pact is out of use, so forgetUnused drops it. */
#define canLand(p) (p <= newestPact && has(pacts[p].holders, me) && !pacts[p].record2)
inline land(p) {
	pacts[p].record2 = only(me);
	printf("%d claiming: its record 2 of pact %d lands\n", me, p)
}

#define mayClaim       (m[me].pact && !m[me].claim && !m[me].entitled && voters(me) == pacts[m[me].pact].members)
#define seesRecord1(p) (pacts[p].record1 || !rule(READ_RECORD_1))
#define seesToken(p)   (pacts[p].record2 == only(me))
#define canReadFirst   (mayClaim && (rule(READ_ORDER) -> seesToken(m[me].pact) : seesRecord1(m[me].pact)))
inline readFirst() {
	m[me].claim = (EMPTYING || !rule(READ_ORDER) -> halfRead : won); /* only emptying can take record 1 away */
	m[me].claimed = m[me].pact;
	printf("%d claiming: reads record %d of pact %d\n", me, (rule(READ_ORDER) -> 2 : 1), m[me].claimed)
}

#define canReadSecond (m[me].claim == halfRead && (rule(READ_ORDER) -> seesRecord1(m[me].claimed) : seesToken(m[me].claimed)))
inline readSecond() {
	m[me].claim = won;
	printf("%d claiming: reads the other record, and has won pact %d\n", me, m[me].claimed)
}

inline endClaim() {
	m[me].entitled = m[me].entitled || m[me].pact == m[me].claimed || !rule(STILL_HOLDS);
	m[me].claim = 0;
	m[me].claimed = 0;
	printf("%d claiming: learns of its win: entitled=%d\n", me, m[me].entitled)
}

/* The member leads in the term of its write, which saves a term. With a restart it takes another one, as Raft's library does. */
#define canGoAlone (m[me].entitled && voters(me) == US && hasRoom && m[me].term < TERMS)
inline goAlone() {
	follow(m[me].term + rule(NEXT_TERM));
	append(entry(m[me].term, lastVoters(me) & ~only(peer)));
	commitUpTo(m[me].last);
	m[me].applied = m[me].commit;
	membersChanged();
	m[me].role = leader;
#ifdef GOAL
	failedOver = failedOver | only(me);
#endif
	printf("%d goes alone with entry %d in term %d\n", me, m[me].last, m[me].term)
}

inline emptyWitness() {
	emptiedAt = newestPact;
	for (i : 1 .. PACTS) {
		pacts[i].record1 = false;
		pacts[i].record2 = 0
	}
	printf("the witness is emptied\n")
}

/* ---- Old copies, and the invariants ---- */

/* Pacts are ordered by their step 1, and no pact is the earliest. */
#define supersedes(a, p) (pacts[p].record3 || m[a].pact > p || alone(a) && m[a].pact >= p)

/* derive updates what follows from the state of member i. */
inline derive() {
	lastChange[i] = 0;
	quorumIndex[i] = 0;
	for (j : 1 .. m[i].last) {
		lastChange[i] = (isChange(i, j) -> j : lastChange[i]);
		if
		:: m[i].role == leader && termOf(m[i].log[j]) == m[i].term ->
			for (k : 0 .. MEMBERS - 1) {
				quorumIndex[i] = (alone(i) || has(voters(i), k) && m[i].match[k] >= j -> j : quorumIndex[i])
			}
		:: else
		fi
	}
	m[i].emptyEntry = (m[i].emptyEntry <= quorumIndex[i] -> 0 : m[i].emptyEntry);
	k = (alone(i) -> m[i].last : (quorumIndex[i] > m[i].commit -> quorumIndex[i] : m[i].commit));
	for (j : 1 .. k) {
		nothingLost = nothingLost && (j > lastCommitted || committed[j] == m[i].log[j]);
		committed[j] = m[i].log[j]
	}
	lastCommitted = (k > lastCommitted -> k : lastCommitted)
}

/* forgetUnused merges states that differ only in a ticket, a claim or a record that can have no effect. */
inline forgetUnused() {
	for (j : 1 .. newestPact) {
		k = !rule(TICKET) || !rule(STILL_HOLDS);
		for (i : 0 .. MEMBERS - 1) {
			if
			:: m[i].ticket == j && !pacts[j].holders && m[pacts[j].maker].newPact != j -> m[i].ticket = 0
			:: else
			fi;
			if
			:: m[i].pact == j || m[i].ticket == j || m[i].newPact == j -> k = true
			:: else ->
				if
				:: m[i].claimed == j && rule(TICKET) && rule(STILL_HOLDS) -> m[i].claim = 0; m[i].claimed = 0
				:: else
				fi
			fi
		}
		if
		:: !k -> pacts[j].holders = 0; pacts[j].record2 = 0; pacts[j].record3 = false
		:: else
		fi
	}
}

#define mayBeAlone(a) (m[a].entitled || alone(a))
#define newestLeader(a) (m[a].role == leader && m[a].term >= termOf(committed[lastCommitted]))
inline check() {
	for (i : 0 .. MEMBERS - 1) { derive() }
	for (i : 0 .. MEMBERS - 1) {
		if
		:: lastCommitted && (mayBeAlone(i) || newestLeader(i)) ->
			nothingLost = nothingLost && m[i].log[lastCommitted] == committed[lastCommitted]
		:: else
		fi;
		for (j : 0 .. MEMBERS - 1) {
			oneEntitled = oneEntitled && !(i != j && mayBeAlone(i) && mayBeAlone(j));
			/* With FRESH_ANSWER an answer comes from a state in which the member was alone, so it is enough to check those. */
			noFalseStop = noFalseStop && !(i != j && alone(i) && (supersedes(j, m[i].pact) || m[i].question == superseded))
		}
	}
	forgetUnused();
	i = 0; j = 0; k = 0;
#ifdef GOAL
	goalUnreached = !GOAL;
	assert(goalUnreached)
#else
	assert(oneEntitled);
	assert(nothingLost);
	assert(noFalseStop)
#endif
}

#if PACTS > 3
#error "steps needs more lines for step2, step5 and land"
#endif

/* steps takes the steps of member me. There is one process for each of its peers. */
proctype steps(byte me, peer) {
	do
	:: atomic {
		if
		:: d_step { canGoAlone -> goAlone() }
		:: d_step { m[me].claim == won -> endClaim() }
		:: d_step { canReadSecond -> readSecond() }
		:: d_step { canReadFirst -> readFirst() }
		:: d_step { canLand(1) -> land(1) }
		:: d_step { canStep1 -> step1() }
		:: d_step { canStep3 -> step3() }
		:: d_step { canStep4 -> step4() }
#if PACTS >= 2
		:: d_step { canStep2(2) -> step2(2) }
		:: d_step { canStep5(2) -> step5(2) }
		:: d_step { canLand(2) -> land(2) }
#endif
#if PACTS >= 3
		:: d_step { canStep2(3) -> step2(3) }
		:: d_step { canStep5(3) -> step5(3) }
		:: d_step { canLand(3) -> land(3) }
#endif
		:: d_step { canReceive && hasNews -> receive() }
		:: d_step { canInstallMarker -> installMarker() }
		:: d_step { m[me].commit < lastChange[me] && m[me].commit < quorumIndex[me] -> countAcks() }
		:: d_step { m[me].applied < m[me].commit -> applyChange() }
		:: d_step { canChangeRole -> changeRole() }
		:: d_step { canWrite -> write() }
		:: d_step { canCampaign -> campaign() }
		:: d_step { canVote -> vote() }
		:: d_step { m[peer].term > m[me].term -> learnTerm() }
		:: d_step { hasMemory -> restart() }
#if UNCERTAIN
		:: !wasUncertain ->
			do
			:: d_step { canLoseLast -> loseLast() }
			:: break
			od;
			skip;
			d_step { restartUncertain() }
#endif
#if EMPTYING
		:: d_step { !emptiedAt -> emptyWitness() }
#endif
#if !rule(CREATE_ONCE)
		:: d_step { !pacts[newestPact].record1 -> pacts[newestPact].record1 = true; printf("a second try of record 1 lands\n") }
#endif
#if !rule(FRESH_ANSWER)
		:: d_step { alone(me) && !m[me].question -> m[me].question = asked; m[me].askedAbout = m[me].pact; printf("%d old copies: asks\n", me) }
		:: d_step { m[me].question == asked && supersedes(peer, m[me].askedAbout) ->
			m[me].question = superseded; printf("%d old copies: answers\n", peer) }
#endif
		fi;
		d_step { check() }
	}
	od
}

init {
	atomic {
		for (i : 0 .. MEMBERS - 1) {
			m[i].log[0] = entry(1, FIRST_PAIR);
			m[i].term = 1;
			m[i].pact = has(FIRST_PAIR, i);
			for (j : 0 .. MEMBERS - 1) {
				if
				:: i != j -> run steps(i, j)
				:: else
				fi
			}
		}
		m[0].role = leader;
		pacts[1].members = FIRST_PAIR;
		pacts[1].record1 = true;
		pacts[1].holders = FIRST_PAIR;
		i = 0; j = 0
	}
}
