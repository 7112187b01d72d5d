package deploy

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	kubeadmfiles "k8s.io/kubernetes/cmd/kubeadm/app/util/files"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/storage"
)

// The load is 1,500 puts a second, of 3 kB each. Keys are overwritten and compacted, so pages change all over the database.
const (
	writers  = 15
	putPause = 10 * time.Millisecond
	keysEach = 100
	warmPuts = 6000 // the number of puts before a test begins: enough for two truncations of the Raft log
)

// busy is a server under constant write load.
type busy struct {
	*launch.Server
	client *clientv3.Client
	stop   func() // ends the load

	mu   sync.Mutex
	puts map[int64][2]int // by revision: the writer's ID and the put's sequence number
	last int64            // the highest revision that was acknowledged
}

func pair(put [2]int) (key, value string) {
	return fmt.Sprintf("/%d/%d", put[0], put[1]%keysEach), strings.Repeat(fmt.Sprintf("%02d%08d", put[0], put[1]), 300)
}

func startBusy(t *testing.T) *busy {
	srv := storage.Run(t, launch.Options{Flags: []string{"--auto-compaction-retention=1s"}})
	b := &busy{Server: srv, puts: map[int64][2]int{}}
	var err error
	b.client, err = clientv3.New(clientv3.Config{Endpoints: []string{srv.URL()}, Logger: zap.NewNop()})
	assert.OK(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	b.stop = func() { cancel(); wg.Wait() }
	t.Cleanup(func() { b.stop(); b.client.Close() })
	for w := range writers {
		wg.Go(func() { b.write(ctx, t, w) })
	}
	assert.OK(t, await.Poll(ctx, "the load", func(context.Context) error {
		if n := b.acknowledged(); n < warmPuts && !t.Failed() {
			return fmt.Errorf("%d puts", n)
		}
		return nil
	}))
	return b
}

func (b *busy) write(ctx context.Context, t *testing.T, writer int) {
	pace := time.Tick(putPause)
	for i := 0; ctx.Err() == nil; i++ {
		<-pace
		put := [2]int{writer, i}
		key, value := pair(put)
		resp, err := b.client.Put(t.Context(), key, value)
		if err != nil {
			t.Error(err)
			return
		}
		b.mu.Lock()
		b.puts[resp.Header.Revision], b.last = put, max(b.last, resp.Header.Revision)
		b.mu.Unlock()
	}
}

func (b *busy) acknowledged() int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.last
}

// backUp copies the data directory and then stops the load. It returns the copy's directory and a revision that the copy must contain.
// If a file disappears during the copy, backUp starts again, as kubeadm does. So it does if a save began between the listing of the
// files and their copy. The copy then lacks that save's journal, and keelson check may refuse it, as the manual says.
func (b *busy) backUp(t *testing.T, copyDir func(from, to string) error) (dir string, revision int64) {
	defer b.stop()
	for {
		dir, revision = t.TempDir(), b.acknowledged()
		err := copyDir(b.DataDir, dir)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		assert.OK(t, err)
		if hasJournal(dir) || !hasJournal(b.DataDir) {
			return dir, revision
		}
	}
}

// hasJournal reports whether a save is unfinished. A server that has noticed a copy keeps the journal until the copy is over.
func hasJournal(dataDir string) bool {
	_, err := os.Stat(filepath.Join(dataDir, "member", "keelson.db-journal"))
	return err == nil
}

func keelson(t *testing.T, args ...string) {
	t.Helper()
	binary, err := storage.Binary()
	assert.OK(t, err)
	if out, err := exec.CommandContext(t.Context(), binary, args...).CombinedOutput(); err != nil {
		t.Fatalf("keelson %v: %v\n%s", args, err, out)
	}
}

// verify starts the stopped server and checks that no put is missing, up to the server's current revision.
// The server must have reached at least the given revision.
func (b *busy) verify(t *testing.T, least int64) {
	keelson(t, "check", "--data-dir", b.DataDir)
	assert.OK(t, b.Start(t.Context()))
	resp, err := b.client.Get(t.Context(), "/", clientv3.WithPrefix())
	assert.OK(t, err)
	want := map[string]string{}
	for revision := int64(2); revision <= resp.Header.Revision; revision++ {
		key, value := pair(b.puts[revision])
		want[key] = value
	}
	if resp.Header.Revision < least || len(resp.Kvs) != len(want) {
		t.Fatalf("%d keys at revision %d, want %d keys and at least revision %d", len(resp.Kvs), resp.Header.Revision, len(want), least)
	}
	for _, kv := range resp.Kvs {
		if string(kv.Value) != want[string(kv.Key)] {
			t.Fatalf("%s has a wrong value", kv.Key)
		}
	}
	_, err = b.client.Put(t.Context(), "new", "value")
	assert.OK(t, err)
}

// slowly returns a copy function that lists all files first, as rsync does.
// The function then copies the files in the given order, with pauses.
func slowly(order func([]string)) func(from, to string) error {
	return func(from, to string) error {
		var names []string
		err := fs.WalkDir(os.DirFS(from), ".", func(name string, d fs.DirEntry, err error) error {
			if err == nil && d.IsDir() {
				return os.MkdirAll(filepath.Join(to, name), 0o700)
			}
			names = append(names, name)
			return err
		})
		order(names)
		for _, name := range names {
			err = errors.Join(err, kubeadmfiles.CopyFile(filepath.Join(from, name), filepath.Join(to, name)))
			time.Sleep(300 * time.Millisecond) // give the server time to change the remaining files
		}
		return err
	}
}

// TestRollback checks that a copy of the data directory is a usable backup, even if the copy was taken under load.
// Like kubeadm, the test restores the copy while the server still runs.
func TestRollback(t *testing.T) {
	for name, copyDir := range map[string]func(from, to string) error{
		"kubeadm":        kubeadmfiles.CopyDir,
		"database first": slowly(slices.Sort),
		"database last":  slowly(slices.Reverse),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := startBusy(t)
			backup, revision := b.backUp(t, copyDir)
			assert.OK(t, os.RemoveAll(filepath.Join(b.DataDir, "member")))
			assert.OK(t, kubeadmfiles.CopyDir(backup, b.DataDir))
			assert.OK(t, b.Stop())
			b.verify(t, revision)
		})
	}
}

// TestRollbackIntoDataDir imitates older versions of kubeadm, whose rollback puts the backup into a subdirectory of the data directory.
// The server must ignore that subdirectory, as etcd does.
func TestRollbackIntoDataDir(t *testing.T) {
	t.Parallel()
	b := startBusy(t)
	backup, _ := b.backUp(t, kubeadmfiles.CopyDir)
	assert.OK(t, exec.Command("cp", "-r", backup, b.DataDir).Run())
	b.Kill()
	b.verify(t, b.acknowledged())
}

// TestCommandsAfterKill migrates a killed server's data to a new directory and to a snapshot. Both must have every acknowledged write.
func TestCommandsAfterKill(t *testing.T) {
	t.Parallel()
	b := startBusy(t)
	b.stop()
	b.Kill()
	killed, snapshot := filepath.Join(t.TempDir(), "killed"), filepath.Join(t.TempDir(), "snapshot")
	assert.OK(t, os.Rename(b.DataDir, killed))
	keelson(t, "migrate", "--from", "dir:"+killed, "--to", "dir:"+b.DataDir)
	b.verify(t, b.acknowledged())

	b.Kill()
	assert.OK(t, os.RemoveAll(b.DataDir))
	keelson(t, "migrate", "--from", "dir:"+killed, "--to", "snapshot:"+snapshot)
	keelson(t, append([]string{"snapshot", "restore", snapshot}, b.RestoreFlags()...)...)
	b.verify(t, b.acknowledged())
}
