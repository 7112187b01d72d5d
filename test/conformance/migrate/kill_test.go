package migrate

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// bigFile writes an etcd database with the given number of keys. It assigns the leases round-robin.
func bigFile(t *testing.T, keys int64, leases ...etcdfile.Lease) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "db")
	w, err := etcdfile.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()
	value := []byte(strings.Repeat("x", 400))
	for i := range keys {
		var lease int64
		if n := int64(len(leases)); n > 0 {
			lease = leases[i%n].ID
		}
		kv, err := proto.Marshal(&mvccpb.KeyValue{Key: fmt.Appendf(nil, "/registry/k%09d", i), Value: value, CreateRevision: i + 2, ModRevision: i + 2, Version: 1, Lease: lease})
		if err != nil {
			t.Fatal(err)
		}
		if err := w.Add(etcdfile.Row{Revision: etcdfile.Revision{Main: i + 2}, KeyValue: kv}); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.Finish(&etcdfile.Meta{Compact: -1, Leases: leases}); err != nil {
		t.Fatal(err)
	}
	return path
}

// TestKilled kills a migration at random times. The target must be absent or complete, and the next attempt must work.
func TestKilled(t *testing.T) {
	source := bigFile(t, 10_000)
	// Keelson's data directory may exist before it has any data.
	// So a Keelson target counts as present only if it has the subdirectory "member".
	content := map[string]string{"keelson": "member"}
	for name, target := range map[string]string{"keelson": "dir:", "snapshot": "snapshot:", "kine": "kine+sqlite:"} {
		t.Run(name, func(t *testing.T) {
			dir, temp := t.TempDir(), t.TempDir()
			begin := time.Now()
			migrate(t, source, target+filepath.Join(dir, "first"), "--tmp-dir", temp)
			took := time.Since(begin)
			path := filepath.Join(dir, "target")
			whole := 0
			r := rand.New(rand.NewPCG(testseed.For(t), 0))
			for i := range 10 {
				ctx, cancel := context.WithTimeout(t.Context(), time.Duration(r.Int64N(int64(took))))
				// CommandContext kills with SIGKILL.
				out, err := exec.CommandContext(ctx, launch.Binary(t, "keelson"), "migrate", "--from", source, "--to", target+path, "--tmp-dir", temp).CombinedOutput()
				killed := ctx.Err() != nil
				cancel()
				if err != nil && !killed {
					t.Fatalf("attempt %d: %v\n%s", i, err, out)
				}
				if _, err := os.Stat(filepath.Join(path, content[name])); err != nil {
					continue
				}
				whole++
				back := filepath.Join(dir, fmt.Sprint("back", i))
				if out := migrate(t, path, "snapshot:"+back); !strings.Contains(out, ", 10000 keys, ") {
					t.Fatalf("attempt %d left an incomplete target:\n%s", i, out)
				}
				if err := os.RemoveAll(path); err != nil {
					t.Fatal(err)
				}
			}
			t.Logf("%d of 10 were whole", whole)
			migrate(t, source, target+path, "--tmp-dir", temp)
		})
	}
}

// TestKilledOnServer kills a migration to a running server. The written keys stay, and the next attempt adds the rest.
func TestKilledOnServer(t *testing.T) {
	source := bigFile(t, 10_000)
	for _, name := range []string{"etcd", "keelson"} {
		t.Run(name, func(t *testing.T) {
			target := start(t, name, t.TempDir())
			args := []string{"migrate", "--from", source, "--to", target.URL(), "--yes", "--merge", "--tmp-dir", t.TempDir()}
			for i := range 3 {
				p := child.Run(t, exec.Command(launch.Binary(t, "keelson"), args...))
				// Kill the migration after it has written some keys. The loop has no pause, so that the kill comes before the last key.
				for goal := target.revision() + int64(10*i+1); target.revision() < goal; {
					if err := p.Err(); err != nil && target.revision() < goal {
						t.Fatalf("the migration ended before the kill: %v", err)
					}
				}
				p.Kill()
			}
			checkRefused(t, "--merge", source, target.URL(), "--yes")
			if out := migrate(t, source, target.URL(), "--yes", "--merge"); !strings.Contains(out, "target  10000 rows, 10000 keys") {
				t.Error(out)
			}
		})
	}
}
