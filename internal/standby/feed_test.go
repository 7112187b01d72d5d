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
	f := newFeed(file, 1, 1)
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
	// Under steady writes a response arrives during each commit. It must not keep the spool open.
	if err := f.deliver(t.Context(), &pb.WatchResponse{WatchId: delivered + 1}); err != nil {
		t.Fatal(err)
	}
	if !f.idle() || !f.spooling() {
		t.Error("the spool would close before its last responses are committed")
	}
	if next(); read != delivered+1 || f.spooling() {
		t.Errorf("the spool stays open, or the feed has returned %d of %d responses", read, delivered+1)
	}
}

func TestSpoolLeavesRoomForTheStore(t *testing.T) {
	device := simdisk.New(t.TempDir(), 1)
	defer device.Close()
	f := spoolingFeed(t, device.Dir())
	if err := f.deliver(t.Context(), &pb.WatchResponse{Created: true}); err != nil {
		t.Fatal(err)
	}
	device.SetFree(20 << 20)
	err := f.deliver(t.Context(), &pb.WatchResponse{CancelReason: strings.Repeat("v", 16<<20)})
	if err == nil || !strings.Contains(err.Error(), "has no space") || f.spooling() {
		t.Errorf("a spool that would fill the disk returns %v, or stays open", err)
	}
}
