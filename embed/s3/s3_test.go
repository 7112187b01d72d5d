//go:build peers

package s3_test

import (
	"context"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/embed"
	"github.com/keelson-io/keelson/embed/kine/endpoint"
	_ "github.com/keelson-io/keelson/embed/s3"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/s3"
	"github.com/keelson-io/keelson/test/kit/shortdir"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// TestBucket moves a store from package embed to package endpoint and back, by way of a bucket with Object Lock.
func TestBucket(t *testing.T) {
	binary, err := filepath.Abs("../../.build/bin/versitygw")
	assert.OK(t, err)
	server, err := s3.Start(t.Context(), s3.Options{Binary: binary, Dir: t.TempDir()})
	assert.OK(t, err)
	t.Cleanup(func() { assert.OK(t, server.Kill()) })
	assert.OK(t, server.MakeLockedBucket(t.Context(), "backups"))
	strict := server.Strict()
	t.Cleanup(strict.Close)
	for _, variable := range s3.Environ() {
		name, value, _ := strings.Cut(variable, "=")
		t.Setenv(name, value)
	}
	bucket, err := destination.OpenS3(destination.S3Options{Bucket: "backups", Endpoint: strict.URL, Credentials: destination.StaticKeys(s3.AccessKey, s3.SecretKey, "")})
	assert.OK(t, err)
	flags := []string{"--backup-to=s3://backups", "--backup-s3-endpoint=" + strict.URL, "--backup-continuous=10ms", "--restore-if-empty"}
	logger := new(testlog.Log).Logger()

	last := ""
	for _, front := range []string{"embed", "endpoint", "embed"} {
		t.Run(front, func(t *testing.T) {
			var running sync.WaitGroup
			defer running.Wait()
			ctx, stop := context.WithCancel(await.Context(t))
			defer stop()
			var config clientv3.Config
			if front == "embed" {
				s, err := embed.Start(ctx, embed.Config{Dir: shortdir.New(t), Flags: flags, Logger: logger})
				assert.OK(t, err)
				running.Go(func() { <-s.Done() })
				config = s.ClientConfig()
			} else {
				found, err := endpoint.Listen(ctx, endpoint.Config{
					Endpoint: kinetest.File(t).Endpoint(), Listener: "unix://" + shortdir.New(t) + "/s", Flags: flags, Logger: logger, WaitGroup: &running,
				})
				assert.OK(t, err)
				config.Endpoints = found.Endpoints
			}
			c := etcdtest.Client(t, config)
			assert.Equal(t, etcdtest.Get(t, c, "/a"), last)
			put, err := c.Put(ctx, "/a", front)
			assert.OK(t, err)
			nt.AwaitBackupIn(t, bucket, put.Header.Revision)
			last = front
		})
	}
}
