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
// 2 claims it for the member that takes over, and 3 ends it. drivers/raft/PAIR.md explains them, and says when a member asks.
//
// A copy can also show itself without the witness. It then meets a later history on the peer port (see package selfmanage), or gets
// a Raft entry that only it can have committed (checkTakeoverKnown in drivers/raft).
//
// # The checks
//
// Each record names the [Stage] of its writer. Member.place alone says whether a record is earlier or later than a member. Judge makes
// four checks in this order, and the comment of each function has its rule:
//
//   - byPartner: the partner of an only voter has moved on.
//   - byUse: the pact of a starting pair was used, and neither member knows of that.
//   - byEnd: the pact of an only voter has ended.
//   - byLaterRecords: a record is later than a starting voter, and cannot be that of a clone (see Facts.sheltered).
//
// # Tests
//
// The scripts in testdata show each rule. TestHistories enumerates all short histories of pacts, resizes, recoveries and copies, with
// the real records, and with writers of each release. No healthy member may stop, and no copy may serve that a record exposes.
package oldcopy
