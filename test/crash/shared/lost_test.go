package shared

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// setback has plain servers on a database that goes back.
type setback struct {
	t  *testing.T
	db *pg.Service
}

type plain struct {
	*launch.Server
	metrics string
}

func (s setback) ok(errs ...error) {
	s.t.Helper()
	if err := errors.Join(errs...); err != nil {
		s.t.Fatal(err)
	}
}

func (s setback) start(binary, url string) plain {
	s.t.Helper()
	metrics := "http://" + ports.Address(s.t)
	p := launch.Run(s.t, launch.Options{Binary: binary, Flags: []string{"--datastore=" + url, "--listen-metrics-urls=" + metrics}})
	return plain{p, metrics}
}

func (s setback) call(p plain, fn func(context.Context, pb.KVClient) error) error {
	conn, err := grpc.NewClient(p.Endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()))
	s.ok(err)
	defer conn.Close()
	ctx, cancel := context.WithTimeout(s.t.Context(), requestTimeout)
	defer cancel()
	return fn(ctx, pb.NewKVClient(conn))
}

func (s setback) put(p plain) (revision int64, err error) {
	err = s.call(p, func(ctx context.Context, kv pb.KVClient) error {
		r, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("k")})
		revision = r.GetHeader().GetRevision()
		return err
	})
	return revision, err
}

func (s setback) mustPut(p plain) (revision int64) {
	s.t.Helper()
	await.Success(s.t, "a write", func(context.Context) (err error) {
		revision, err = s.put(p)
		return err
	})
	return revision
}

func (s setback) awaitCondition(p plain, value int) {
	s.t.Helper()
	want := fmt.Sprintf(`keelson_condition{name="writes_lost"} %d`, value)
	await.Success(s.t, want, func(context.Context) error {
		resp, err := http.Get(p.metrics + "/metrics")
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		if body, _ := io.ReadAll(resp.Body); !strings.Contains(string(body), want) {
			return errors.New("the metric is missing")
		}
		return nil
	})
}

func (s setback) awaitRefusal(p plain) {
	s.t.Helper()
	s.awaitCondition(p, 1)
	if revision, err := s.put(p); err == nil {
		s.t.Fatalf("a write got the revision %d", revision)
	}
	// A witness also has the condition while it still tries to mark the log.
	await.Until(s.t, "the mark", func() bool {
		n, err := s.db.Primary.Query(s.t.Context(), "SELECT count(*) FROM keelson.log WHERE kind = 6")
		return err == nil && n != "0"
	})
}

func (s setback) keelson(args ...string) string {
	s.t.Helper()
	out, err := exec.CommandContext(s.t.Context(), launch.Binary(s.t, "keelson"), args...).CombinedOutput()
	if err != nil {
		s.t.Fatalf("%v: %v\n%s", args, err, out)
	}
	return string(out)
}

// lose starts a server, and lets the database go back from revision 5 to 2.
func (s setback) lose(keep func() func(), meanwhile func()) (witness plain) {
	witness = s.start(launch.Binary(s.t, "keelson"), s.db.URL())
	s.mustPut(witness)
	goBack := keep()
	for range 3 {
		s.mustPut(witness)
	}
	meanwhile()
	goBack()
	return witness
}

func TestLostWrites(t *testing.T) {
	scenes := map[string]func(s setback){
		"a failover, and a restart": func(s setback) { s.restartAndAccept(s.lose(s.db.Fork, func() {})) },
		"a dump, and a restart":     func(s setback) { s.restartAndAccept(s.lose(s.db.Dump, func() {})) },
		"witnesses are late": func(s setback) {
			first := s.start(launch.Binary(s.t, "keelson"), s.db.URL())
			var late plain
			second := s.lose(s.db.Fork, func() {
				late = s.start(launch.Binary(s.t, "keelson"), s.db.URL())
				s.mustPut(first)
				s.ok(first.Pause(), late.Pause())
			})
			s.awaitRefusal(second)
			s.keelson("datastore", "accept", "--datastore="+s.db.URL())
			revision := s.mustPut(second)
			s.ok(first.Resume(), late.Resume())
			if got := []int64{s.mustPut(first), s.mustPut(late)}; got[0] != revision+1 || got[1] != revision+2 {
				s.t.Errorf("the revisions are %v after %d", got, revision)
			}
		},
		"another server has used the revisions again": func(s setback) {
			witness := s.start(launch.Binary(s.t, "keelson"), s.db.URL())
			failOver := s.db.Fork()
			s.mustPut(witness)
			s.ok(witness.Pause())
			failOver()
			other := s.start(launch.Binary(s.t, "keelson"), s.db.URL())
			s.mustPut(other)
			s.mustPut(other)
			s.ok(witness.Resume())
			s.awaitRefusal(witness)
			s.awaitRefusal(other)
		},
		"the old primary comes back": func(s setback) {
			old := s.db.Primary
			witness := s.lose(s.db.Fork, func() {})
			s.awaitRefusal(witness)
			s.db.MoveTo(old)
			if revision := s.mustPut(witness); revision != 6 {
				s.t.Errorf("the revision is %d, want 6", revision)
			}
		},
		"a snapshot is restored": func(s setback) {
			file := s.t.TempDir() + "/snapshot"
			witness := s.start(launch.Binary(s.t, "keelson"), s.db.URL())
			failOver := s.db.Fork()
			s.mustPut(witness)
			s.keelson("snapshot", "save", file, "--endpoints="+witness.Endpoint)
			failOver()
			s.awaitRefusal(witness)
			_, err := s.db.Primary.Query(s.t.Context(), "ALTER SCHEMA keelson RENAME TO old")
			s.ok(err)
			s.keelson("snapshot", "restore", file, "--datastore="+s.db.URL(), "--bump-revision=1000", "--mark-compacted")
			if revision := s.mustPut(witness); revision != 1003 {
				s.t.Errorf("the revision is %d, want 1003", revision)
			}
		},
		"nothing is lost": func(s setback) {
			p := s.start(launch.Binary(s.t, "keelson"), s.db.URL())
			s.mustPut(p)
			s.db.SwitchOver()
			s.mustPut(p)
			s.ok(s.db.Primary.Kill(), s.db.Primary.Restart(s.t.Context()))
			if out := s.keelson("datastore", "accept", "--datastore="+s.db.URL()); !strings.Contains(out, "Nothing was changed") {
				s.t.Errorf("accept says %q", out)
			}
			if revision := s.mustPut(p); revision != 4 || strings.Contains(p.LogTail(), "writes_lost") {
				s.t.Errorf("the revision is %d, want 4 and no condition", revision)
			}
		},
	}
	for name, scene := range scenes {
		t.Run(name, func(t *testing.T) { scene(setback{t, pg.RunService(t)}) })
	}
}

// restartAndAccept stops the witness at once, whether or not it has noticed. It accepts as a role that does not own the tables.
func (s setback) restartAndAccept(witness plain) {
	s.ok(witness.Stop())
	_, err := s.db.Primary.Query(s.t.Context(), `CREATE ROLE guest LOGIN PASSWORD 'guest'; GRANT USAGE ON SCHEMA keelson TO guest;
		GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA keelson TO guest`)
	s.ok(err)
	started := make(chan error, 1)
	go func() { started <- witness.Start(s.t.Context()) }()
	s.awaitCondition(witness, 1)
	if len(started) > 0 {
		s.t.Fatalf("the start has ended: %v", <-started)
	}
	if out, err := exec.CommandContext(s.t.Context(), launch.Binary(s.t, "keelson"), "migrate", "--from="+s.db.URL(), "--to=dir:"+s.t.TempDir()).CombinedOutput(); err == nil ||
		!strings.Contains(string(out), "datastore accept first") {
		s.t.Errorf("a migration says %q (%v)", out, err)
	}
	guest := "postgres://guest:guest@" + s.db.Primary.Address() + "/postgres?sslmode=disable"
	if out := s.keelson("datastore", "accept", "--datastore="+guest); !strings.Contains(out, "had revision 2, and clients had seen 5") {
		s.t.Errorf("accept says %q", out)
	}
	s.ok(await.Value(s.t, "the start", started))
	s.awaitCondition(witness, 0)
	if revision := s.mustPut(witness); revision < 1_000_000_006 {
		s.t.Errorf("the revision is %d", revision)
	}
	err = s.call(witness, func(ctx context.Context, kv pb.KVClient) error {
		_, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("k"), Revision: 5})
		return err
	})
	if err == nil || !strings.Contains(err.Error(), "compacted") {
		s.t.Errorf("a read at a lost revision: %v", err)
	}
	s.keelson("check", "--datastore="+s.db.URL())
}
