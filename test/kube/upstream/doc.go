// Package upstream runs k8s.io/apiserver's own tests of the etcd3 store, the watch cache and the storage factory.
// These tests normally embed etcd. Here, test/kube/testserver starts the server under test instead.
// Only the tests that start a server count. The failure of another one is logged. A skipped test always fails.
//
// Unlike test/kube/store, which calls only exported test functions, this package also runs the internal tests. They cover the paged
// and streamed reads at the start of a watch, compaction by two API servers, and the keys used for metrics.
package upstream
