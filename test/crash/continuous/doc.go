// Package continuous tests continuous backup through the program keelson, as its users run it.
//
// A record holds what the clients saw: the events of one watch, and the answers to their writes. It never reads the backup.
// The tests then open moments with "keelson at", and compare every key, value, revision, version and lease with the record.
//
// TestMoments does this on Postgres, after a load with compactions, leases, kills and faults of the bucket. Every moment of that load
// must be whole. The seed chooses the requests, the faults and the moments. It does not fix how they interleave.
//
// The other tests break the chain on purpose: by a full store, by two servers on one place, and by a Postgres that loses commits.
package continuous
