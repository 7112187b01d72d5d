package repair

import (
	"bytes"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/livecopy"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// must panics on an error, so that it can wrap any call.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// state is a key's last change. The value of a deleted key is "".
type state struct {
	value string
	rev   int64
}

// store is a data directory, with a record of what was written to it.
type store struct {
	*testing.T
	dir, walDir string
	flags       []string
	written     map[string]state

	node   *nt.Node
	client *clientv3.Client
	stop   func()
}

func newStore(t *testing.T, flags ...string) *store {
	s := &store{T: t, dir: t.TempDir(), flags: flags, written: map[string]state{}}
	s.start("")
	return s
}

func (s *store) open() (*nt.Node, error) {
	peer := nt.FreeURL(s.T)
	opts, _, err := config.Load(config.Input{Args: append([]string{
		"--bcrypt-cost=4", "--data-dir", s.dir, "--wal-dir", s.walDir, "--listen-peer-urls", peer,
		"--listen-client-urls", "http://127.0.0.1:0", "--advertise-client-urls", "http://127.0.0.1:1",
	}, s.flags...)})
	assert.OK(s.T, err)
	return nt.Open(s.Context(), opts, discard)
}

func (s *store) start(user string) {
	s.Helper()
	var err error
	s.node, err = s.open()
	assert.OK(s.T, err)
	stop := nt.Run(s.T, s.node)
	nt.AwaitReady(s.T, s.node)
	s.client = nt.ClientAs(s.T, user, s.node.Address())
	s.stop = func() {
		_ = s.client.Close()
		stop()
	}
}

func (s *store) put(key, value string, opts ...clientv3.OpOption) int64 {
	s.written[key] = state{value, must(s.client.Put(s.Context(), key, value, opts...)).Header.Revision}
	return s.written[key].rev
}

func (s *store) del(key string) {
	if r := must(s.client.Delete(s.Context(), key)); r.Deleted > 0 {
		s.written[key] = state{"", r.Header.Revision}
	}
}

func (s *store) snapshot() *source.Source {
	path := filepath.Join(s.TempDir(), "snapshot")
	r := must(s.client.Snapshot(s.Context()))
	defer r.Close()
	assert.OK(s.T, os.WriteFile(path, must(io.ReadAll(r)), 0o600))
	f := must(etcdfile.Open(path, etcdfile.Options{NeedHash: true}))
	s.Cleanup(func() { _ = f.Close() })
	return source.FromFile(f, path)
}

// age stops the server, and empties its Raft log as time would.
func (s *store) age() {
	s.stop()
	o := raft.Options{Database: sqlite.Options{Path: s.database()}, Dir: s.raftDir(), Logger: discard}
	log := must(raft.Open(s.Context(), o))
	id, _ := log.Identity()
	assert.OK(s.T, log.Close())
	assert.OK(s.T, os.RemoveAll(o.Dir))
	log = must(raft.Open(s.Context(), o))
	assert.OK(s.T, log.Adopt(s.Context(), id, ""))
	assert.OK(s.T, log.Close())
}

// clone copies the files. If the server is running and idle, the copy is what a kill would leave.
func (s *store) clone(t *testing.T) *store {
	c := &store{T: t, dir: t.TempDir(), written: maps.Clone(s.written)}
	assert.OK(t, livecopy.CopyFS(c.dir, os.DirFS(s.dir)))
	return c
}

func (s *store) database() string { return datadir.Database.In(s.dir) }

func (s *store) raftDir() string {
	return datadir.Dirs{DataDir: s.dir, WALDir: s.walDir}.RaftDir()
}

func (s *store) segment() string {
	return slices.Max(must(filepath.Glob(filepath.Join(s.raftDir(), "*.seg"))))
}

func (s *store) edit(path string, change func([]byte) []byte) {
	assert.OK(s.T, os.WriteFile(path, change(must(os.ReadFile(path))), 0o600))
}

// replace changes every occurrence of a text in a file.
func (s *store) replace(path, text, with string) {
	s.Helper()
	s.edit(path, func(b []byte) []byte {
		if !bytes.Contains(b, []byte(text)) {
			s.Fatalf("%s does not contain %q", path, text)
		}
		return bytes.ReplaceAll(b, []byte(text), []byte(with))
	})
}

// ruin damages a text beyond what a checksum can locate.
func (s *store) ruin(path, text string) {
	s.Helper()
	s.replace(path, text, strings.Repeat("#", len(text)))
}

// fingerprint covers the names and the bytes of all files.
func fingerprint(dir string) string {
	h := crc32.NewIEEE()
	_ = filepath.WalkDir(dir, func(path string, d fs.DirEntry, _ error) error {
		data, _ := os.ReadFile(path)
		h.Write([]byte(path))
		h.Write(data)
		return nil
	})
	return string(h.Sum(nil))
}

func (r Report) String() (text string) {
	for _, item := range r.Items {
		text += fmt.Sprintf("%s: %q: %s\n", item.Outcome, item.Key, item.Text)
	}
	return text
}

// stoppedClock gives a preview and its repair the same first revision.
type stoppedClock time.Time

func (c stoppedClock) Now() time.Time { return time.Time(c) }

// repair runs a repair without and then with Apply. The first must change nothing, and announce what the second does.
func (s *store) repair(from *source.Source) (Report, error) {
	s.Helper()
	o, before := Options{DataDir: s.dir, WALDir: s.walDir, From: from}, fingerprint(s.dir)
	o.Machine.Clock = stoppedClock(time.Now())
	announced, dryErr := Run(s.Context(), o)
	if fingerprint(s.dir) != before {
		s.Fatal("a repair without Apply has changed the files")
	}
	o.Apply = true
	r, err := Run(s.Context(), o)
	if (err == nil) != (dryErr == nil) || r.Loses != announced.Loses || len(r.Items) != len(announced.Items) || r.Store != announced.Store {
		s.Fatalf("announced %v%+v, error %v; did %v%+v, error %v", announced, announced.Store, dryErr, r, r.Store, err)
	}
	if err != nil && fingerprint(s.dir) != before {
		s.Fatalf("a refused repair has changed the files: %v", err)
	}
	return r, err
}

// repaired repairs the store, starts it as the given user, and compares it with what was written. Nothing may be invented, the report
// must cover each difference, and a difference must raise the revision. The report must also have each of the texts.
func (s *store) repaired(from *source.Source, user string, texts ...string) Report {
	s.Helper()
	r, err := s.repair(from)
	if err != nil {
		s.Fatalf("%v%v", r, err)
	}
	for _, text := range texts {
		if !strings.Contains(r.String(), text) {
			s.Errorf("the report lacks %q:\n%v", text, r)
		}
	}
	s.start(user)
	s.compare(r)
	return r
}

func (s *store) current() (map[string]state, int64) {
	resp, now := must(s.client.Get(s.Context(), "", clientv3.WithPrefix())), map[string]state{}
	for _, kv := range resp.Kvs {
		now[string(kv.Key)] = state{string(kv.Value), kv.ModRevision}
	}
	return now, resp.Header.Revision
}

func (s *store) compare(r Report) {
	s.Helper()
	now, rev := s.current()
	for key := range now {
		if _, was := s.written[key]; !was {
			s.Errorf("key %q was never written", key)
		}
	}
	for key, want := range s.written {
		got := now[key]
		if got == want || got.value == "" && want.value == "" {
			continue
		}
		announced := slices.ContainsFunc(r.Items, func(i Item) bool {
			inRange := i.Outcome == Unknown && i.Key == "" && i.Revision > 0 && i.Revision <= want.rev && (i.Until == 0 || want.rev <= i.Until)
			return inRange || i.Key == key && i.Outcome != Mended
		})
		if !announced || !r.Loses || rev < lineage.RestoreDistance || r.Store.Compact != rev {
			s.Errorf("key %q is %.20q of revision %d, want %.20q of %d. The store is at %d, and the report is:\n%v", key, got.value, got.rev, want.value, want.rev, rev, r)
		}
	}
}

func (s *store) want(key, value string) {
	s.Helper()
	if now, _ := s.current(); now[key].value != value {
		s.Errorf("key %q is %q, want %q", key, now[key].value, value)
	}
}

func (s *store) wantLoss(r Report, loses bool) {
	s.Helper()
	if !r.Applied || r.Loses != loses {
		s.Errorf("applied: %t, loses: %t; want true and %t:\n%v", r.Applied, r.Loses, loses, r)
	}
}

func (s *store) wantRefusal(from *source.Source, texts ...string) {
	s.Helper()
	r, err := s.repair(from)
	for _, text := range texts {
		if err == nil || !strings.Contains(err.Error(), text) {
			s.Errorf("got %v, want an error with %q. The report is:\n%v", err, text, r)
		}
	}
}
