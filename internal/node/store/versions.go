package store

import (
	"strings"

	"go.etcd.io/etcd/api/v3/version"

	"github.com/keelson-io/keelson/server/etcdv3"
)

// Versions reports the versions of etcd that a store stands for.
type Versions struct{}

// ClusterVersion implements httpapi.Versions. Like etcd, it returns the version with the patch number set to 0.
func (Versions) ClusterVersion() string {
	v := version.Version
	return v[:strings.LastIndexByte(v, '.')] + ".0"
}

// StorageVersion implements httpapi.Versions.
func (Versions) StorageVersion() string { return etcdv3.StorageVersion }
