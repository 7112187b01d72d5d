package cluster_test

import (
	"errors"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/datastore"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// overlay is a stopped single server, and a copy of its directory from before the key "k" was deleted.
type overlay struct {
	nt.Members
	data, copy string
}

func newOverlay(t *testing.T) overlay {
	o := overlay{Members: nt.NewMembers(t, 1), copy: filepath.Join(t.TempDir(), "copy")}
	o.data = o.Dir[0]
	o.session(t, &pb.PutRequest{Key: []byte("k")})
	cp(t, o.data, o.copy)
	o.session(t, &pb.DeleteRangeRequest{Key: []byte("k")})
	return o
}

// session starts the server, runs one request, and stops the server. It reports whether the key "k" existed at the start.
func (o overlay) session(t *testing.T, request any, flags ...string) (hadKey bool) {
	t.Helper()
	n, stop := o.StartOne(t, 0, flags...)
	defer stop()
	nt.AwaitReady(t, n)
	ix := n.Data.Index()
	if _, err := n.Data.Do(t.Context(), request, 1); err != nil {
		t.Fatal(err)
	}
	return ix.Get("k", ix.Rev) != nil
}

func cp(t *testing.T, from, to string) {
	t.Helper()
	if out, err := exec.Command("cp", "-a", from, to).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
}

// A copy that is put back over a newer directory must be refused. The newer files would silently undo it.
func TestCopyOverNewerFiles(t *testing.T) {
	slow.Test(t)
	other := &pb.PutRequest{Key: []byte("other")}
	for name, part := range map[string]string{"everything": "", "database": "/member/keelson.db", "Raft log": "/member/raft"} {
		t.Run(name, func(t *testing.T) {
			o := newOverlay(t)
			if nt.Must[os.FileInfo](t)(os.Stat(o.copy + part)).IsDir() {
				part += "/."
			}
			cp(t, o.copy+part, o.data+part)
			opts, err := o.Options(0, config.ClusterStateNew)
			if err != nil {
				t.Fatal(err)
			}
			logger := slog.New(slog.DiscardHandler)
			refused := func(opened interface{ Close() error }, err error) {
				t.Helper()
				if err == nil {
					_ = opened.Close()
				}
				if !errors.Is(err, drivers.ErrCorrupt) || !strings.Contains(err.Error(), "different moments") {
					t.Fatalf("got %v, want a refusal", err)
				}
			}
			for range 2 { // a refusal must keep the evidence
				refused(nt.Open(t.Context(), opts, logger))
				refused(datastore.Open(t.Context(), opts, logger, true))
			}
			// Both remedies of the message work.
			if o.session(t, other, "--force-new-cluster") || o.session(t, other) {
				t.Error("--force-new-cluster lost the newest write")
			}
			if err := os.RemoveAll(o.data); err != nil {
				t.Fatal(err)
			}
			if cp(t, o.copy, o.data); !o.session(t, other) {
				t.Error("the copy lacks its key")
			}
		})
	}
}

// A backup job may copy into the same directory again and again.
func TestCopyOverOlderFiles(t *testing.T) {
	o := newOverlay(t)
	cp(t, o.data+"/.", o.copy)
	o.Dir[0] = o.copy
	if o.session(t, &pb.PutRequest{Key: []byte("other")}) {
		t.Error("the newer copy has the deleted key")
	}
}
