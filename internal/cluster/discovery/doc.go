// Package discovery finds the members of a new cluster through another etcd or through SRV records. It uses etcd's code.
//
// If another etcd is used, each member registers there and waits until the configured cluster size is reached. It may wait forever.
// etcd's code cannot be cancelled: if the caller gives up, that code keeps running in a goroutine until the process ends.
//
// The package has no state. It must not check whether the member already has data. The caller checks that, and skips discovery
// for a member with data.
package discovery
