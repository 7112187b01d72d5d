package snapshot

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	adopt "github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// stoppedEtcd is like filledEtcd, but it stops the server and returns the server's directory.
func stoppedEtcd(t *testing.T, seed uint64) (dir string, from int64) {
	t.Helper()
	dir = t.TempDir()
	s, from := filledIn(t, dir, seed)
	if err := s.Stop(); err != nil {
		t.Fatal(err)
	}
	return dir, from
}

// contents returns the names and contents of all files under dir.
func contents(t *testing.T, dir string) string {
	t.Helper()
	var b strings.Builder
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		content, err := os.ReadFile(path)
		fmt.Fprintf(&b, "%s %x\n", strings.TrimPrefix(path, dir), content)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return b.String()
}

// TestAdopt checks that Keelson adopts the data directory of a one-member etcd: it converts the data when it first starts there.
// Keelson must serve the data and keep etcd's files unchanged. Afterwards etcd must fail to start in that directory.
func TestAdopt(t *testing.T) {
	dir, from := stoppedEtcd(t, 71)
	aside := filepath.Join(dir, "data", "member.etcd")
	was := contents(t, filepath.Join(dir, "data", "member"))
	k := startBinary(t, "keelson", dir)
	again := t.TempDir()
	if err := os.CopyFS(filepath.Join(again, "data", "member"), os.DirFS(aside)); err != nil {
		t.Fatal(err)
	}
	if got := contents(t, aside); got != was {
		t.Error("etcd's files have changed")
	}
	checkSame(t, start(t, again), k, from)
	k.change(rand.New(rand.NewPCG(72, 72)), 20)
	rev, hash := k.revision(), k.hash(k.revision())
	if err := k.Stop(); err != nil {
		t.Fatal(err)
	}
	// A kill at the very end of the adoption leaves these files. The next start must remove them.
	work := filepath.Join(dir, "data", "adopting")
	if err := errors.Join(os.Mkdir(work, 0o700), os.WriteFile(work+".lock", nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	if err := k.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	if got, err := filepath.Glob(work + "*"); len(got) > 0 || err != nil {
		t.Errorf("unexpected files %q, %v", got, err)
	}
	if k.revision() != rev || k.hash(rev) != hash {
		t.Errorf("after a restart revision %d, %s; it was %d, %s", k.revision(), k.hash(rev), rev, hash)
	}
	if err := k.Stop(); err != nil {
		t.Fatal(err)
	}
	_, err := launch.Start(t.Context(), launch.Options{Binary: "etcd", Dir: dir})
	if err == nil {
		t.Fatal("etcd started in the adopted directory, want an error")
	}
	if log, _ := os.ReadFile(filepath.Join(dir, "server.log")); !bytes.Contains(log, []byte("failed to create snapshot directory")) {
		t.Errorf("etcd's log lacks the error about its snapshot directory: %s", log)
	}

}

// TestAdoptRestored adopts directories that etcdutl restored, for one member and for three.
func TestAdoptRestored(t *testing.T) {
	original, from := filledEtcd(t, 73)
	saved := original.save()
	checkSame(t, original, startBinary(t, "keelson", restore(t, saved)), from)
	const token = "--initial-cluster-token=restored"
	all := launch.PrepareCluster(t, 3, launch.Options{Flags: []string{token}})
	for _, m := range all {
		run(t, "etcdutl", append([]string{"snapshot", "restore", saved, "--bump-revision", "1000", "--mark-compacted"}, m.RestoreFlags()...)...)
	}
	dir, initial, own := all[0].Dir, "--initial-cluster="+all[0].InitialCluster, "--initial-advertise-peer-urls="+all[0].PeerURL
	checkRefused(t, dir, "they belong to member", "--name=m0", initial, own, "--initial-cluster-token=other")
	checkRefused(t, dir, "they belong to member", "--name=m1", initial, token, "--initial-advertise-peer-urls="+all[1].PeerURL)
	checkRefused(t, dir, "couldn't find local name", initial, own, token)
	members := startTogether(t, all...)
	e := start(t, restore(t, saved, "--bump-revision", "1000", "--mark-compacted"))
	for _, m := range members {
		m.awaitSameRevision(members[0])
		checkSame(t, e, m, e.revision())
	}
}

// checkRefused checks that Keelson refuses to start in a directory and leaves it unchanged.
func checkRefused(t *testing.T, dir, says string, flags ...string) {
	t.Helper()
	was := contents(t, filepath.Join(dir, "data"))
	args := append([]string{"--data-dir", filepath.Join(dir, "data"), "--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1", "--listen-peer-urls=http://127.0.0.1:0"}, flags...)
	out, err := exec.CommandContext(t.Context(), launch.Binary(t, "keelson"), args...).CombinedOutput()
	if exit := (*exec.ExitError)(nil); !errors.As(err, &exit) || !bytes.Contains(out, []byte(says)) {
		t.Errorf("%v, and the output lacks %q:\n%s", err, says, out)
	}
	if got := contents(t, filepath.Join(dir, "data")); got != was {
		t.Error("the directory has changed")
	}
}

// TestAdoptRefused checks that Keelson refuses an etcd directory that may lack acknowledged writes.
// Keelson must also refuse if it cannot move etcd's files aside.
func TestAdoptRefused(t *testing.T) {
	dir := t.TempDir()
	s := start(t, dir)
	s.change(rand.New(rand.NewPCG(74, 74)), 5)
	// Keelson must refuse while etcd is running. Pause etcd, so that its files do not change during the check.
	if err := s.Pause(); err != nil {
		t.Fatal(err)
	}
	checkRefused(t, dir, "the database is in use")
	if err := s.Kill(); err != nil {
		t.Fatal(err)
	}
	checkRefused(t, dir, "start etcd on it again and stop it with SIGTERM")
	if err := s.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	s.learner("http://127.0.0.1:1")
	if err := s.Stop(); err != nil {
		t.Fatal(err)
	}
	checkRefused(t, dir, "one of several members")

	// Keelson must refuse the directory of a removed member, because the cluster continued without that member.
	dir = t.TempDir()
	s = start(t, dir)
	list, err := s.MemberList(t.Context(), &pb.MemberListRequest{})
	if err != nil {
		t.Fatal(err)
	}
	url, other := "http://"+ports.Address(t), t.TempDir()
	self := list.Members[0]
	second := join(t, s, "second", url, other, fmt.Sprintf("%s=%s,second=%s", self.Name, self.PeerURLs[0], url))
	retryUntilHealthy(t, func() error {
		_, err := second.MemberRemove(t.Context(), &pb.MemberRemoveRequest{ID: self.ID})
		return err
	})
	<-s.Exited()
	if err := second.Stop(); err != nil {
		t.Fatal(err)
	}
	checkRefused(t, dir, "to a member that was removed")

	// Keelson must refuse a directory with a truncated WAL.
	dir, _ = stoppedEtcd(t, 75)
	files, err := filepath.Glob(filepath.Join(dir, "data", "member", "wal", "*.wal"))
	if err != nil || len(files) == 0 {
		t.Fatalf("WAL files: %q, error %v; want at least one", files, err)
	}
	for _, size := range []int64{5000, 0} {
		if err := os.Truncate(files[len(files)-1], size); err != nil {
			t.Fatal(err)
		}
		checkRefused(t, dir, map[int64]string{0: "not a complete write-ahead log", 5000: "the write-ahead log ends at"}[size])
	}

	dir, _ = stoppedEtcd(t, 75)
	wal := filepath.Join(dir, "data", "member", "wal")
	checkRefused(t, dir, "this is not possible with --wal-dir", "--wal-dir="+filepath.Join(t.TempDir(), "wal"))
	aside := filepath.Join(dir, "data", "member.etcd")
	if err := os.Mkdir(aside, 0o700); err != nil {
		t.Fatal(err)
	}
	checkRefused(t, dir, "move it away")
	if err := errors.Join(os.Remove(aside), os.Rename(wal, filepath.Join(dir, "wal"))); err != nil {
		t.Fatal(err)
	}
	checkRefused(t, dir, "there is no write-ahead log")

	// Move etcd's files aside without converting them. Keelson must refuse to start, rather than serve an empty store.
	if err := os.Rename(filepath.Join(dir, "data", "member"), aside); err != nil {
		t.Fatal(err)
	}
	checkRefused(t, dir, "the data converted from them is missing")
}

// retryUntilHealthy retries a membership change. etcd refuses it until the members have been connected for some seconds.
func retryUntilHealthy(t *testing.T, change func() error) {
	t.Helper()
	await.Success(t, "the membership change", func(context.Context) error { return change() })
}

// join adds a member to an etcd cluster and starts that member.
func join(t *testing.T, s *server, name, url, dir, initial string) *server {
	t.Helper()
	retryUntilHealthy(t, func() error {
		_, err := s.MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: []string{url}})
		return err
	})
	return connect(t, launch.Run(t, launch.Options{
		Binary: "etcd", Dir: dir, Name: name, PeerURL: url, InitialCluster: initial, Flags: []string{"--initial-cluster-state=existing"},
	}))
}

// TestAdoptKilled kills a server while it adopts etcd's directory. The next start must finish the adoption.
func TestAdoptKilled(t *testing.T) {
	rng := random(t)
	kept := filepath.Join(t.TempDir(), "kept")
	if err := os.Rename(filepath.Join(restore(t, largeSnapshot(t)), "data"), kept); err != nil {
		t.Fatal(err)
	}
	want := startCopy(t, kept).hash(0)
	dir := t.TempDir()
	data := filepath.Join(dir, "data")
	killed := launch.Prepare(t, launch.Options{Dir: dir})
	fresh := func() {
		t.Helper()
		if err := errors.Join(os.RemoveAll(data), os.CopyFS(data, os.DirFS(kept))); err != nil {
			t.Fatal(err)
		}
	}
	fresh()
	begun := time.Now()
	k := startBinary(t, "keelson", dir)
	takes := time.Since(begun)
	if err := k.Kill(); err != nil {
		t.Fatal(err)
	}
	taken := 0
	for range kills / 3 {
		fresh()
		for range 2 {
			if err := killed.Launch(); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Duration(rng.Int64N(int64(takes * 3 / 2))))
			killed.Kill()
		}
		if _, err := os.Stat(filepath.Join(data, "member", "snap", "db")); err != nil {
			taken++
		}
		k := startBinary(t, "keelson", dir)
		if got := k.hash(0); got != want {
			t.Errorf("%s, want %s", got, want)
		}
		if err := k.Kill(); err != nil {
			t.Fatal(err)
		}
		if left, err := filepath.Glob(filepath.Join(data, "*")); len(left) != 2 || err != nil {
			t.Errorf("unexpected files %q, %v", left, err)
		}
	}
	t.Logf("%d of %d had been taken over", taken, kills/3)
	// Simulate a kill after etcd's directory was moved aside, but before the new directory took its place.
	// A kill at a random time would miss that short moment.
	if err := errors.Join(os.Mkdir(filepath.Join(data, "adopting"), 0o700), os.Rename(filepath.Join(data, "member"), filepath.Join(data, "adopting", "member"))); err != nil {
		t.Fatal(err)
	}
	if got := startBinary(t, "keelson", dir).hash(0); got != want {
		t.Errorf("%s, want %s", got, want)
	}
}

// intruder is a log handler that keeps dir from being removed. Once dir/member exists, each log call writes an extra file to dir,
// so that dir is not empty when the adoption tries to remove it.
type intruder struct {
	slog.Handler
	dir string
}

func (i intruder) Enabled(context.Context, slog.Level) bool { return true }

func (i intruder) Handle(context.Context, slog.Record) error {
	if _, err := os.Stat(filepath.Join(i.dir, "member")); err != nil {
		return nil
	}
	return os.WriteFile(filepath.Join(i.dir, "other"), nil, 0o600)
}

// TestAdoptCleanupFails checks that a finished adoption succeeds even if its work directory cannot be removed.
func TestAdoptCleanupFails(t *testing.T) {
	dir, _ := stoppedEtcd(t, 75)
	o := config.Default()
	o.DataDir = filepath.Join(dir, "data")
	o.EnsureDefaults()
	work := filepath.Join(o.DataDir, "adopting")
	if err := adopt.Adopt(t.Context(), &o, slog.New(intruder{slog.DiscardHandler, work})); err != nil {
		t.Error(err)
	}
	for _, path := range []string{filepath.Join(o.DataDir, "member", "keelson.db"), filepath.Join(work, "other")} {
		if _, err := os.Stat(path); err != nil {
			t.Error(err)
		}
	}
	startBinary(t, "keelson", dir)
}

// startCopy starts an etcd on a copy of a data directory.
func startCopy(t *testing.T, data string) *server {
	t.Helper()
	dir := t.TempDir()
	if err := os.CopyFS(filepath.Join(dir, "data"), os.DirFS(data)); err != nil {
		t.Fatal(err)
	}
	return start(t, dir)
}
