// Package timemachine serves a past state of a store as an etcd endpoint. It must not know where the past is kept: it is given a
// read-only log.
//
//   - The past is never written. New entries are in memory, on top of it (overlay.go).
//   - The keys are those of the past until a client changes them. No lease expires, and nothing compacts by itself.
//   - The server has its own cluster ID and token key. It has no peers, no data directory and no backups.
//   - Only clients make it read values. There is no patrol, and a compaction computes no hash.
//   - An address that other machines can reach asks for a client certificate or for a login (access.go).
package timemachine
