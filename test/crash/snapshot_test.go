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
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
)

// snapshotKeys is the number of 100 kB values in TestFullDiskSnapshot.
const snapshotKeys = 60

// fillBut fills the disk, but leaves the given number of bytes free.
func fillBut(t *testing.T, path string, room int64) {
	t.Helper()
	fill(t, path)
	info, err := os.Stat(path)
	if err == nil {
		err = os.Truncate(path, max(info.Size()-room, 0))
	}
	if err != nil {
		t.Fatal(err)
	}
}

func saveSnapshot(ctx context.Context, client *clientv3.Client, path string) error {
	r, err := client.Snapshot(ctx)
	if err != nil {
		return err
	}
	b, err := io.ReadAll(r)
	if err = errors.Join(err, r.Close()); err != nil {
		return err
	}
	return os.WriteFile(path, b, 0o600)
}

// files lists the files under dir, except the file "ballast", which fills the disk.
func files(t *testing.T, dir string) (all []string) {
	t.Helper()
	err := filepath.WalkDir(dir, func(path string, d os.DirEntry, err error) error {
		if err == nil && !d.IsDir() && d.Name() != "ballast" {
			all = append(all, path)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return all
}

// stalledSnapshot asks for a snapshot, and reads it only once the server has given up.
func stalledSnapshot(t *testing.T, srv *server) error {
	conn, err := grpc.NewClient(strings.TrimPrefix(srv.Endpoint, "http://"), grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithStaticStreamWindowSize(64<<10))
	if err != nil {
		return err
	}
	defer conn.Close()
	failures := func() int {
		log, _ := os.ReadFile(srv.Log) // without the log, the wait only takes longer
		return strings.Count(string(log), "cannot make a database snapshot")
	}
	before := failures()
	stream, err := pb.NewMaintenanceClient(conn).Snapshot(t.Context(), &pb.SnapshotRequest{})
	for began := time.Now(); failures() == before && time.Since(began) < waitTimeout; {
		time.Sleep(20 * time.Millisecond)
	}
	for err == nil {
		_, err = stream.Recv()
	}
	return err
}

// TestFullDiskSnapshot saves and restores snapshots on a full disk. Only a slow client needs that disk.
// Each attempt must fail with a clear error and leave no files.
// The server must keep serving. With free space, saving and restoring must succeed, even if the data directory is a mount point.
func TestFullDiskSnapshot(t *testing.T) {
	if !ownMounts(t) {
		return
	}
	disk := mountDisk(t)
	ballast := filepath.Join(disk, "ballast")
	srv := newServer(t, t.TempDir(), "--snapshot-dir="+filepath.Join(disk, "snapshots"))
	if err := srv.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	client, err := newClient(srv.Endpoint)
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	for i := range snapshotKeys {
		if _, err := client.Put(t.Context(), fmt.Sprint("key", i), strings.Repeat(fmt.Sprint(i%10), 100_000)); err != nil {
			t.Fatal(err)
		}
	}
	saved := filepath.Join(t.TempDir(), "saved")
	for _, room := range []int64{0, 1 << 20} {
		fillBut(t, ballast, room)
		err := stalledSnapshot(t, srv)
		if status.Code(err) != codes.ResourceExhausted || !strings.Contains(err.Error(), "no space left on device") {
			t.Errorf("snapshot with %d bytes free: %v, want ResourceExhausted for lack of space", room, err)
		}
		if left := files(t, disk); len(left) > 0 {
			t.Errorf("with %d bytes: there is %q left", room, left)
		}
		if _, err := client.Put(t.Context(), "key0", fmt.Sprint(room)); err != nil {
			t.Errorf("with %d bytes for snapshots: %v", room, err)
		}
		if err := awaitHealth(t.Context(), srv, "/health", http.StatusOK); err != nil {
			t.Errorf("with %d bytes for snapshots: %v", room, err)
		}
	}
	if err := errors.Join(os.Remove(ballast), saveSnapshot(t.Context(), client, saved)); err != nil {
		t.Fatal(err)
	}
	restore := func(data string) ([]byte, error) {
		return exec.CommandContext(t.Context(), srv.Binary, "snapshot", "restore", saved, "--data-dir", data).CombinedOutput()
	}
	data := filepath.Join(disk, "restored")
	for _, room := range []int64{0, 64 << 10, 1 << 20, 5 << 20, 5<<20 + 512<<10} {
		fillBut(t, ballast, room)
		out, err := restore(data)
		if err == nil || !strings.Contains(string(out), "disk is full") && !strings.Contains(string(out), "no space left") {
			t.Errorf("restore with %d bytes free: error %v, output %s, want a failure for lack of space", room, err, out)
		}
		left, err := os.ReadDir(disk)
		if err != nil || len(left) != 2 { // the file that fills the disk, and the directory for snapshots
			t.Errorf("after a restore with %d bytes free the disk has %v (error %v), want only ballast and snapshots", room, left, err)
		}
	}
	if err := os.Remove(ballast); err != nil {
		t.Fatal(err)
	}
	for _, data := range []string{data, mountDisk(t)} {
		if out, err := restore(data); err != nil {
			t.Fatalf("with room again, to %s: %v, %s", data, err, out)
		}
		out, err := exec.CommandContext(t.Context(), srv.Binary, "check", "--data-dir", data).CombinedOutput()
		if err != nil || !strings.Contains(string(out), fmt.Sprintf(" %d keys", snapshotKeys)) {
			t.Errorf("keelson check of %s: error %v, output %s, want all keys of the snapshot", data, err, out)
		}
	}
}
