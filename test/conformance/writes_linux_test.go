package conformance

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/launch"
)

// TestWriteCalls counts the server's write syscalls per put. A value that spans many pages must reach the disk in a few large writes.
// A storage library that writes page by page would still give right answers, but each put would be many times slower.
func TestWriteCalls(t *testing.T) {
	const (
		puts  = 21
		pages = 32
		// most is the limit of write calls per put. A put usually takes about 8 calls:
		// for the disk, for the response, for flow control, and to wake up the Go runtime.
		most = pages
	)
	p := start(t, launch.Binary(t, *server), nil)
	kv := pb.NewKVClient(p.conn)
	var calls []int64
	for i := range puts {
		before := writeCalls(t, p.Pid())
		if _, err := kv.Put(t.Context(), &pb.PutRequest{Key: fmt.Append(nil, i), Value: make([]byte, pages<<12)}); err != nil {
			t.Fatal(err)
		}
		calls = append(calls, writeCalls(t, p.Pid())-before)
	}
	slices.Sort(calls)
	if median := calls[puts/2]; median < 1 || median > most {
		t.Errorf("a put of %d pages takes %d write calls, want 1 to %d; all puts, sorted: %d", pages, median, most, calls)
	}
}

// writeCalls returns how many write calls a process has made.
func writeCalls(t *testing.T, pid int) (calls int64) {
	t.Helper()
	counters, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", pid))
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(counters)) {
		if n, _ := fmt.Sscanf(line, "syscw: %d", &calls); n == 1 {
			return calls
		}
	}
	t.Fatalf("no syscw in %q", counters)
	return 0
}
