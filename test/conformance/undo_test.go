package conformance

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/url"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// undo runs "keelson history" and "keelson rewind" against a server or a cluster.
type undo struct {
	t         *testing.T
	endpoints string
	kv        pb.KVClient
	conn      *grpc.ClientConn
	rand      *rand.Rand
	flags     []string // passed to every subcommand
	stderr    string   // the standard error of the last subcommand
}

func newUndo(t *testing.T, conn *grpc.ClientConn, endpoint string) *undo {
	t.Logf("-seed=%d", *seed)
	return &undo{t: t, endpoints: endpoint, kv: pb.NewKVClient(conn), conn: conn, rand: rand.New(rand.NewPCG(*seed, 0))}
}

// TestUndo reverts mistaken changes on a single server (with the chosen -datastore) and on a cluster of three.
func TestUndo(t *testing.T) {
	if *server != "keelson" {
		t.Logf("%s has no history", *server)
		return
	}
	path := launch.Binary(t, "keelson")
	flags := []string{"--history-retention=1h", "--max-txn-ops=16"}
	t.Run("one", func(t *testing.T) {
		p := start(t, path, flags)
		u := newUndo(t, p.conn, p.Endpoint)
		u.checkAll()
		u.put("/r/1", 0)
		u.put("/r/2", 0)
		before, rev := u.all("/r/")
		u.deleteAll("/r/")
		u.compact()
		if *datastore != "memory" {
			if err := p.Restart(t.Context(), true); err != nil {
				t.Fatal(err)
			}
		}
		u.put("/other", 0)
		u.compact()
		u.checkRewind("/r/", rev, before)
		u.checkAll()
	})
	t.Run("small", func(t *testing.T) {
		// "keelson rewind" must succeed even if its planned transactions are larger than the server's --max-request-bytes.
		p := start(t, path, []string{"--history-retention=1h", "--max-request-bytes=20000"})
		u := newUndo(t, p.conn, p.Endpoint)
		for i := range 130 {
			u.must(u.kv.Put(t.Context(), &pb.PutRequest{Key: fmt.Appendf(nil, "/s/%03d", i), Value: bytes.Repeat([]byte{byte(i)}, 9000)}))
		}
		before, rev := u.all("/s/")
		u.deleteAll("/s/")
		u.compact()
		if out, code := u.keelson("rewind", "--prefix=/s/", "--to="+fmt.Sprint(rev)); code != 0 || !strings.Contains(out, "this takes 2 transactions") {
			t.Errorf("the dry run says\n%s", out)
		}
		u.checkRewind("/s/", rev, before)
	})
	t.Run("not kept", func(t *testing.T) {
		p := start(t, path, nil)
		u := newUndo(t, p.conn, p.Endpoint)
		u.put("/n/a", 0)
		u.put("/n/b", 0)
		_, rev := u.all("/n/")
		then := u.nextMillisecond()
		u.deleteAll("/n/")
		u.put("/n/c", 0)
		u.compact()
		now, _ := u.all("/n/")
		for _, to := range []string{fmt.Sprint(rev), then.Format(time.RFC3339Nano)} {
			out, code := u.keelson("rewind", "--prefix=/n/", "--to="+to, "--apply")
			if code != 1 || out != "" || !strings.Contains(u.stderr, "the log does not go back that far: it is complete only from revision ") {
				t.Errorf("got stderr %q and stdout %q, want a refusal", u.stderr, out)
			}
		}
		after, _ := u.all("/n/")
		u.same("after it was refused", after, now)
	})
	if *datastore == "memory" {
		return // the rest needs restarts, or several servers
	}
	t.Run("certificates", func(t *testing.T) { undoTLS(t, path) })
	if *datastore == "postgres" {
		t.Run("shared", func(t *testing.T) { undoShared(t, path) })
		return
	}
	t.Run("cluster", func(t *testing.T) {
		members := launch.RunCluster(t, 3, launch.Options{Flags: flags, StopAtEnd: true})
		for _, m := range members {
			conn := m.Dial(t)
			newUndo(t, conn, m.Endpoint).checkAll()
			conn.Close()
		}
		undoDifferent(t, members[0], members[2])
	})
}

// checkAll runs the checks that apply to every server that retains history.
func (u *undo) checkAll() {
	u.t.Helper()
	u.mistake()
	u.changed()
	u.history()
}

// checkRewind rewinds a prefix to a revision and compares the keys with want.
func (u *undo) checkRewind(prefix string, rev int64, want []*mvccpb.KeyValue) {
	u.t.Helper()
	if out, code := u.keelson("rewind", "--prefix="+prefix, "--to="+fmt.Sprint(rev), "--apply"); code != 0 {
		u.t.Errorf("rewind says\n%s%s", out, u.stderr)
	}
	got, _ := u.all(prefix)
	u.same("after rewind", got, want)
}

// undoTLS checks that a client without a certificate cannot read the history.
func undoTLS(t *testing.T, path string) {
	p := start(t, path, nil)
	pair, err := listen.SelfSigned(t.TempDir(), []url.URL{{Scheme: "https", Host: "127.0.0.1"}}, 1)
	if err != nil {
		t.Fatal(err)
	}
	u := newUndo(t, p.conn, "https://"+p.Endpoint)
	u.put("/t", 0)
	tls := append(p.flags, "--listen-client-urls="+u.endpoints, "--advertise-client-urls="+u.endpoints,
		"--cert-file="+pair.CertFile, "--key-file="+pair.KeyFile, "--trusted-ca-file="+pair.CertFile, "--client-cert-auth")
	if err := errors.Join(p.Stop(), p.StartWith(t.Context(), tls...)); err != nil {
		t.Fatal(err)
	}
	for _, command := range [][]string{{"history", "/t"}, {"rewind", "--prefix=/t", "--to=1"}} {
		u.flags = []string{"--cacert=" + pair.CertFile}
		if out, code := u.keelson(command...); code != 1 || out != "" {
			t.Errorf("%s without a certificate: exit code %d, want 1 and no output\n%s", command[0], code, out)
		}
		u.flags = append(u.flags, "--cert="+pair.CertFile, "--key="+pair.KeyFile)
		if out, code := u.keelson(command...); code != 0 || !strings.Contains(out, "/t") {
			t.Errorf("%s with a certificate: exit code %d, want 0 and the key /t\n%s", command[0], code, out)
		}
	}
}

// undoDifferent checks that each member follows its own --history-retention, and answers from its own log.
func undoDifferent(t *testing.T, keeps, other *launch.Server) {
	if err := errors.Join(other.Stop(), other.StartWith(t.Context())); err != nil {
		t.Fatal(err)
	}
	conn := keeps.Dial(t)
	a, b := newUndo(t, conn, keeps.Endpoint), newUndo(t, conn, other.Endpoint)
	a.put("/d/a", 0)
	before, rev := a.all("/d/")
	a.deleteAll("/d/")
	b.untilGone("/d/", rev)
	a.checkRewind("/d/", rev, before)
}

// untilGone writes and compacts repeatedly, until "keelson rewind" reports that revision rev is no longer in the log.
func (u *undo) untilGone(prefix string, rev int64) {
	u.t.Helper()
	ctx, cancel := context.WithTimeout(u.t.Context(), 3*time.Minute)
	defer cancel()
	err := await.Poll(ctx, "the history to go", func(context.Context) error {
		u.put("/other", 0)
		u.compact()
		if _, code := u.keelson("rewind", "--prefix="+prefix, "--to="+fmt.Sprint(rev)); code != 1 {
			return errors.New("the server retains history without --history-retention")
		}
		if !strings.Contains(u.stderr, "the log does not go back that far") {
			return await.GiveUp(errors.New(u.stderr))
		}
		return nil
	})
	if err != nil {
		u.t.Fatal(err)
	}
}

// undoShared checks that a rewind depends on the history left in the log, and not on the server's own --history-retention.
// Two servers with different values of that flag share one log. One server at a time removes old history from the log,
// and that server's flag decides how much is kept.
func undoShared(t *testing.T, path string) {
	first := start(t, path, []string{"--history-retention=1h"})
	second := launch.Run(t, launch.Options{Name: "second", Flags: first.flags[:2], StopAtEnd: true})
	conn := second.Dial(t)
	a, b := newUndo(t, first.conn, first.Endpoint), newUndo(t, conn, second.Endpoint)
	a.put("/p/a", 0)
	a.put("/p/b", 0)
	before, rev := a.all("/p/")
	b.deleteAll("/p/")
	b.compact()
	a.put("/other", 0)
	a.compact()
	b.checkRewind("/p/", rev, before)
	// Stop the first server, so that the second server takes over the removal of old history.
	if err := first.Stop(); err != nil {
		t.Fatal(err)
	}
	b.deleteAll("/p/")
	b.untilGone("/p/", rev)
	if err := first.Restart(t.Context(), false); err != nil {
		t.Fatal(err)
	}
	if out, code := a.keelson("rewind", "--prefix=/p/", "--to="+fmt.Sprint(rev), "--apply"); code != 1 || out != "" {
		t.Errorf("rewind to a scrubbed revision was not refused:\n%s", out)
	}
}

func (u *undo) must(_ any, err error) {
	u.t.Helper()
	if err != nil {
		u.t.Fatal(err)
	}
}

// put writes a random value.
func (u *undo) put(key string, lease int64) {
	u.t.Helper()
	value := make([]byte, u.rand.IntN(300))
	for i := range value {
		value[i] = byte(u.rand.Uint32())
	}
	u.must(u.kv.Put(u.t.Context(), &pb.PutRequest{Key: []byte(key), Value: value, Lease: lease}))
}

// all returns the keys under a prefix and the current revision.
func (u *undo) all(prefix string) ([]*mvccpb.KeyValue, int64) {
	u.t.Helper()
	end := []byte(prefix)
	end[len(end)-1]++
	resp, err := u.kv.Range(u.t.Context(), &pb.RangeRequest{Key: []byte(prefix), RangeEnd: end})
	if err != nil {
		u.t.Fatal(err)
	}
	return resp.Kvs, resp.Header.Revision
}

func (u *undo) deleteAll(prefix string) {
	u.t.Helper()
	end := []byte(prefix)
	end[len(end)-1]++
	u.must(u.kv.DeleteRange(u.t.Context(), &pb.DeleteRangeRequest{Key: []byte(prefix), RangeEnd: end}))
}

// compact runs a physical compaction at the current revision.
func (u *undo) compact() {
	u.t.Helper()
	_, rev := u.all("/")
	u.must(u.kv.Compact(u.t.Context(), &pb.CompactionRequest{Revision: rev, Physical: true}))
}

// keelson runs a subcommand and returns its output and exit code.
func (u *undo) keelson(args ...string) (stdout string, code int) {
	u.t.Helper()
	ctx, cancel := context.WithTimeout(u.t.Context(), time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, launch.Binary(u.t, "keelson"), slices.Concat(args, u.flags, []string{"--endpoints=" + u.endpoints})...)
	var out, errs bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errs
	err := cmd.Run()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		u.t.Fatal(err)
	}
	u.t.Logf("keelson %s: %d\n%s%s", strings.Join(args, " "), cmd.ProcessState.ExitCode(), errs.String(), out.String()[:min(out.Len(), 600)])
	u.stderr = errs.String()
	return out.String(), cmd.ProcessState.ExitCode()
}

// same compares keys, values and leases. It ignores revisions.
func (u *undo) same(what string, got, want []*mvccpb.KeyValue) {
	u.t.Helper()
	if len(got) != len(want) {
		u.t.Errorf("%s: %d keys, want %d", what, len(got), len(want))
		return
	}
	for i := range got {
		if g, w := got[i], want[i]; !bytes.Equal(g.Key, w.Key) || !bytes.Equal(g.Value, w.Value) || g.Lease != w.Lease {
			u.t.Errorf("%s: %q is %q with lease %d, want %q is %q with lease %d", what, g.Key, g.Value, g.Lease, w.Key, w.Value, w.Lease)
		}
	}
}

// mistake tests undoing an accidental deletion after a compaction. It rewinds once to a revision and once to a time.
func (u *undo) mistake() {
	u.deleteAll("/a/")
	lease, err := pb.NewLeaseClient(u.conn).LeaseGrant(u.t.Context(), &pb.LeaseGrantRequest{TTL: 3600})
	u.must(lease, err)
	for i := range 70 {
		key := fmt.Sprintf("/a/%03d", i)
		for range 1 + u.rand.IntN(3) {
			u.put(key, []int64{0, lease.ID}[i%10/9])
		}
	}
	u.put("/a/\xff\x00", 0)
	u.put("/b", 0)
	u.compact()
	before, rev := u.all("/a/")
	for _, by := range []string{"revision", "time"} {
		to := fmt.Sprint(rev)
		if by == "time" {
			// Wait, so that the deletion below gets a later time than the rewind's target. The log stores only whole milliseconds.
			to = u.nextMillisecond().Format(time.RFC3339Nano)
		}
		u.deleteAll("/a/")
		u.put("/a/new", 0)
		u.put("/a/005", 0)
		u.put("/b", 0)
		outside, _ := u.all("/b")
		u.compact()
		deletedTo, _ := u.all("/a/")
		out, code := u.keelson("rewind", "--prefix=/a/", "--to="+to)
		if code != 0 || !strings.Contains(out, "70 created again, 1 changed back, 1 deleted") {
			u.t.Errorf("by %s the dry run says\n%s", by, out)
		}
		if named := fmt.Sprintf("--to %d --apply does it.\n", rev); by == "revision" && !strings.HasSuffix(out, named) {
			u.t.Errorf("the dry run does not end with %q:\n%s", named, out)
		}
		if _, code := u.keelson("rewind", "--prefix=/a/", "--to=1s", "--apply"); code != 2 {
			u.t.Errorf("a relative time with --apply: exit code %d, want 2", code)
		}
		now, _ := u.all("/a/")
		u.same("after the dry run", now, deletedTo)
		if out, code = u.keelson("rewind", "--prefix=/a/", "--to="+to, "--apply", "--max-txn-ops=16"); code != 0 || !strings.Contains(out, "done for 72 keys in 5 transactions") {
			u.t.Errorf("by %s rewind says\n%s", by, out)
		}
		after, _ := u.all("/a/")
		u.same("by "+by, after, before)
		others, _ := u.all("/b")
		u.same("keys outside the prefix", others, outside)
		if out, code = u.keelson("rewind", "--prefix=/a/", "--to="+to); code != 0 || !strings.Contains(out, "0 created again, 0 changed back, 0 deleted, 0 left alone") {
			u.t.Errorf("by %s there is more to do:\n%s", by, out)
		}
	}
}

// nextMillisecond waits until the current millisecond is over, and returns the start of the millisecond that just ended.
func (u *undo) nextMillisecond() time.Time {
	now := time.Now().Truncate(time.Millisecond)
	for !time.Now().Truncate(time.Millisecond).After(now) {
	}
	return now
}

// changed checks that "keelson rewind" needs --force to overwrite a concurrent change.
// The command must also skip excluded keys, and keys whose lease has ended.
func (u *undo) changed() {
	u.deleteAll("/c/")
	lease, err := pb.NewLeaseClient(u.conn).LeaseGrant(u.t.Context(), &pb.LeaseGrantRequest{TTL: 3600})
	u.must(lease, err)
	for i := range 20 {
		u.put(fmt.Sprintf("/c/%03d", i), 0)
	}
	u.put("/c/leased", lease.ID)
	u.put("/c/x/1", 0)
	before, rev := u.all("/c/")
	_, err = pb.NewLeaseClient(u.conn).LeaseRevoke(u.t.Context(), &pb.LeaseRevokeRequest{ID: lease.ID})
	u.must(nil, err)
	u.deleteAll("/c/")
	u.compact()
	out, code := u.keelson("rewind", "--prefix=/c/", "--to="+fmt.Sprint(rev), "--exclude=/c/x/", "--json", "--apply")
	type line struct {
		What, Key  string
		Created    int
		Left_alone int
	}
	var last line
	for text := range strings.Lines(out) {
		last = line{}
		if err := json.Unmarshal([]byte(text), &last); err != nil {
			u.t.Errorf("decode %q: %v", text, err)
		}
		if last.Key == "/c/leased" && last.What != "left alone" || last.Key == "/c/x/1" {
			u.t.Errorf("%s is reported as %s; want the leased key left alone and the excluded key not listed", last.Key, last.What)
		}
	}
	if code != 0 || last.Created != 20 || last.Left_alone != 1 {
		u.t.Errorf("rewind's summary is %+v, want 20 created, 1 left alone and exit code 0", last)
	}
	after, _ := u.all("/c/")
	u.same("without those with leases", after, before[:20])

	// Provoke a conflict: another client writes a key that "keelson rewind" has listed but not yet changed.
	if u.conflicting(rev, before[:20]) == 0 {
		u.t.Error("no rewind conflicted with the other client")
	}
	if out, code := u.keelson("rewind", "--prefix=/c/0", "--to="+fmt.Sprint(rev), "--apply", "--force"); code != 0 {
		u.t.Errorf("rewind --force failed:\n%s", out)
	}
	after, _ = u.all("/c/0")
	u.same("by force", after, before[:20])
}

// conflicting runs "keelson rewind" repeatedly while another client writes the same keys. It returns how many runs were refused.
func (u *undo) conflicting(rev int64, before []*mvccpb.KeyValue) (refused int) {
	for range 20 {
		stop := make(chan struct{})
		done := make(chan error, 1)
		go func() {
			for i := 0; ; i++ {
				select {
				case <-stop:
					done <- nil
					return
				default:
				}
				if _, err := u.kv.Put(context.Background(), &pb.PutRequest{Key: fmt.Appendf(nil, "/c/%03d", i%20), Value: fmt.Append(nil, "somebody else's ", i)}); err != nil {
					done <- err
					return
				}
			}
		}()
		out, code := u.keelson("rewind", "--prefix=/c/0", "--to="+fmt.Sprint(rev), "--apply")
		close(stop)
		if err := <-done; err != nil {
			u.t.Fatal(err)
		}
		u.notOverwritten(out, before)
		if code == 0 {
			continue
		}
		if !strings.Contains(out, "conflict ") {
			u.t.Errorf("rewind failed without naming a key:\n%s", out)
		}
		if refused++; refused == 2 {
			break
		}
	}
	return refused
}

// notOverwritten uses "keelson history" to check that a rewind did not overwrite a concurrent change.
// If another client changed a key after the rewind had listed the keys, the rewind must have skipped that key.
func (u *undo) notOverwritten(out string, before []*mvccpb.KeyValue) {
	u.t.Helper()
	var prefix string
	var then, listed int64
	if _, err := fmt.Sscanf(out, "%s as of revision %d; the current revision is %d", &prefix, &then, &listed); err != nil {
		u.t.Fatalf("parse rewind's output: %v:\n%s", err, out)
	}
	changes, code := u.keelson("history", "/c/0", "-w=json", fmt.Sprint("--since=", listed))
	if code != 0 {
		u.t.Fatal(u.stderr)
	}
	taken := map[string]bool{}
	for text := range strings.Lines(changes) {
		var change struct {
			Key   string
			Value []byte `json:"value_base64"`
		}
		if err := json.Unmarshal([]byte(text), &change); err != nil {
			u.t.Fatalf("decode %q: %v", text, err)
		}
		if strings.HasPrefix(string(change.Value), "somebody else's ") {
			taken[change.Key] = true
			continue
		}
		i := slices.IndexFunc(before, func(kv *mvccpb.KeyValue) bool { return string(kv.Key) == change.Key })
		if i < 0 || !bytes.Equal(change.Value, before[i].Value) {
			u.t.Errorf("%s was changed to %q, and it was %v", change.Key, change.Value, before)
		}
		if taken[change.Key] {
			u.t.Errorf("%s was changed back although it was changed after revision %d", change.Key, listed)
		}
	}
}

// history compares the output of "keelson history" with the changes made.
func (u *undo) history() {
	u.deleteAll("/h/")
	_, rev := u.all("/h/")
	u.must(u.kv.Put(u.t.Context(), &pb.PutRequest{Key: []byte("/h/a"), Value: []byte(`{"kind":"K","spec":{"a":1,"b":2}}`)}))
	u.must(u.kv.Put(u.t.Context(), &pb.PutRequest{Key: []byte("/h/a"), Value: []byte(`{"kind":"K","spec":{"a":1,"b":3}}`)}))
	u.must(u.kv.Put(u.t.Context(), &pb.PutRequest{Key: []byte("/h/b"), Value: []byte("k8s:enc:aescbc:v1:key1:\x01\x02")}))
	u.deleteAll("/h/")
	u.compact()
	since := fmt.Sprint("--since=", rev)
	out, code := u.keelson("history", "/h/", since)
	var got []string
	for text := range strings.Lines(out) {
		fields := strings.Fields(text)
		got = append(got, fields[0]+" "+strings.Join(fields[2:], " "))
	}
	want := fmt.Sprintf("%d created /h/a,%d changed /h/a,%d created /h/b,%d deleted /h/a,%d deleted /h/b", rev+1, rev+2, rev+3, rev+4, rev+4)
	if code != 0 || strings.Join(got, ",") != want {
		u.t.Errorf("%s\nwant %s", out, want)
	}
	out, code = u.keelson("history", "--diff", since, "/h/")
	for _, text := range []string{"@@ -1,4 +1,4 @@\n kind: K\n spec:\n   a: 1\n-  b: 2\n+  b: 3\n", "+# 25 bytes, encrypted by kube-apiserver (aescbc:v1:key1)\n", "@@ -1,4 +0,0 @@\n-kind: K\n"} {
		if code != 0 || !strings.Contains(out, text) {
			u.t.Errorf("%q is not in\n%s", text, out)
		}
	}
	if out, code = u.keelson("history", "--diff", "--since=1h", ""); code != 0 || !strings.Contains(out, "+  b: 3\n") {
		u.t.Errorf("the diff of all keys: exit code %d, output\n%s", code, out)
	}
	out, code = u.keelson("history", "/h/", "-w", "json", "--limit=2")
	if n := strings.Count(out, "\n"); code != 0 || n != 2 || !strings.Contains(out, `"op":"deleted"`) {
		u.t.Errorf("the last two are\n%s", out)
	}
	if out, code = u.keelson("history", "/h/a", "--exact", since, "-w=yaml", "--limit=1"); code != 0 || !strings.HasSuffix(out, "created  /h/a\nkind: K\nspec:\n  a: 1\n  b: 2\n---\n") {
		u.t.Errorf("the first is\n%s", out)
	}
	if _, code = u.keelson("history"); code != 2 {
		u.t.Errorf("without a prefix the exit code is %d", code)
	}
	if _, code = u.keelson("rewind", "--prefix=/h/", "--to=999999999"); code != 1 {
		u.t.Errorf("rewind to a future revision: exit code %d, want 1", code)
	}
}
