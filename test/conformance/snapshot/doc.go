// Package snapshot tests package etcdfile, and Keelson's snapshots and restores, against real etcd, etcdctl and etcdutl.
//
// In a typical test, etcdutl restores a file that etcdfile wrote, and etcd serves the restored data. Ranges at each revision,
// hashes and leases must then match the original server, or the rows that the test wrote.
package snapshot
