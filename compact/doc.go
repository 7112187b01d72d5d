// Package compact decides when to compact, and paces scrubbing so that clients do not notice it.
//
// A compaction is a log entry that moves the compact revision. Clients see its full effect at once, as in etcd. A scrub removes
// the entries that are no longer needed from the index and the log. The scrub runs later, in small steps, and resumes after a crash.
// See sqllog.Store.Prune.
package compact
