package store_test

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/nodetest"
)

const smallDiskBytes, largeValue = 48 << 20, 256 << 10

// smallDisk is a disk.Device that only limits the size of the files in a directory.
type smallDisk string

func (smallDisk) Opened(*os.File)   {}
func (smallDisk) Read(string) error { return nil }

func (d smallDisk) Room() (free, total int64) {
	free = smallDiskBytes
	_ = filepath.Walk(string(d), func(_ string, info fs.FileInfo, err error) error {
		if err == nil { // files come and go
			free -= info.Size()
		}
		return nil
	})
	return max(free, 0), smallDiskBytes
}

func (d smallDisk) Do(c disk.Call) error {
	if c.File == nil {
		return c.Run()
	}
	info, err := c.File.Stat()
	if err != nil {
		return err
	}
	growth := c.Offset + c.Size - info.Size()
	if growth > 0 {
		if free, _ := d.Room(); growth > free {
			return syscall.ENOSPC
		}
	}
	switch {
	case c.Kind == disk.Write:
		*c.Written, err = c.File.WriteAt(c.Data, c.Offset)
	case c.Kind == disk.Truncate, c.Kind == disk.Allocate && growth > 0:
		err = c.File.Truncate(c.Size)
	}
	return err
}

func onSmallDisks(t *testing.T, members int, flags ...string) pb.KVClient {
	return startOnSmallDisks(t, nodetest.NewMembers(t, members), flags...)
}

func startOnSmallDisks(t *testing.T, m nodetest.Members, flags ...string) pb.KVClient {
	var n *nodetest.Node
	for i, dir := range m.Dir {
		t.Cleanup(disk.Mount(dir, smallDisk(dir)))
		n, _ = m.StartOne(t, i, flags...)
	}
	nodetest.AwaitReady(t, n)
	return pb.NewKVClient(n.Client(t))
}

// overwrite writes 5 MB a second, in simulated time.
func overwrite(ctx context.Context, kv pb.KVClient) (revision int64, err error) {
	time.Sleep(50 * time.Millisecond)
	put, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: make([]byte, largeValue)})
	return put.GetHeader().GetRevision(), err
}

func overwriteAndCompact(t *testing.T, kv pb.KVClient) {
	for i := range smallDiskBytes / largeValue {
		revision, err := overwrite(t.Context(), kv)
		if err == nil && i%4 == 0 {
			_, err = kv.Compact(t.Context(), &pb.CompactionRequest{Revision: revision})
		}
		if err != nil {
			t.Fatalf("write %d: %v", i, err)
		}
	}
}

func TestKeptDataGiveWayToFreeDisk(t *testing.T) {
	slow.Test(t)
	bubble.Each(t, map[string]func(*testing.T){
		"retention": func(t *testing.T) { overwriteAndCompact(t, onSmallDisks(t, 1, "--history-retention=24h")) },
		"Raft log":  func(t *testing.T) { overwriteAndCompact(t, onSmallDisks(t, 2)) },
		"backup": func(t *testing.T) {
			place := filepath.Join(t.TempDir(), "place")
			kv := onSmallDisks(t, 1, "--backup-to="+place, "--backup-continuous=1s")
			nodetest.AwaitBackup(t, place, nodetest.Must[int64](t)(overwrite(t.Context(), kv)))
			back := disk.Mount(place, failingDisk{smallDisk(place)})
			defer back()
			overwriteAndCompact(t, kv)
			back()
			nodetest.AwaitBackup(t, place, nodetest.Must[int64](t)(overwrite(t.Context(), kv)))
		},
	})
}

type failingDisk struct{ smallDisk }

func (failingDisk) Do(disk.Call) error { return syscall.EIO }

// A store that has filled its disk with old versions takes the compaction of kube-apiserver, and then goes on.
func TestFullDiskTakesCompaction(t *testing.T) {
	slow.Test(t)
	single := func(t *testing.T, flags ...string) {
		kv := onSmallDisks(t, 1, flags...)
		fillDisk(t, kv)
		compactAndWrite(t, kv)
	}
	bubble.Each(t, map[string]func(*testing.T){
		"strict":  func(t *testing.T) { single(t) },
		"relaxed": func(t *testing.T) { single(t, "--sync=relaxed") },
		"the survivor of a pair": func(t *testing.T) {
			s := nodetest.NewSite(t, 2, "--witness="+t.TempDir())
			for _, dir := range s.Dir {
				t.Cleanup(disk.Mount(dir, smallDisk(dir)))
			}
			s.Found()
			time.Sleep(5 * time.Second)
			s.AwaitCondition(condition.NoFailover, 0, 0, 1)
			kv := pb.NewKVClient(nodetest.PlainConn(t, strings.TrimPrefix(s.Clients[0], "http://")))
			fillDisk(t, kv)
			s.AwaitCondition(condition.DiskFull, 1, 0)
			s.Stop(1)
			s.AwaitCondition(condition.OneDisk, 1, 0)
			compactAndWrite(t, kv)
		},
	})
}

func fillDisk(t *testing.T, kv pb.KVClient) {
	var err error
	for range 2 * smallDiskBytes / largeValue {
		_, err = overwrite(t.Context(), kv)
	}
	if !errors.Is(err, rpctypes.ErrGRPCNoSpace) {
		t.Fatalf("the last write: %v, want a full disk", err)
	}
}

func compactAndWrite(t *testing.T, kv pb.KVClient) {
	put := &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("compact_rev_key"), Value: []byte("1")}}
	txn, err := kv.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{{Request: put}}})
	if err == nil {
		_, err = kv.Compact(t.Context(), &pb.CompactionRequest{Revision: txn.Header.Revision})
	}
	if err != nil {
		t.Fatal(err)
	}
	await.Success(t, "a write", func(ctx context.Context) error {
		_, err := overwrite(ctx, kv)
		return err
	})
}

// Another program takes all free space. The Raft log's spare file makes room for the save that gives up the history.
func TestSpareFileGivesWay(t *testing.T) {
	t.Parallel()
	bubble.Test(t, func(t *testing.T) {
		m := nodetest.NewMembers(t, 1)
		kv := startOnSmallDisks(t, m, "--history-retention=24h")
		var revision int64
		write := func(ctx context.Context) (err error) {
			revision, err = overwrite(ctx, kv)
			return err
		}
		await.Success(t, "a spare file", func(ctx context.Context) error {
			_, err := os.Stat(filepath.Join(m.Dir[0], "member/raft/spare.seg.tmp"))
			return errors.Join(err, write(ctx))
		})
		nodetest.Must[*pb.CompactionResponse](t)(kv.Compact(t.Context(), &pb.CompactionRequest{Revision: revision, Physical: true}))
		free, _ := smallDisk(m.Dir[0]).Room()
		if err := os.WriteFile(filepath.Join(m.Dir[0], "other"), make([]byte, free), 0o600); err != nil {
			t.Fatal(err)
		}
		for range 8 {
			await.Success(t, "a write", write)
			time.Sleep(10 * time.Second)
		}
	})
}
