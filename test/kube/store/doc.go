// Package store runs every test function of k8s.io/apiserver/pkg/storage/testing against a storage server, through etcd3.New.
// TestEveryUpstreamFunctionIsCalled fails if such a function is left out.
//
// Each test gets a new, empty server, because many tests compact and some expect revisions to start at 1.
package store
