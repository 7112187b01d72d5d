// Package membership computes member and cluster IDs as etcd does.
//
// Every response header contains the IDs, and tools compare them. So the same configuration must always produce etcd's IDs.
//
// The package must not know the source of the configuration or the current members. It has no state.
package membership
