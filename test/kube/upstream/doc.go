// Package upstream runs k8s.io/apiserver's own tests of the etcd3 store, the watch cache and the storage factory.
// Package testserver replaces their embedded etcd.
//
// Package store calls only the exported test functions of k8s.io/apiserver. This package also runs the internal tests, which cover
// the paged and streamed reads at the start of a watch, compaction by two servers, and metric keys.
package upstream
