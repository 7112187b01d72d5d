// Package oldcopy answers one question: does this member of a cluster with a witness run on an old copy of its disk?
//
// [Judge] takes what the member knows, what the witness holds and what the partner says. It has no clock and no I/O. If it lacks
// a fact, it names that fact, and the caller asks again:
//
//	for {
//		facts.Member = describeMember()
//		switch v := oldcopy.Judge(facts); v.Next {
//		case oldcopy.Stop:  // stop as superseded
//		case oldcopy.Serve: // end the pacts in v.End, and go on
//		default:            // add the fact that v.Next names
//		}
//	}
//
// A pact is the agreement of a pair's two members that both have all writes. The witness has up to three records of it: 1 begins it,
// 2 claims it for the member that takes over, and 3 ends it. drivers/raft/PAIR.md explains them, and its rules P7, P9 and P10 say when
// a member asks.
//
// A copy can also show itself without the witness. It then meets a later history on the peer port (H8 in package selfmanage), or gets
// a Raft entry that only it can have committed (checkTakeoverKnown in drivers/raft).
//
// # The order
//
// Each record names the [Stage] of its writer. Member.place in order.go alone says whether a record is earlier or later than a member.
//
//	OC1  A record does not count if it is of another store, or from before the member's last restore, recovery or forced start.
//	OC2  A record is later than the member if it names writes or changes of members that the member lacks. So is a record of a
//	     recovery that it lacks. With the same members, a record is also later if the voters changed after this member became the only
//	     one. Raft's index of the configuration shows that. Writes and elections do not move that index.
//	OC3  Any other record is in the member's past, unless it lacks a field that would tell. It is unordered then. Release 0.5 names no
//	     index, earlier releases name no stage, and a stage from before the first write names no store.
//
// # The rules
//
//	OC4  An only voter is old if its partner holds a later pact, or is an only voter too and has no earlier pact. With the same pact,
//	     it stays if it has all writes of its partner, and more. A pact of the partner with a third member is later only if it was
//	     made after this member became the only voter.
//	OC5  An only voter whose partner is still a member is old if its pact has ended. The exception is a pact that two other members
//	     have replaced in this member's own past. The witness must prove that: the member has given the pact up, the members changed
//	     between records 1 and 3, record 3 is in the member's past, and no record is later or unordered. That takes all records, and not a
//	     sample. While they cannot be read, the member is presumed old, unless the exception has held within the last minute.
//	OC6  A member that starts with a pact, and is not alone, is old if the records show a use of that pact which neither it nor its
//	     partner knows of. If only one of the two still holds the pact, that one is old.
//	OC7  A starting voter is old if a record is later, unless OC8 shelters it from that record.
//	OC8  A clone of the cluster may use the same witness, and its records must not stop the original. A real successor ends the pact
//	     that it replaces. So a member is sheltered while its pact is in force, which means that it has record 1 and no record 3. One of
//	     several voters that has no pact is sheltered while any pact in its past is in force. But a successor can fail to end a pact.
//	     So a record breaks the shelter if all of these hold:
//	       - It is not from release 0.5, and has no fork or restore that the member lacks.
//	       - It has at least the member's changes of members.
//	       - If the member has a pact, the record follows from that pact. It then remembers the pact with the member's token, or with
//	         one that had not lost the claim at the listing. Another's claim alone does not stop an only voter. Or the record begins
//	         a pact between two members that remember none, after further changes of members.
//	OC9  A recovered member ends the pacts of each history that would give way to it by rule H2. That ends their shelter.
//
// # Tests
//
// The scripts in testdata show each rule. TestHistories enumerates all short histories of pacts, resizes, recoveries and copies, with
// the real records, and with writers of each release. No healthy member may stop, and no copy may serve that a record exposes.
package oldcopy
