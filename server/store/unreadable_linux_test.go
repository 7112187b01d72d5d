package store_test

import (
	"context"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/nodetest"
)

// failReads makes the reads of a small open file fail with EIO. It points the file's descriptors at the test's own memory, whose
// lowest addresses are not mapped.
func failReads(t *testing.T, path string) (restore func()) {
	failing := nodetest.Must[*os.File](t)(os.Open("/proc/self/mem"))
	defer failing.Close()
	file := nodetest.Must[os.FileInfo](t)(os.Stat(path))
	saved := map[int]int{}
	for _, e := range nodetest.Must[[]os.DirEntry](t)(os.ReadDir("/proc/self/fd")) {
		if info, err := os.Stat("/proc/self/fd/" + e.Name()); err == nil && os.SameFile(info, file) {
			saved[nodetest.Must[int](t)(strconv.Atoi(e.Name()))] = -1
		}
	}
	replace := func(fd, with int) {
		if err := unix.Dup3(with, fd, unix.O_CLOEXEC); err != nil {
			t.Fatal(err)
		}
	}
	for fd := range saved {
		saved[fd] = nodetest.Must[int](t)(unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0))
		replace(fd, int(failing.Fd()))
	}
	return sync.OnceFunc(func() {
		for fd, original := range saved {
			replace(fd, original)
			unix.Close(original)
		}
	})
}

func TestUnreadableDatabase(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m := nodetest.NewMembers(t, 1)
		nodes, stops := m.Start(t)
		key := []byte("k")
		nodetest.Must[*pb.PutResponse](t)(pb.NewKVClient(nodes[0].Client(t)).Put(t.Context(), &pb.PutRequest{Key: key, Value: make([]byte, 20<<10)}))
		stops[0]() // empties the caches
		n, _ := m.StartOne(t, 0)
		nodetest.AwaitReady(t, n)
		conn := n.Client(t)
		get := func(ctx context.Context) error {
			_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: key})
			return err
		}
		reported := func(name condition.Name, text string) bool {
			o := nodetest.Must[*usagepb.OverviewResponse](t)(usagepb.NewUsageClient(conn).Overview(t.Context(), new(usagepb.OverviewRequest)))
			return slices.ContainsFunc(o.Conditions, func(c *usagepb.Condition) bool { return c.Name == string(name) && strings.Contains(c.Text, text) })
		}
		passes := func(check string) bool {
			response, err := (&http.Client{Transport: bubble.Transport(t)}).Get(m.Clients[0] + check)
			return err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK
		}

		restore := failReads(t, datadir.Database.In(m.Dir[0]))
		defer restore()
		if err := get(t.Context()); status.Code(err) != codes.Unavailable {
			t.Errorf("a read returned %v, want Unavailable", err)
		}
		if ready, live := passes("/readyz"), passes("/livez"); ready || !live {
			t.Errorf("ready = %v and live = %v, want only live", ready, live)
		}
		await.Until(t, "the real cause", func() bool { return reported(condition.StorageFailing, syscall.EIO.Error()) })
		if reported(condition.DamagedValue, "") {
			t.Error("an intact value counts as damaged")
		}

		restore()
		await.Until(t, "the end of the failure", func() bool { return passes("/readyz") && !reported(condition.StorageFailing, "") })
		await.Success(t, "a read", get)
	})
}
