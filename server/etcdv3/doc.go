// Package etcdv3 serves etcd's gRPC API. It checks a request, calls the store, fills in the header, and translates errors. It knows
// nothing of SQL.
//
// Read unary.go first: it lists the steps through which each call passes. kv.go has the handlers of reads and writes.
//
// This package does the checks that etcd does before a request reaches the log, in the same order and with the same errors. Package
// mvcc makes the decisions that etcd makes when it applies a request.
package etcdv3
