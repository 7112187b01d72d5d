// Package upstream runs k8s.io/apiserver's own tests of the etcd3 store, the watch cache and the storage factory.
// Package testserver replaces their embedded etcd.
//
// Package store calls only upstream's exported test functions. This package also runs the internal tests, which cover
// a watch's initial pages and streams, compaction by two servers, and metric keys.
package upstream
