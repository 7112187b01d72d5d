// Package membership computes member and cluster IDs as etcd does.
//
// Every response header contains the IDs, and tools compare them. So a configuration must produce the same IDs as in etcd.
//
// The package must not know the source of the configuration or the current members. It has no state.
package membership
