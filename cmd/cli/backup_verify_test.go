package cli

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"filippo.io/age"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/audit"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/agetest"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/livecopy"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// expectOutput runs a command, which must end with the code and print each text.
func expectOutput(t *testing.T, code int, args string, texts ...string) output {
	t.Helper()
	o := run(t, nil, strings.Fields(args)...)
	if o.code != code || slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(o.stdout+o.stderr, text) }) {
		t.Fatalf("%s: got %+v, want code %d and %q", args, o, code, texts)
	}
	return o
}

// shipped is a server with a continuous backup.
type shipped struct {
	t               *testing.T
	place, endpoint string
}

func newShipped(t *testing.T, flags ...string) *shipped {
	s := &shipped{t: t, place: t.TempDir()}
	s.endpoint = nt.ServeNode(t, append(flags, "--listen-peer-urls="+nt.FreeURL(t), "--backup-continuous=10ms", "--backup-to="+s.place)...)
	s.await(1)
	return s
}

func (s *shipped) await(rev int64) {
	s.t.Helper()
	await.Until(s.t, "the upload", func() bool {
		c, err := archive.List(s.t.Context(), destination.NewReadDir(s.place))
		return err == nil && len(c.Stores) == 1 && c.Stores[0].Timelines[0].Head() != nil && c.Stores[0].Revision() >= rev
	})
}

// put writes pairs of keys and values, and waits until the backup has each.
func (s *shipped) put(pairs ...string) {
	s.t.Helper()
	c := nt.ClientAs(s.t, "", s.endpoint)
	for pair := range slices.Chunk(pairs, 2) {
		r, err := c.Put(s.t.Context(), pair[0], pair[1])
		if err != nil {
			s.t.Fatal(err)
		}
		s.await(r.Header.Revision)
	}
}

// frozen returns a copy of the place, which the server does not change. The place must have too few objects for a merge.
func (s *shipped) frozen() string {
	dir := s.t.TempDir()
	assert.OK(s.t, livecopy.CopyFS(dir, os.DirFS(s.place)))
	return dir
}

func logsIn(t *testing.T, place string) []string {
	logs, err := filepath.Glob(filepath.Join(place, "continuous/v1/*/*/log-*"))
	if err != nil || len(logs) < 2 {
		t.Fatalf("got the objects %v and error %v", logs, err)
	}
	return logs
}

func TestVerifyNeedsTheKeyForAProof(t *testing.T) {
	var keys [2]*age.HybridIdentity
	var files [2]string
	for i := range keys {
		keys[i], _ = age.GenerateHybridIdentity()
		files[i] = " --backup-identity-file=" + tempFile(t, []byte(keys[i].String()))
	}
	s := newShipped(t, "--backup-recipient="+keys[0].Recipient().String())
	s.put("a", "1", "b", "2", "c", "3")
	place := s.frozen()
	verify := "backup verify --from=" + place
	expectOutput(t, 0, verify+files[0], "proved: revision 1 (", " to revision 4 (", " is proved.")
	expectOutput(t, 1, verify, "checksums only: revision 1", "NOT PROVED", "is encrypted. Give the file with the secret key as --backup-identity-file")
	expectOutput(t, 1, verify+files[1], "NOT PROVED", "another key")
	if o := expectOutput(t, 0, verify+" --checksums-only", "does not prove"); strings.Contains(o.stdout, "proved") {
		t.Errorf("got %q, which claims a proof", o.stdout)
	}
	expectOutput(t, 2, verify+" --checksums-only --endpoints=x", "no server")
	expectOutput(t, 1, verify+files[0]+" --timeline=9", "--timeline ID")
	expectOutput(t, 1, verify+files[0]+" --backup-store=abc", "--backup-store")
	expectOutput(t, 1, "backup verify --from="+t.TempDir(), "there is no continuous backup", "--backup-continuous")

	newest := slices.Max(logsIn(t, place))
	if err := os.Truncate(newest, 100); err != nil {
		t.Fatal(err)
	}
	expectOutput(t, 1, verify+" --checksums-only", filepath.Base(newest), "the newest moment before it is revision 3", "the backup has 1 fault")
	printed := lines(expectOutput(t, 1, verify+files[0]+" --json").stdout)
	var result audit.VerifyResult
	if err := json.Unmarshal([]byte(printed[len(printed)-1]), &result); err != nil || result.Verdict != "faulty" || result.Faults != 1 {
		t.Errorf("got %v and error %v", printed, err)
	}
}

func TestVerifyComparesWithTheServer(t *testing.T) {
	s, other := newShipped(t), nt.ServeNode(t, "--listen-peer-urls="+nt.FreeURL(t))
	c := nt.ClientAs(t, "", s.endpoint)
	many := &pb.TxnRequest{}
	for i := range 48 { // several pages
		many.Success = append(many.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: fmt.Append(nil, "k", i)}}})
	}
	fill := func(endpoint string) {
		if _, err := pb.NewKVClient(nt.ClientAs(t, "", endpoint).ActiveConnection()).Txn(t.Context(), many); err != nil {
			t.Fatal(err)
		}
	}
	fill(s.endpoint)
	s.put("z\x1b", "1")
	frozen := s.frozen()
	verify := "backup verify --from=" + frozen + " --endpoints="
	wantMarks := func(want int) {
		t.Helper()
		if marks, _ := filepath.Glob(frozen + "/continuous/v1/*/*/note-*-differs-*"); len(marks) != want {
			t.Errorf("got the marks %v, want %d", marks, want)
		}
	}
	expectOutput(t, 0, verify+s.endpoint, "49 keys are equal at revision 3", "equals the server")
	if o := run(t, []string{"ETCDCTL_ENDPOINTS=" + s.endpoint}, "backup", "verify", "--from", s.place); !strings.Contains(o.stdout, "equals the server") {
		t.Errorf("got %+v, want a comparison with the server of the variable", o)
	}

	expectOutput(t, 1, verify+other, "it is at revision 1", "another store", "differs from the server")
	wantMarks(0)
	fill(other)
	expectOutput(t, 0, "put z\x1b 2 --endpoints="+other)
	expectOutput(t, 1, verify+other, `1 key differs at revision 3`, `The first is "z\x1b", which has another value`)
	wantMarks(1)
	expectOutput(t, 0, verify+s.endpoint, "equals the server")
	wantMarks(0)

	s.put("later", "1")
	expectOutput(t, 1, verify+s.endpoint+" --max-lag=1ms", "The server is 1 revision further")
	if _, err := c.Compact(t.Context(), 4); err != nil {
		t.Fatal(err)
	}
	expectOutput(t, 1, verify+s.endpoint+" --max-lag=1ms", "which the server has compacted", "proved: revision 1",
		"the server is ahead of the backup", "could not be compared")
}

// TestVerifyWaitsBeforeItCompares uploads a write only after the proof has listed the backup.
func TestVerifyWaitsBeforeItCompares(t *testing.T) {
	s := newShipped(t)
	dir := s.frozen()
	s.put("greeting", "hello")
	newer := s.frozen()
	// The command reads the password after its first listing, and a pipe holds it there.
	pipe := filepath.Join(t.TempDir(), "password")
	assert.OK(t, syscall.Mkfifo(pipe, 0o600))
	uploaded := make(chan error, 1)
	go func() {
		f, err := os.OpenFile(pipe, os.O_WRONLY, 0)
		if err == nil {
			_, err = f.WriteString("secret")
			err = errors.Join(err, os.RemoveAll(dir), os.Rename(newer, dir), os.Remove(pipe), f.Close())
		}
		uploaded <- err
	}()
	expectOutput(t, 0, "backup verify --from="+dir+" --endpoints="+s.endpoint+" --user=root --password-file="+pipe,
		"1 key is equal at revision 2", " to revision 2 (")
	assert.OK(t, <-uploaded)
}

// TestListShowsSpans lists empty files, because a listing reads only names.
func TestListShowsSpans(t *testing.T) {
	dir := t.TempDir()
	write := func(name string) {
		if err := destination.NewWriteDir(dir).PutObject(t.Context(), name, []byte("content")); err != nil {
			t.Fatal(err)
		}
	}
	object := func(timeline int64, kind archive.Kind, reason archive.Reason, from, to int64) {
		o := archive.Object{Store: 0xab, Timeline: archive.TimelineID{Number: timeline}, Kind: kind, Reason: reason, Final: true}
		o.From.Position, o.FromRev, o.To.Position, o.ToRev, o.Latest = from, from, to, to, 1000*to
		if kind == archive.KindClaim {
			o.Number = from
		}
		write(o.Name())
	}
	object(1, archive.KindClaim, archive.First, 1, 1)
	object(1, archive.KindBase, "", 0, 1)
	object(1, archive.KindLog, "", 1, 10)
	object(2, archive.KindClaim, archive.Gap, 2, 20)
	object(2, archive.KindBase, "", 0, 20)
	object(2, archive.KindLog, "", 20, 30)
	object(2, archive.KindLog, "", 35, 40)
	object(2, archive.KindClaim, archive.Rival, 3, 40)
	write("continuous/notes\x1b")
	snapshot := destination.Snapshot{Cluster: 7, Time: time.Unix(99, 0), Revision: 5}.Name()
	write(snapshot)
	at := func(rev int64) archive.Point { return archive.Point{Revision: rev, Time: time.Unix(rev, 0)} }
	o := expectOutput(t, 0, "backup list --from="+dir, fmt.Sprintf(`Continuous backup of store 00000000000000ab in %s/
  timeline 1-00000000 began as the first backup: 3 objects, 21 B
    span: %s to %s
  timeline 2-00000000 began after a gap: 5 objects, 35 B
    gap:  after %[3]s, before %s
    span: %[4]s to %s
    gap:  the timeline reaches %s, but objects before that are missing
  Two servers wrote different histories, so no moment is the newest. A restore needs --timeline.
%[1]s/%[7]s  revision 5`, dir, at(1), at(10), at(20), at(30), at(40), snapshot))
	if !strings.Contains(o.stderr, `"continuous/notes\x1b"`) {
		t.Errorf("got %q, want a warning about the stray file", o.stderr)
	}
	printed := lines(expectOutput(t, 0, "backup list --json --from="+dir).stdout)
	var line struct {
		Timeline, Reason                  string
		Newest, Contested, Broken, Buried bool
		Spans                             []struct{ First, Last struct{ Revision int64 } }
	}
	if len(printed) != 3 || json.Unmarshal([]byte(printed[1]), &line) != nil || !line.Newest || !line.Broken || !line.Contested || line.Spans[0].Last.Revision != 30 {
		t.Errorf("got %v", printed)
	}
	write("continuous/v2/object")
	expectOutput(t, 1, "backup list --from="+dir, snapshot, "newer format")
}

// TestRepairFromContinuousBackup mends a current value, and an old one that only the backup's log has.
func TestRepairFromContinuousBackup(t *testing.T) {
	s, dir, file := newShipped(t), filepath.Join(t.TempDir(), "data"), filepath.Join(t.TempDir(), "snapshot")
	s.put("app/web", "replicas=1", "app/web", "replicas=2", "other", "x")
	// A restored store has no Raft log that could supply the values.
	expectOutput(t, 0, "snapshot save "+file+" --endpoints="+s.endpoint)
	expectOutput(t, 0, "snapshot restore "+file+" --data-dir="+dir)
	path := filepath.Join(dir, "member", "keelson.db")
	if err := os.WriteFile(path, bytes.ReplaceAll(contents(t, path), []byte("replicas="), []byte("#########")), 0o600); err != nil {
		t.Fatal(err)
	}
	repair, place := "repair --data-dir="+dir, " --from="+s.frozen()
	if o := run(t, []string{"KEELSON_BACKUP_TO=" + s.place}, strings.Fields(repair)...); !strings.Contains(o.stdout, "A backup may save more") {
		t.Errorf("got %+v, want the server's variable to be ignored", o)
	}
	for _, wrong := range []string{" --to=3", " --timeline=1"} {
		expectOutput(t, 2, repair+wrong, "continuous backup")
	}
	foreign := newShipped(t)
	foreign.put("app/db", "replicas=1")
	expectOutput(t, 1, repair+" --apply --from="+foreign.frozen(), "the backup is of another store")
	expectOutput(t, 1, repair+place+" --to=2", "goes back to the backup's value of revision 2")
	expectOutput(t, 0, repair+place+" --apply", "revision 2 is taken from the backup", "revision 3 is taken from the backup", "repaired and checked: revision 4,")
	endpoint, stop := serveDir(t, dir)
	defer stop()
	expectOutput(t, 0, "get app/web --rev=2 --endpoints="+endpoint, "replicas=1")
	expectOutput(t, 0, "backup verify --endpoints="+endpoint+place, "equals the server")
}

func TestVerifyChecksSnapshots(t *testing.T) {
	t.Parallel()
	s := newShipped(t)
	recipient, identity := agetest.Key(t)
	for _, c := range [][2]string{{}, {" --backup-recipient " + recipient, " --backup-identity-file " + identity}} {
		place := s.frozen()
		file := strings.Fields(expectOutput(t, 0, "backup --backup-to "+place+" --endpoints "+s.endpoint+c[0]).stdout)[0]
		verify := "backup verify --from " + place
		expectOutput(t, 0, verify+c[1], "its SHA-256 is right")
		whole := nt.Must[[]byte](t)(os.ReadFile(file))
		flipped := bytes.Clone(whole)
		flipped[len(whole)/2] ^= 1
		for _, data := range [][]byte{flipped, nil, whole[:len(whole)-100]} {
			assert.OK(t, os.WriteFile(file, data, 0o600))
			expectOutput(t, 1, verify+c[1], filepath.Base(file)+" was cut off or altered", "NOT PROVED")
		}
		expectOutput(t, 1, verify+" --checksums-only", "was cut off")
	}
}

func TestVerifyNoticesLag(t *testing.T) {
	t.Parallel()
	s, snapshots := newShipped(t), t.TempDir()
	old, verify := s.frozen(), "backup verify --endpoints "+s.endpoint+" --from "
	expectOutput(t, 0, "backup --backup-to "+snapshots+" --endpoints "+s.endpoint)
	expectOutput(t, 1, verify+snapshots, "--snapshots-only")
	snapshots += " --snapshots-only"
	for code, text := range []string{"", "lags too far"} {
		expectOutput(t, code, verify+old+" --max-lag 1ms", text)
		expectOutput(t, code, verify+snapshots+" --max-lag 1ms", text)
		s.put("k", "v")
	}
	expectOutput(t, 0, verify+snapshots)
	expectOutput(t, 0, verify+s.place)
}
