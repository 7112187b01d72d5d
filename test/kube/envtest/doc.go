// Package envtest tests a small controller with controller-runtime's envtest, the usual test tool for Kubernetes operators.
//
// The code knows nothing of Keelson. Two environment variables make envtest run Keelson instead of etcd:
//
//	TEST_ASSET_ETCD=/path/to/keelson KEELSON_DATASTORE=memory: go test ./...
//
// The test sets both variables, and needs keelson and kube-apiserver in .build/bin. test/bench runs the same controller
// through the command envtest-bench.
package envtest
