package standby

import (
	"context"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// spoolingFeed returns a feed without a watch, whose queue in memory holds one response.
func spoolingFeed(t *testing.T, dir string) *feed {
	file, err := newScratch(dir)
	if err != nil {
		t.Fatal(err)
	}
	f := &feed{spool: spool{to: file}, received: make(chan *pb.WatchResponse, 1)}
	t.Cleanup(f.spool.close)
	return f
}

// The watch must not wait while the spool is applied, because the source would compact its changes.
func TestSpoolGrowsUntilItsReaderHasCaughtUp(t *testing.T) {
	f := spoolingFeed(t, t.TempDir())
	impatient, cancel := context.WithCancel(t.Context())
	cancel()
	var delivered, read int64
	deliver := func() {
		delivered++
		if err := f.deliver(impatient, &pb.WatchResponse{WatchId: delivered}); err != nil {
			t.Fatalf("response %d: %v", delivered, err)
		}
	}
	next := func() {
		read++
		if r, err := f.next(t.Context()); r.GetWatchId() != read || err != nil {
			t.Fatalf("the feed returns %v and %v, want response %d", r, err, read)
		}
	}
	for range 50 {
		deliver()
		deliver()
		next()
	}
	if read = 0; !f.spool.rewind() {
		t.Fatal("the spool has closed before its end")
	}
	for !f.idle() {
		next()
	}
	if r, err := f.spool.next(); read != delivered || r != nil || err != nil || f.spool.rewind() {
		t.Fatalf("after %d of %d responses the spool returns %v and %v, or stays open", read, delivered, r, err)
	}
	if err := f.deliver(t.Context(), &pb.WatchResponse{WatchId: read + 1}); err != nil {
		t.Fatal(err)
	}
	next()
}

func TestSpoolLeavesRoomForTheStore(t *testing.T) {
	device := simdisk.New(t.TempDir(), 1)
	defer device.Close()
	f := spoolingFeed(t, device.Dir())
	if err := f.deliver(t.Context(), newWatch()); err != nil {
		t.Fatal(err)
	}
	device.SetFree(20 << 20)
	err := f.deliver(t.Context(), &pb.WatchResponse{CancelReason: strings.Repeat("v", 16<<20)})
	if err == nil || !strings.Contains(err.Error(), "has no room") || f.spooling() {
		t.Errorf("a spool that would fill the disk returns %v, or stays open", err)
	}
}
