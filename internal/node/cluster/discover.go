package cluster

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/node/cluster/discovery"
	"github.com/keelson-io/keelson/server/config"
)

// discoveredName is the file in the member directory that holds the result of discovery, in the format of --initial-cluster. A member
// needs this file to restart before the first election: the log lists no members yet, and discovery must not be repeated.
const discoveredName = "discovered"

// discover sets the initial cluster of a new server by discovery. An existing member reads the saved result instead.
func (c *Cluster) discover(ctx context.Context, hasRaftLog, data bool) error {
	opts := &c.flags
	if !opts.discovers() || opts.InitialCluster != "" {
		return nil
	}
	path := filepath.Join(opts.DataDir, "member", discoveredName)
	if hasRaftLog || data {
		c.logger.Info("discovery is ignored: this member has data")
	}
	switch {
	case hasRaftLog:
		list, err := os.ReadFile(path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("read the discovered cluster: %w", err)
		}
		opts.InitialCluster = string(list)
		return nil
	case data:
		return nil
	}
	list, err := discovery.Find(ctx, discovery.Options{
		Source: opts.Discovery, Name: opts.Name, PeerURLs: opts.AdvertisePeerURLs, Joins: opts.ClusterState == config.ClusterStateExisting,
	}, c.logger)
	if err != nil {
		return err
	}
	if err := writeDurably(path, list); err != nil {
		return fmt.Errorf("write the discovered cluster: %w", err)
	}
	opts.InitialCluster = list
	if opts.Discovery.Domain != "" && !opts.HasPeerCA {
		c.requireName(opts.Discovery.Domain)
	}
	return nil
}

// requireName makes this server verify the other members' certificates against the discovery domain, until it stops. etcd does the same.
// Their host names prove nothing: a forged SRV record could name any host that has a certificate of a public authority.
func (c *Cluster) requireName(domain string) {
	byHost := c.dialing.TLS
	c.dialing.TLS = func() *tls.Config {
		config := byHost().Clone()
		config.ServerName = domain
		return config
	}
}

// writeDurably writes and syncs a file. A crash during the call may leave the file incomplete.
func writeDurably(path, text string) error {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	_, err = f.WriteString(text)
	if err = errors.Join(err, disk.SyncFile(f), f.Close()); err != nil {
		return err
	}
	return syncdir.Sync(filepath.Dir(path))
}
