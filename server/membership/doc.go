// Package membership computes member and cluster IDs as etcd does, and describes the wanted size of a cluster.
//
// Every response header contains the IDs, and tools compare them. So a configuration must produce the same IDs as in etcd.
//
// The package must not know where the configuration comes from, or who the current members are. It has no state.
package membership
