package emulated

import (
	"bytes"
	"context"
	"crypto/sha256"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/launch"
)

var arches = flag.String("arches", "", "the processors, separated by spaces; each needs .build/bin/keelson-ARCH")

const native = "native"

// TestStoreMoves passes one data directory from this processor through the others, and back. Each server must find what the last one left.
func TestStoreMoves(t *testing.T) {
	if *arches == "" {
		t.Skip("make test-emulated runs this test")
	}
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
	defer cancel()
	dir := t.TempDir()
	script := filepath.Join(dir, "server")
	choose(t, script, native)
	p := launch.Run(t, launch.Options{Binary: script, Dir: dir, StartTimeout: 5 * time.Minute})
	assert.OK(t, p.Stop())
	assert.OK(t, p.StartWith(ctx, "--force-new-cluster", "--force-new-cluster-bump-revision=7000000000"))
	assert.OK(t, p.Stop())

	left := ""
	// After a kill, the next processor must also replay the Raft log.
	for _, end := range []func() error{p.Stop, p.Kill} {
		for _, arch := range slices.Concat([]string{native}, strings.Fields(*arches), []string{native}) {
			choose(t, script, arch)
			// The limits are too large for a 32-bit int. The election timeout gives a write more time.
			assert.OK(t, p.StartWith(ctx, "--max-request-bytes=3GiB", "--max-txn-ops=3000000000", "--quota-backend-bytes=8GiB", "--election-timeout=30000"))
			c, err := clientv3.New(clientv3.Config{Endpoints: []string{p.Endpoint}})
			assert.OK(t, err)
			if found := describe(ctx, t, c); left != "" && found != left {
				t.Fatalf("%s finds %s, want %s", arch, found, left)
			}
			change(ctx, t, c, arch)
			left = describe(ctx, t, c)
			t.Logf("%s leaves %s", arch, left)
			checkSnapshot(ctx, t, c)
			checkHTTP2(t, p.Endpoint)
			assert.OK(t, c.Close())
			assert.OK(t, end())
		}
	}
}

// choose writes a script that starts the server of one processor.
func choose(t *testing.T, script, arch string) {
	command := "'" + launch.Binary(t, "keelson") + "'"
	if arch != native {
		command = fmt.Sprintf("qemu-%s %s-%s", strings.TrimSuffix(arch, "v7"), command, arch)
	}
	assert.OK(t, os.WriteFile(script, []byte("#!/bin/sh\nexec "+command+` "$@"`), 0o700))
}

// change puts and deletes keys, with a lease whose TTL needs more than 32 bits. It compacts a part of the history.
func change(ctx context.Context, t *testing.T, c *clientv3.Client, arch string) {
	lease, err := c.Grant(ctx, 5_000_000_000)
	assert.OK(t, err)
	for i := range 18 {
		_, err = c.Put(ctx, fmt.Sprint(arch, i), strings.Repeat(arch, 1<<i), clientv3.WithLease(lease.ID))
		assert.OK(t, err)
	}
	deleted, err := c.Txn(ctx).Then(clientv3.OpDelete(arch + "3")).Commit()
	assert.OK(t, err)
	if deleted.Header.Revision < 1<<32 {
		t.Fatalf("the revision %d fits into 32 bits", deleted.Header.Revision)
	}
	_, err = c.Compact(ctx, deleted.Header.Revision-5, clientv3.WithCompactPhysical())
	assert.OK(t, err)
}

// describe returns a digest of the keys, their leases and their history.
func describe(ctx context.Context, t *testing.T, c *clientv3.Client) string {
	all, err := c.Get(ctx, "", clientv3.WithPrefix())
	assert.OK(t, err)
	sum := sha256.New()
	for _, kv := range all.Kvs {
		lease, err := c.TimeToLive(ctx, clientv3.LeaseID(kv.Lease))
		assert.OK(t, err)
		fmt.Fprintln(sum, kv, lease.GrantedTTL)
	}
	history, err := pb.NewMaintenanceClient(c.ActiveConnection()).HashKV(ctx, &pb.HashKVRequest{})
	assert.OK(t, err)
	return fmt.Sprintf("%d keys (%.8x), revisions %d to %d (%x)", all.Count, sum.Sum(nil), history.CompactRevision, all.Header.Revision, history.Hash)
}

func checkSnapshot(ctx context.Context, t *testing.T, c *clientv3.Client) {
	resp, err := c.SnapshotWithVersion(ctx)
	assert.OK(t, err)
	defer resp.Snapshot.Close()
	file, err := io.ReadAll(resp.Snapshot)
	assert.OK(t, err)
	if sum := sha256.Sum256(file[:max(len(file)-sha256.Size, 0)]); !bytes.HasSuffix(file, sum[:]) {
		t.Error("the snapshot does not end in its hash")
	}
}

// checkHTTP2 sends a request that is not gRPC. The default of --max-concurrent-streams, which limits those, does not fit a 32-bit int.
func checkHTTP2(t *testing.T, endpoint string) {
	transport := &http.Transport{Protocols: new(http.Protocols)}
	transport.Protocols.SetUnencryptedHTTP2(true)
	defer transport.CloseIdleConnections()
	resp, err := (&http.Client{Transport: transport, Timeout: time.Minute}).Get("http://" + endpoint + "/version")
	assert.OK(t, err)
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		t.Errorf("/version: %s", resp.Status)
	}
}
