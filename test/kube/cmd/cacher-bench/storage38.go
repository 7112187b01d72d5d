//go:build apiserver38

package main

import (
	"path"

	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/cacher"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	"k8s.io/apiserver/pkg/storage/storagebackend/factory"
)

// uncached has the one call that differs between Kubernetes 1.37 and 1.38.
func uncached(config *storagebackend.ConfigForResource, c *cacher.Config) (storage.Interface, error) {
	objectOf := func(key string) (name, namespace string, err error) {
		return path.Base(key), path.Base(path.Dir(key)), nil
	}
	s, _, err := factory.Create(*config, c.NewFunc, c.NewListFunc, objectOf, c.ResourcePrefix)
	return s, err
}
