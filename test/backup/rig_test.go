package backup

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/s3"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// place is a backup target, with the flags and environment variables that select it.
type place struct {
	target  destination.Target
	flags   []string
	store   []string // the subset of flags that locates the S3 server
	environ []string
	options destination.S3Options
	server  *s3.Server  // nil for a directory
	staller *s3.Staller // set by stallingBucket
}

// readFlags returns the flags of a command that reads the place.
func (p place) readFlags() []string {
	return append([]string{strings.Replace(p.flags[0], "--backup-to=", "--from=", 1)}, p.flags[1:]...)
}

func directory(t *testing.T) place {
	dir := filepath.Join(t.TempDir(), "backups")
	return place{target: destination.NewReadDir(dir), flags: []string{"--backup-to=" + dir}}
}

func bucket(t *testing.T) place {
	t.Helper()
	return bucketOf(t, s3.Options{Binary: launch.Binary(t, "versitygw"), Dir: t.TempDir()})
}

// stallingBucket returns a bucket whose uploads can be made to hang.
func stallingBucket(t *testing.T) place {
	t.Helper()
	p := bucket(t)
	p.staller = p.server.Staller()
	t.Cleanup(p.staller.Close)
	p.flags[slices.Index(p.flags, p.store[0])] = "--backup-s3-endpoint=" + p.staller.URL
	return p
}

// securedBucket returns a bucket on a TLS server with a private CA.
func securedBucket(t *testing.T) place {
	t.Helper()
	dir := t.TempDir()
	testcert.NewDir(t, dir).Issue("server", "127.0.0.1")
	p := bucketOf(t, s3.Options{
		Binary: launch.Binary(t, "versitygw"), Dir: t.TempDir(), CertFile: filepath.Join(dir, "server.crt"), KeyFile: filepath.Join(dir, "server.key"),
	})
	p.options.CAFile = filepath.Join(dir, "ca.crt")
	p.store = append(p.store, "--backup-s3-trusted-ca-file="+p.options.CAFile)
	p.flags = append(p.flags, "--backup-s3-trusted-ca-file="+p.options.CAFile)
	var err error
	if p.target, err = destination.OpenS3(p.options); err != nil {
		t.Fatal(err)
	}
	return p
}

func bucketOf(t *testing.T, so s3.Options) place {
	t.Helper()
	server, err := s3.Start(t.Context(), so)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := server.Kill(); err != nil {
			t.Error(err)
		}
	})
	if err := server.MakeBucket(t.Context(), "backups"); err != nil {
		t.Fatal(err)
	}
	o := destination.S3Options{Bucket: "backups", Prefix: "some/folder", Endpoint: server.URL(), Credentials: destination.StaticKeys(s3.AccessKey, s3.SecretKey, "")}
	target, err := destination.OpenS3(o)
	if err != nil {
		t.Fatal(err)
	}
	store := []string{"--backup-s3-endpoint=" + server.URL()}
	return place{
		target: target, options: o, server: server, environ: s3.Environ(), store: store,
		flags: slices.Concat([]string{"--backup-to=s3://backups/some/folder"}, store),
	}
}

func places() map[string]func(*testing.T) place {
	return map[string]func(*testing.T) place{"dir": directory, "s3": bucket, "s3 with TLS": securedBucket}
}

// node is a server process and a connection to it.
type node struct {
	*launch.Server
	*grpc.ClientConn
}

// start starts a single server.
func start(t *testing.T, o launch.Options) node {
	t.Helper()
	s := launch.Run(t, o)
	return node{s, s.Dial(t)}
}

// startWithData is like start, but the store has begun in an earlier run. A new one would wait for a destination that cannot be read.
func startWithData(t *testing.T, o launch.Options) node {
	t.Helper()
	o.DataDir = t.TempDir()
	if err := launch.Run(t, launch.Options{DataDir: o.DataDir}).Stop(); err != nil {
		t.Fatal(err)
	}
	return start(t, o)
}

// metric returns a value from /metrics, or 0 if the metric is missing or the server is down.
func (n node) metric(t *testing.T, name string) float64 {
	t.Helper()
	resp, err := http.Get("http://" + n.Endpoint + "/metrics")
	if err != nil {
		return 0
	}
	defer resp.Body.Close()
	for lines := bufio.NewScanner(resp.Body); lines.Scan(); {
		if text, ok := strings.CutPrefix(lines.Text(), name+" "); ok {
			v, err := strconv.ParseFloat(text, 64)
			if err != nil {
				t.Error(err)
			}
			return v
		}
	}
	return 0
}

const (
	made       = `keelson_backup_attempts_total{result="success"}`
	failed     = `keelson_backup_attempts_total{result="failure"}`
	inProgress = "keelson_backup_in_progress"
)

// hang makes the next upload of n hang, and waits for it.
func (p place) hang(t *testing.T, n node) {
	t.Helper()
	p.staller.Stall()
	await.Until(t, "an upload that hangs", func() bool { return p.staller.Hanging() && n.metric(t, inProgress) == 1 })
}

// catchLimit gives a test some hundred chances to catch a backup in progress.
const catchLimit = 5 * time.Minute

// catchBackup waits until n is making a backup. A backup is so brief that the growing pauses of package await would miss it.
func catchBackup(t *testing.T, n node) {
	t.Helper()
	for deadline := time.Now().Add(catchLimit); n.metric(t, inProgress) != 1; time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("waited %v for a backup in progress", catchLimit)
		}
	}
}

// validBackups returns all backups, and fails the test if one is damaged.
func (p place) validBackups(t *testing.T) []destination.Snapshot {
	t.Helper()
	all, err := p.target.List(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	destination.SortSnapshots(all)
	for _, b := range all {
		path, cleanup, err := destination.Download(t.Context(), p.target, b.Name(), "")
		if err != nil {
			now, listErr := p.target.List(t.Context())
			if listErr != nil || slices.ContainsFunc(now, func(o destination.Snapshot) bool { return o.Name() == b.Name() }) {
				t.Fatal(errors.Join(err, listErr))
			}
			return p.validBackups(t) // a removal can arrive after its server was killed
		}
		f, err := etcdfile.Open(path, etcdfile.Options{})
		if err != nil {
			t.Errorf("%s: %v", b.Name(), err)
			continue
		}
		if got := f.Meta().Revision; got != b.Revision {
			t.Errorf("backup %s has revision %d, want the revision in its name", b.Name(), got)
		}
		if err := f.Close(); err != nil {
			t.Error(err)
		}
		cleanup()
	}
	return all
}

func (p place) fetch(t *testing.T, b destination.Snapshot) (string, func()) {
	t.Helper()
	path, cleanup, err := destination.Download(t.Context(), p.target, b.Name(), "")
	if err != nil {
		t.Fatal(err)
	}
	return path, cleanup
}

// load writes pairs of keys until stop is called. Both keys of a pair always have the same value.
func load(t *testing.T, n node) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	var g sync.WaitGroup
	for w := range 4 {
		g.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				value := fmt.Appendf(nil, "%d %s", i, bytes.Repeat([]byte("x"), 1000))
				txn := &pb.TxnRequest{}
				for _, side := range "ab" {
					key := fmt.Appendf(nil, "pair/%d/%d/%c", w, i%50, side)
					txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: value}}})
				}
				// Ignore errors, because the test kills the server.
				_, _ = pb.NewKVClient(n).Txn(ctx, txn)
				time.Sleep(2 * time.Millisecond) // keep the history small
			}
		})
	}
	return func() {
		cancel()
		g.Wait()
	}
}

// checkRestore restores a backup, starts a server on it, and compares that server with the original one.
func (p place) checkRestore(t *testing.T, of node, b destination.Snapshot) {
	t.Helper()
	path, cleanup := p.fetch(t, b)
	defer cleanup()
	f, err := etcdfile.Open(path, etcdfile.Options{})
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	dir := t.TempDir()
	o := config.Default()
	o.DataDir = filepath.Join(dir, "data")
	o.EnsureDefaults()
	if _, err := (restore.Target{Flags: &o, Logger: slog.New(slog.DiscardHandler)}).Restore(t.Context(), restore.Request{From: source.FromFile(f, ""), AsIs: true}); err != nil {
		t.Fatal(err)
	}
	process := launch.Run(t, launch.Options{Dir: dir})
	conn := process.Dial(t)
	defer func() {
		if err := errors.Join(conn.Close(), process.Stop()); err != nil {
			t.Error(err)
		}
	}()
	var hashes [2]*pb.HashKVResponse
	for i, c := range []grpc.ClientConnInterface{of, conn} {
		if hashes[i], err = pb.NewMaintenanceClient(c).HashKV(t.Context(), &pb.HashKVRequest{Revision: b.Revision}); err != nil {
			t.Fatal(err)
		}
	}
	if hashes[0].Hash != hashes[1].Hash || hashes[0].CompactRevision != hashes[1].CompactRevision {
		t.Errorf("%s: hash before the restore %+v, after %+v", b.Name(), hashes[0], hashes[1])
	}
	resp, err := pb.NewKVClient(conn).Range(t.Context(), &pb.RangeRequest{Key: []byte("pair/"), RangeEnd: []byte("pair0")})
	if err != nil || len(resp.Kvs) == 0 || len(resp.Kvs)%2 != 0 || resp.Header.Revision != b.Revision {
		t.Fatalf("%d keys at revision %d, want %d: %v", len(resp.GetKvs()), resp.GetHeader().GetRevision(), b.Revision, err)
	}
	for i := 0; i < len(resp.Kvs); i += 2 {
		if a, b := resp.Kvs[i], resp.Kvs[i+1]; !bytes.Equal(a.Value, b.Value) || a.ModRevision != b.ModRevision {
			t.Errorf("%s and %s were written together and are not the same", a.Key, b.Key)
		}
	}
}
