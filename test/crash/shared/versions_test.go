//go:build released

package shared

import (
	"context"
	"flag"
	"fmt"
	"os/exec"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
)

var released = flag.String("released", "", "the binary of a released version: make test-versions builds it")

// early reports whether the released version is one of the first two. They have schema 1, and no quotas.
// The tests expect schema 2 and quotas from every later version.
func early() bool {
	return strings.HasSuffix(*released, "20a2900") || strings.HasSuffix(*released, "26e47f8")
}

// recent reports whether the released version is later than the first three. It knows quotas for exact keys, and the mark of lost writes.
func recent() bool { return !early() && !strings.HasSuffix(*released, "f08451f0") }

// versions is a store on Postgres that servers of two versions share.
type versions struct {
	*deployment
	t    *testing.T
	keys int
}

// TestVersionsOnPostgres upgrades a store without a stop, converts it back, and starts this version again.
func TestVersionsOnPostgres(t *testing.T) {
	t.Parallel()
	v := &versions{t: t, deployment: &deployment{database: pg.Run(t, pg.Options{})}}
	old := v.start(*released)
	v.write(old)
	current := v.start(launch.Binary(t, "keelson"))
	for range 2 {
		v.write(current)
		v.write(old)
	}
	v.ok(v.compact(old))
	v.await("SELECT scrubbed > 0 FROM keelson.head", "t")
	v.write(current)
	if early() {
		v.switchSchema(old, current)
	} else {
		// Both versions write checksums. The schemas are equal, so the way back needs no conversion.
		v.await(schemaAndSums, "2|f|t")
		v.ok(current.Stop())
		v.ok(old.Kill())
		v.ok(old.Start(t.Context()))
		v.write(old)
		v.ok(old.Stop())
	}

	v.query("DELETE FROM keelson.servers") // saves the wait for the killed server
	if out, err := exec.CommandContext(t.Context(), launch.Binary(t, "keelson"), "downgrade", "--datastore="+v.database.URL(database)).CombinedOutput(); err != nil {
		t.Fatalf("keelson downgrade: %v\n%s", err, out)
	}
	old = v.start(*released)
	v.write(old)
	v.ok(old.Stop())
	v.write(v.start(launch.Binary(t, "keelson")))
}

// schemaAndSums selects the schema number, whether a row lacks checksums, and whether a row has them.
const schemaAndSums = "SELECT version, bool_or(sums IS NULL), bool_or(sums IS NOT NULL) FROM keelson.head, keelson.log GROUP BY 1"

// switchSchema checks that the schema changes once an early server is gone, and that this shuts the server out. It ends both servers.
func (v *versions) switchSchema(old, current *launch.Server) {
	t := v.t
	v.await(schemaAndSums, "1|t|t")

	// The old server is paused for so long that it counts as dead.
	v.ok(old.Pause())
	v.query("UPDATE keelson.servers SET seen = seen - interval '1 minute'")
	v.await("SELECT version FROM keelson.head", "2")
	v.ok(current.Kill())
	v.ok(current.Start(t.Context()))
	v.await("SELECT unchecked FROM keelson.head", "0")
	const state = "SELECT count(*), count(*) - count(sums) FROM keelson.log"
	v.ok(old.Resume())
	if err := v.put(old, "lost"); err == nil {
		t.Error("the old server has written to schema 2")
	}
	if err := v.compact(old); err == nil {
		t.Error("the old server has compacted schema 2")
	}
	if got := v.query(state); !strings.HasSuffix(got, "|0") {
		t.Errorf("rows, and rows without checksums: %s", got)
	}
	v.write(current)
	v.ok(old.Kill())
	v.ok(current.Stop())
}

func (v *versions) ok(err error) {
	v.t.Helper()
	if err != nil {
		v.t.Fatal(err)
	}
}

func (v *versions) start(binary string) *launch.Server {
	v.t.Helper()
	n := len(v.servers)
	p := launch.Run(v.t, launch.Options{Binary: binary, Name: fmt.Sprint("s", n), Flags: []string{"--datastore=" + v.database.URL(database)}})
	v.servers = append(v.servers, p)
	return p
}

func (v *versions) query(sql string) string {
	v.t.Helper()
	out, err := v.database.Query(v.t.Context(), sql)
	v.ok(err)
	return out
}

func (v *versions) await(sql, want string) {
	v.t.Helper()
	ctx, cancel := context.WithTimeout(v.t.Context(), 2*await.Limit)
	defer cancel()
	v.ok(v.database.Await(ctx, sql, want))
}

// call runs requests on a server.
func (v *versions) call(p *launch.Server, fn func(context.Context, pb.KVClient) error) error {
	ctx, cancel := context.WithTimeout(v.t.Context(), requestTimeout)
	defer cancel()
	return fn(ctx, pb.NewKVClient(p.Dial(v.t, launch.FailFast)))
}

// put writes a key twice, so that a compaction has something to scrub.
func (v *versions) put(p *launch.Server, key string) error {
	return v.call(p, func(ctx context.Context, kv pb.KVClient) error {
		for _, value := range []string{"first", strings.Repeat(key, 400)} {
			if _, err := kv.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(value)}); err != nil {
				return err
			}
		}
		return nil
	})
}

func (v *versions) compact(p *launch.Server) error {
	return v.call(p, func(ctx context.Context, kv pb.KVClient) error {
		_, err := kv.Compact(ctx, &pb.CompactionRequest{Revision: int64(2 * v.keys), Physical: true})
		return err
	})
}

// write checks that a server has exactly the keys of the earlier calls, and adds more.
func (v *versions) write(p *launch.Server) {
	v.t.Helper()
	key := func(i int) string { return fmt.Sprintf("k%06d", i) }
	v.ok(v.call(p, func(ctx context.Context, kv pb.KVClient) error {
		all, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z")})
		if err == nil && len(all.Kvs) != v.keys {
			err = fmt.Errorf("the server has %d keys, want %d", len(all.Kvs), v.keys)
		}
		for i, got := range all.GetKvs() {
			if string(got.Key) != key(i) || string(got.Value) != strings.Repeat(key(i), 400) {
				err = fmt.Errorf("the server has a wrong key at place %d: %s", i, got.Key)
			}
		}
		return err
	}))
	for range 10 {
		v.ok(v.put(p, key(v.keys)))
		v.keys++
	}
}
