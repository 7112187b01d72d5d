// Package discovery finds the members of a new cluster through another etcd or through SRV records. It uses etcd's code.
//
// With another etcd, each member registers there and waits until the configured cluster size is reached. It may wait forever.
// etcd's code cannot be cancelled: if the caller gives up, the goroutine runs until the process ends.
//
// The package has no state. It must not know whether the member has data. The caller skips discovery for a member that has data.
package discovery
