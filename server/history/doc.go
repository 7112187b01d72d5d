// Package history serves keelson.v1.History on the client port, for `keelson history` and `keelson rewind`. A member answers from
// its own log, without a leader. The client performs a rewind itself, with etcd transactions.
//
// A call reads the log in parts, as fast as the client receives them. A message holds about 128 KiB, unless a single value is larger.
// A call of Changes keeps one part in memory. A call of Rewound keeps all changed keys in memory, at most sqllog.MaxRewoundKeys.
//
// At most Options.AtOnce calls read the log at once; a call that waits for its client does not count. The number of open calls is
// limited too (limiter.go). A new call that waits too long at either limit fails.
package history
