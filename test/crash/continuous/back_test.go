package continuous

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/s3"
)

// setback is a store with both kinds of backup, which is about to go back. These tests fill two columns of internal/lineage/README.md.
type setback struct {
	t      *testing.T
	bucket *bucket
	reader *reader
}

const (
	schedule  = "--backup-schedule=@every 1s"
	lostValue = "a write that the store will lose"
)

// waysBack return a running server that lacks the write of setback.write.
var waysBack = map[string]func(setback) *server{
	"an old disk image": func(s setback) *server {
		srv, dir, image := s.imaged()
		s.write(srv)
		assert.OK(s.t, srv.Stop())
		assert.OK(s.t, errors.Join(os.RemoveAll(dir), os.Rename(image, dir), srv.Start(s.t.Context())))
		return srv
	},
	"a lost end of the Raft log": func(s setback) *server {
		srv, dir, image := s.imaged()
		s.write(srv)
		assert.OK(s.t, srv.Kill())
		// The database follows the Raft log later, so a power cut may leave it as it was.
		raft := filepath.Join("member", "raft")
		assert.OK(s.t, errors.Join(os.RemoveAll(filepath.Join(image, raft)), os.Rename(filepath.Join(dir, raft), filepath.Join(image, raft))))
		s.zeroFromLostValue(filepath.Join(image, raft))
		assert.OK(s.t, errors.Join(os.RemoveAll(dir), os.Rename(image, dir), srv.Start(s.t.Context())))
		return srv
	},
	"--force-new-cluster on a member that is behind": func(s setback) *server { return s.forced() },
	"the same with a raised revision":                func(s setback) *server { return s.forced("--force-new-cluster-bump-revision=1000000000") },
	"a failover of Postgres":                         func(s setback) *server { return s.onPostgres((*pg.Service).Fork) },
	"a dump that is put back":                        func(s setback) *server { return s.onPostgres((*pg.Service).Dump) },
}

// forced makes a cluster of a member that has missed the write.
func (s setback) forced(flags ...string) *server {
	all := cluster(s.t, s.bucket, schedule)
	s.reader.awaitSafe(s.t, 1)
	behind := all.shipper(s.t) // it has the store's ID
	assert.OK(s.t, behind.Stop())
	s.write(all.without(behind).shipper(s.t))
	all.without(behind).each(s.t, func(srv *server) error { return srv.Kill() })
	assert.OK(s.t, behind.StartWith(s.t.Context(), slices.Concat(behind.flags, flags, []string{"--force-new-cluster"})...))
	return behind
}

// imaged starts a single server. It returns its data directory, and a copy of that.
func (s setback) imaged() (srv *server, dir, image string) {
	o := options(s.t, s.bucket, schedule)
	srv, dir, image = start(s.t, o)[0], filepath.Join(o.Dir, "data"), filepath.Join(o.Dir, "image")
	s.reader.awaitSafe(s.t, 1)
	assert.OK(s.t, srv.Stop())
	assert.OK(s.t, errors.Join(os.CopyFS(image, os.DirFS(dir)), srv.Start(s.t.Context())))
	return srv, dir, image
}

// onPostgres lets the database go back while no server runs, so only the backups know better.
func (s setback) onPostgres(keep func(*pg.Service) (goBack func())) *server {
	db := pg.RunService(s.t)
	srv := alone(s.t, s.bucket, schedule, "--datastore="+db.URL())[0]
	s.reader.awaitSafe(s.t, 1)
	goBack := keep(db)
	s.write(srv)
	assert.OK(s.t, srv.Kill())
	goBack()
	assert.OK(s.t, srv.Start(s.t.Context()))
	return srv
}

// write puts a key, and waits until both kinds of backup have it.
func (s setback) write(srv *server) {
	var rev int64
	eventually(s.t, "a put", func(ctx context.Context) error {
		resp, err := pb.NewKVClient(srv.conn).Put(ctx, &pb.PutRequest{Key: []byte("lost"), Value: []byte(lostValue)})
		rev = resp.GetHeader().GetRevision()
		return err
	})
	s.reader.awaitSafe(s.t, rev)
	eventually(s.t, "a snapshot with the put", func(ctx context.Context) error {
		out, err := s.reader.run(ctx, "backup", "list", "--json")
		for line := range bytes.Lines(out) {
			var snapshot struct{ Revision int64 }
			if json.Unmarshal(line, &snapshot) == nil && snapshot.Revision >= rev {
				return nil
			}
		}
		return fmt.Errorf("the place has %s (%v)", out, err)
	})
}

// zeroFromLostValue destroys the end of a Raft log, from the lost write on.
func (s setback) zeroFromLostValue(dir string) {
	files, err := filepath.Glob(filepath.Join(dir, "*.seg"))
	assert.OK(s.t, err)
	for _, file := range files {
		data, err := os.ReadFile(file)
		assert.OK(s.t, err)
		if i := bytes.Index(data, []byte(lostValue)); i >= 0 {
			clear(data[i:])
			assert.OK(s.t, os.WriteFile(file, data, 0o600))
			return
		}
	}
	s.t.Fatal("the Raft log lacks the write")
}

func (s setback) awaitConditions(srv *server, want float64) {
	s.t.Helper()
	for _, name := range []string{"buried_writes", "buried_snapshot"} {
		eventually(s.t, fmt.Sprint("the condition ", name, " to be ", want), func(ctx context.Context) error {
			got, err := srv.sample(ctx, `keelson_condition{name="`+name+`"}`)
			if err == nil && got != want {
				err = fmt.Errorf("it is %v", got)
			}
			return err
		})
	}
}

// pasteRemedy gives a shell the last command of the server's log that begins with this pattern.
func (s setback) pasteRemedy(srv *server, words string) {
	s.t.Helper()
	log, err := os.ReadFile(srv.Log)
	assert.OK(s.t, err)
	found := regexp.MustCompile(words+`=[\w.-]*\w`).FindAll(log, -1)
	if len(found) == 0 {
		s.t.Fatalf("the log does not name %s", words)
	}
	cmd := exec.CommandContext(s.t.Context(), "sh", "-c", string(found[len(found)-1]))
	cmd.Env = slices.Concat(os.Environ(), s3.Environ(), []string{"PATH=" + filepath.Dir(s.reader.binary)})
	if out, err := cmd.CombinedOutput(); err != nil {
		s.t.Fatalf("%v: %v\n%s", cmd, err, out)
	}
}

func TestBackupsKnowBetter(t *testing.T) {
	t.Parallel()
	for name, goBack := range waysBack {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := newBucket(t)
			s := setback{t, b, newReader(t, b.readerFlags())}
			srv := goBack(s)
			eventually(t, "a second timeline", func(ctx context.Context) error {
				_, err := pb.NewKVClient(srv.conn).Put(ctx, &pb.PutRequest{Key: []byte("later")})
				if spans, _ := s.reader.list(ctx); err == nil && len(spans) < 2 {
					err = fmt.Errorf("the backup has the spans %v", spans)
				}
				return err
			})
			_, err := s.reader.run(t.Context(), "restore", "--data-dir", t.TempDir())
			if err == nil || !strings.Contains(err.Error(), "was rolled back") {
				t.Fatalf("a restore of the newest moment: got %v, want a question", err)
			}
			s.awaitConditions(srv, 1)
			raised := s.raisedRevision(srv)

			assert.OK(t, srv.Stop())
			assert.OK(t, srv.StartWith(t.Context(), srv.flags...))
			s.awaitConditions(srv, 1)
			s.pasteRemedy(srv, `keelson backup accept [^"]*?--timeline`)
			s.pasteRemedy(srv, `keelson backup accept [^"]*?--snapshot`)
			s.awaitConditions(srv, 0)
			if now := s.raisedRevision(srv); now-raised >= lineage.UnattendedDistance {
				t.Errorf("the store was raised again, from %d to %d", raised, now)
			}
		})
	}
}

// raisedRevision returns the revision of a store, which must be far above those of the lost history.
func (s setback) raisedRevision(srv *server) (revision int64) {
	s.t.Helper()
	eventually(s.t, "a read", func(ctx context.Context) error {
		resp, err := pb.NewKVClient(srv.conn).Range(ctx, &pb.RangeRequest{Key: []byte("lost")})
		revision = resp.GetHeader().GetRevision()
		return err
	})
	if revision < lineage.UnattendedDistance {
		s.t.Errorf("the store has gone back, and stays at revision %d", revision)
	}
	return revision
}
