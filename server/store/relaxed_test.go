package store_test

import (
	"context"
	"errors"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/testlog"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// board is a server with --sync=relaxed on a simulated disk.
type board struct {
	*nt.Node
	t     *testing.T
	disk  *simdisk.Disk
	flags []string
	stop  func() error
}

func startBoard(t *testing.T, dir string, flags ...string) *board {
	b := &board{t: t, disk: simdisk.New(dir, 1), flags: flags}
	t.Cleanup(b.disk.Close)
	b.start()
	return b
}

func (b *board) start() {
	s := nt.Begin(b.t, b.options())
	b.Node, b.stop = s.Ready(b.t), s.Stop
}

func (b *board) options() config.Options {
	o, _, err := config.Load(config.Input{Machine: bubble.Machine(b.t), Args: append([]string{
		"--sync=relaxed", "--data-dir=" + b.disk.Dir(), "--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1",
	}, b.flags...)})
	assert.OK(b.t, err)
	return o
}

func (b *board) wantStrictUntil(want string) {
	b.t.Helper()
	if m := overviewOf(b.t, b.Client(b.t)).SyncMode; m.StrictUntil != want || (m.IntervalMs > 0) != (want == "") {
		b.t.Errorf("the mode is {%v}, want strict_until %q", m, want)
	}
}

func TestStartOnFullDiskIsReportedAsStrict(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		b := startBoard(t, t.TempDir())
		assert.OK(t, b.stop())
		b.disk.OnOp(func(op disk.Op) error {
			if op.Kind == disk.Write && strings.HasSuffix(op.Path, "db-journal") {
				return syscall.ENOSPC
			}
			return nil
		})
		b.start()
		b.wantStrictUntil("the database can be written")
		b.disk.OnOp(nil)
		time.Sleep(time.Minute)
		b.wantStrictUntil("")
	})
}

// The start after a crash waits for a full disk. If the Raft log fails for good meanwhile, no room helps, and only an exit leads on.
func TestStartOnFullDiskServesOrExits(t *testing.T) {
	slow.Test(t)
	failed := 0
	for lucky := range 10 {
		bubble.Test(t, func(t *testing.T) {
			if log := startOnFlickeringDisk(t, lucky); log.Has("the Raft log failed") == nil {
				failed++
			}
		})
	}
	if failed == 0 {
		t.Error("no start has met a Raft log that fails for good")
	}
}

// startOnFlickeringDisk starts a board after a power cut. For a while the database is full. The Raft log gets a few
// lucky writes once the start has begun to wait, and is then full too.
func startOnFlickeringDisk(t *testing.T, lucky int) *testlog.Log {
	b, dir := startBoard(t, t.TempDir()), t.TempDir()
	nt.Must[any](t)(b.Data.Do(t.Context(), &pb.PutRequest{Key: []byte("only in the Raft log")}, 0))
	synctest.Wait()
	b.disk.Image(simdisk.PowerCut, dir)
	assert.OK(t, b.stop())
	b.disk = simdisk.New(dir, 1)
	t.Cleanup(b.disk.Close)
	var mu sync.Mutex
	began, left := time.Now(), lucky
	b.disk.OnOp(func(op disk.Op) error {
		mu.Lock()
		defer mu.Unlock()
		switch since := time.Since(began); {
		case op.Kind != disk.Write || since > 20*time.Second:
		case strings.Contains(op.Path, "keelson.db"):
			return syscall.ENOSPC
		case since == 0:
			if strings.HasSuffix(op.Path, "3.seg.tmp") { // the log opens, and then cannot make its next segment
				return syscall.ENOSPC
			}
		case left == 0:
			return syscall.ENOSPC
		default:
			left--
		}
		return nil
	})
	log := new(testlog.Log)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	n, err := nt.Open(ctx, b.options(), log.Logger())
	if err == nil {
		err = errors.Join(n.Run(ctx), n.Close())
	}
	if ctx.Err() != nil && log.Has("ready to serve") != nil {
		t.Errorf("%d lucky writes: the server has neither served nor exited. Its stop returned %v, and it logged:\n%s", lucky, err, log)
	}
	if ctx.Err() == nil && err == nil {
		t.Errorf("%d lucky writes: the server has exited without an error. It logged:\n%s", lucky, log)
	}
	return log
}
