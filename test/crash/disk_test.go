package crash

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"
)

// namespaceEnv holds the name of the test that runs in a private mount namespace.
const namespaceEnv = "KEELSON_CRASH_NAMESPACE"

// ownMounts reruns the calling test in a child process with a private mount namespace. This needs root or user namespaces.
// ownMounts returns true in the child. In the parent it returns false, and the caller must skip the rest of the test.
func ownMounts(t *testing.T) bool {
	t.Helper()
	if os.Getenv(namespaceEnv) == t.Name() {
		if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""); err != nil {
			t.Fatalf("make the mounts private: %v", err)
		}
		return true
	}
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$", "-test.v", "-test.timeout=10m", "-server="+*serverName)
	cmd.Env = append(os.Environ(), namespaceEnv+"="+t.Name())
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNS, Pdeathsig: syscall.SIGKILL}
	if os.Geteuid() != 0 {
		cmd.SysProcAttr.Cloneflags |= syscall.CLONE_NEWUSER
		cmd.SysProcAttr.UidMappings = []syscall.SysProcIDMap{{ContainerID: 0, HostID: os.Getuid(), Size: 1}}
		cmd.SysProcAttr.GidMappings = []syscall.SysProcIDMap{{ContainerID: 0, HostID: os.Getgid(), Size: 1}}
	}
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("with mounts of its own, for which root or user namespaces are needed: %v\n%s", err, out)
	}
	return false
}

// mountDisk mounts a small tmpfs and returns its path.
func mountDisk(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size=16m"); err != nil {
		t.Fatalf("mount a tmpfs: %v", err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(dir, unix.MNT_DETACH); err != nil {
			t.Error(err)
		}
	})
	return dir
}

// fill writes a file that uses up all free space.
func fill(t *testing.T, path string) {
	t.Helper()
	f, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	for size := 1 << 16; size > 0; {
		if _, err := f.Write(make([]byte, size)); err != nil {
			size /= 2
		}
	}
}

// filler runs several concurrent writers that put values. It records each put that the server acknowledges.
type filler struct {
	client *clientv3.Client
	acked  []map[string]int64 // per writer: the revision of each key's put
	tried  int
}

// fillUp puts values until the server refuses even the smallest value.
// Each writer halves its value size after an error, because a smaller value may still fit.
func (f *filler) fillUp(ctx context.Context, most int) error {
	var g errgroup.Group
	f.tried++
	for w := range f.acked {
		g.Go(func() error {
			size := 4096
			for i := range most {
				key := fmt.Sprintf("%d/%d/%d/%d", f.tried, w, i, size)
				resp, err := f.client.Put(ctx, key, valueOf(key))
				switch {
				case err == nil:
					f.acked[w][key] = resp.Header.Revision
				case size == 1:
					return nil
				default:
					size /= 2
				}
			}
			return fmt.Errorf("%d puts succeeded on a full disk", most)
		})
	}
	return g.Wait()
}

// valueOf returns the key followed by padding. The key's last path element gives the length of the padding.
func valueOf(key string) string {
	size, err := strconv.Atoi(key[strings.LastIndexByte(key, '/')+1:])
	if err != nil {
		panic(err)
	}
	return key + strings.Repeat(".", size)
}

// check verifies that every acknowledged put exists and that every value is intact.
func (f *filler) check(ctx context.Context, opts ...clientv3.OpOption) error {
	resp, err := f.client.Get(ctx, "\x00", append(opts, clientv3.WithFromKey())...)
	if err != nil {
		return err
	}
	found := map[string]int64{}
	for _, p := range resp.Kvs {
		if string(p.Value) != valueOf(string(p.Key)) {
			return fmt.Errorf("the value of %s is not what was put", p.Key)
		}
		found[string(p.Key)] = p.ModRevision
	}
	for _, acked := range f.acked {
		for key, rev := range acked {
			if found[key] != rev {
				return fmt.Errorf("%s was put at revision %d and is there with %d", key, rev, found[key])
			}
		}
	}
	return nil
}

// awaitHealth polls a health endpoint until it returns the wanted status.
func awaitHealth(ctx context.Context, srv *server, path string, want int) error {
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()
	again := time.NewTicker(50 * time.Millisecond)
	defer again.Stop()
	last := "none"
	for {
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+srv.Endpoint+path, nil)
		if err != nil {
			return err
		}
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return fmt.Errorf("want %d of %s, the last answer was %s: %w", want, path, last, err)
		}
		body, err := io.ReadAll(resp.Body)
		resp.Body.Close()
		if err != nil || resp.StatusCode == want {
			return err
		}
		last = fmt.Sprintf("%d %s", resp.StatusCode, body)
		select {
		case <-again.C:
		case <-ctx.Done():
			return fmt.Errorf("want %d of %s, the last answer was %s", want, path, last)
		}
	}
}

// awaitPut retries a put until it succeeds.
func awaitPut(ctx context.Context, client *clientv3.Client, key string) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()
	again := time.NewTicker(50 * time.Millisecond)
	defer again.Stop()
	for {
		resp, err := client.Put(ctx, key, valueOf(key))
		if err == nil {
			return resp.Header.Revision, nil
		}
		select {
		case <-again.C:
		case <-ctx.Done():
			return 0, errors.Join(errors.New("the server still refuses writes"), err)
		}
	}
}

// TestFullDisk checks that the server still serves reads on a full disk, and accepts writes again when space is freed.
// It fills and frees the disk twice. Then it kills the server on a full disk, and checks that no acknowledged write is lost.
func TestFullDisk(t *testing.T) {
	if !ownMounts(t) {
		return
	}
	disk := mountDisk(t)
	srv := newServer(t, disk)
	if err := srv.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	client, err := newClient(srv.Endpoint)
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	f := &filler{client: client}
	for range 8 {
		f.acked = append(f.acked, map[string]int64{})
	}
	ballast := filepath.Join(disk, "ballast")
	for round := range 2 {
		if err := awaitHealth(t.Context(), srv, "/health", http.StatusOK); err != nil {
			t.Fatal(err)
		}
		fill(t, ballast)
		if err := f.fillUp(t.Context(), 4000); err != nil {
			t.Fatal(err)
		}
		for path, want := range map[string]int{
			"/health": http.StatusServiceUnavailable, "/readyz": http.StatusServiceUnavailable, "/livez": http.StatusOK,
		} {
			if err := awaitHealth(t.Context(), srv, path, want); err != nil {
				t.Fatalf("with a full disk: %v", err)
			}
		}
		if err := errors.Join(f.check(t.Context()), f.check(t.Context(), clientv3.WithSerializable())); err != nil {
			t.Fatalf("with a full disk: %v", err)
		}
		if err := os.Remove(ballast); err != nil {
			t.Fatal(err)
		}
		key := fmt.Sprintf("after/%d/4096", round)
		rev, err := awaitPut(t.Context(), client, key)
		if err != nil {
			t.Fatalf("with room again: %v", err)
		}
		f.acked[0][key] = rev
	}
	if err := awaitHealth(t.Context(), srv, "/health", http.StatusOK); err != nil {
		t.Fatalf("with room again: %v", err)
	}
	fill(t, ballast)
	if err := f.fillUp(t.Context(), 4000); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(srv.Kill(), os.Remove(ballast)); err != nil {
		t.Fatal(err)
	}
	if err := checkStore(t.Context(), srv); err != nil {
		t.Fatal(err)
	}
	if err := srv.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := f.check(t.Context()); err != nil {
		t.Fatalf("killed with a full disk: %v", err)
	}
}

// TestReadOnlyDirectory checks that the server refuses to start on a read-only file system.
func TestReadOnlyDirectory(t *testing.T) {
	if !ownMounts(t) {
		return
	}
	disk := mountDisk(t)
	remount := func(flags uintptr) {
		t.Helper()
		if err := unix.Mount("", disk, "", unix.MS_REMOUNT|flags, ""); err != nil {
			t.Fatal(err)
		}
	}
	srv := newServer(t, disk)
	refuse := func(state string) {
		t.Helper()
		remount(unix.MS_RDONLY)
		if output := refused(t, srv); !strings.Contains(output, "read-only file system") || !strings.Contains(output, srv.DataDir) {
			t.Fatalf("with %s the server does not say that %s cannot be written; it says:\n%s", state, srv.DataDir, output)
		}
		remount(0)
	}
	refuse("no data directory")
	if err := srv.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	client, err := newClient(srv.Endpoint)
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	rev, err := awaitPut(t.Context(), client, "a/1")
	if err != nil {
		t.Fatal(err)
	}
	if err := srv.Kill(); err != nil {
		t.Fatal(err)
	}
	refuse("a store that was not closed")
	if err := srv.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	f := &filler{client: client, acked: []map[string]int64{{"a/1": rev}}}
	if err := f.check(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := srv.terminate(); err != nil {
		t.Fatal(err)
	}
	refuse("a store that was closed")
}
