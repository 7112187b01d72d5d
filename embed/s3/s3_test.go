//go:build peers

package s3_test

import (
	"context"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/embed"
	"github.com/keelson-io/keelson/embed/kine/endpoint"
	_ "github.com/keelson-io/keelson/embed/s3"
	kt "github.com/keelson-io/keelson/test/kinetest"
	nt "github.com/keelson-io/keelson/test/nodetest"
	"github.com/keelson-io/keelson/test/s3"
)

// TestBucket moves a store from package embed to package endpoint and back, by way of a bucket with Object Lock.
func TestBucket(t *testing.T) {
	binary, err := filepath.Abs("../../.build/bin/versitygw")
	kt.OK(t, err)
	server, err := s3.Start(t.Context(), s3.Options{Binary: binary, Dir: t.TempDir()})
	kt.OK(t, err)
	t.Cleanup(func() { kt.OK(t, server.Kill()) })
	kt.OK(t, server.MakeLockedBucket(t.Context(), "backups"))
	strict := server.Strict()
	t.Cleanup(strict.Close)
	for _, variable := range s3.Environ() {
		name, value, _ := strings.Cut(variable, "=")
		t.Setenv(name, value)
	}
	bucket, err := backup.OpenS3(backup.S3Options{Bucket: "backups", Endpoint: strict.URL})
	kt.OK(t, err)
	flags := []string{"--backup-s3-bucket=backups", "--backup-s3-endpoint=" + strict.URL, "--backup-continuous=10ms", "--restore-if-empty"}
	logger := new(kt.Log).Logger()

	last := ""
	for _, front := range []string{"embed", "endpoint", "embed"} {
		t.Run(front, func(t *testing.T) {
			var running sync.WaitGroup
			defer running.Wait()
			ctx, stop := context.WithCancel(kt.Context(t))
			defer stop()
			var config clientv3.Config
			if front == "embed" {
				s, err := embed.Start(ctx, embed.Config{Dir: kt.Dir(t), Flags: flags, Logger: logger})
				kt.OK(t, err)
				running.Go(func() { <-s.Done() })
				config = s.ClientConfig()
			} else {
				found, err := endpoint.Listen(ctx, endpoint.Config{
					Endpoint: kt.File(t).Endpoint(), Listener: "unix://" + kt.Dir(t) + "/s", Flags: flags, Logger: logger, WaitGroup: &running,
				})
				kt.OK(t, err)
				config.Endpoints = found.Endpoints
			}
			c := kt.Client(t, config)
			kt.Equal(t, kt.Get(t, c, "/a"), last)
			put, err := c.Put(ctx, "/a", front)
			kt.OK(t, err)
			nt.AwaitBackupIn(t, bucket, put.Header.Revision)
			last = front
		})
	}
}
