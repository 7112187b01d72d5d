package server_test

import (
	"context"
	"errors"
	"log/slog"
	"path/filepath"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/crypto/bcrypt"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// If a snapshot has authentication enabled, the restored members must be able to start without the key that signs auth tokens.
// The snapshot lacks that key, and only a leader can create it.
func TestClusterRestoredWithAuthentication(t *testing.T) {
	path := filepath.Join(t.TempDir(), "db")
	hash, err := bcrypt.GenerateFromPassword([]byte("secret"), bcrypt.MinCost)
	assert.OK(t, err)
	w, err := etcdfile.Create(path)
	assert.OK(t, err)
	assert.OK(t, w.Finish(&etcdfile.Meta{Compact: -1, Auth: etcdfile.Auth{
		Enabled: true, Revision: 4, Users: []*authpb.User{{Name: []byte("root"), Password: hash, Roles: []string{"root"}}},
	}}))
	assert.OK(t, w.Close())
	f, err := etcdfile.Open(path, etcdfile.Options{})
	assert.OK(t, err)
	defer f.Close()

	peers := map[string]string{"a": "http://" + ports.Address(t), "b": "http://" + ports.Address(t)}
	var endpoints []string
	for name, peer := range peers {
		client := "http://" + ports.Address(t)
		endpoints = append(endpoints, client)
		o, _, err := config.Load(config.Input{Args: []string{
			"--name=" + name, "--data-dir=" + t.TempDir(), "--listen-client-urls=" + client, "--advertise-client-urls=" + client,
			"--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer, "--initial-cluster=a=" + peers["a"] + ",b=" + peers["b"],
		}})
		assert.OK(t, err)
		_, err = restore.Target{Flags: &o, Logger: slog.New(slog.DiscardHandler)}.Restore(t.Context(), restore.Request{From: source.FromFile(f, ""), AsIs: true})
		assert.OK(t, err)
		n, err := server.Open(t.Context(), o, server.Environment{Logger: slog.New(slog.DiscardHandler)})
		assert.OK(t, err)
		ended := make(chan error, 1)
		go func() { ended <- errors.Join(n.Run(t.Context()), n.Close()) }()
		t.Cleanup(func() { assert.OK(t, <-ended) })
	}
	for _, endpoint := range endpoints {
		await.Success(t, "a put as root on "+endpoint, func(ctx context.Context) error {
			c, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, Username: "root", Password: "secret", DialTimeout: 10 * time.Second})
			if err != nil {
				return err
			}
			defer c.Close()
			_, err = c.Put(ctx, "a", "v")
			return err
		})
	}
}
