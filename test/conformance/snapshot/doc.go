// Package snapshot tests the files of package etcdfile against real etcd, etcdctl and etcdutl.
//
// etcdutl restores a file that etcdfile wrote, and etcd serves the restored data. Ranges at each revision, hashes and leases
// must then match the original server, or the rows that the test wrote.
package snapshot
