// Package standby copies another etcd or Keelson into a store, passes the store's clients on to that source, and takes over from it.
// DESIGN.md explains why at most one of the two takes writes. The package knows no flags and no Raft. Attach adds a Standby to a store.
//
// Every server of the store watches the source's endpoints (source.go), and passes calls on (relay.go). The server in charge also makes
// the copy (copy.go, follow.go) and the cutover (cutover.go, fence.go). The servers share nothing but the record in their log, mvcc.Standby.
//
// A Standby is safe for concurrent use.
package standby
