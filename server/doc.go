// Package server runs one Keelson server from its options. Programs that only need an etcd in their process should use package embed.
//
// The package is a thin front. internal/node/README.md shows the parts behind it.
package server
