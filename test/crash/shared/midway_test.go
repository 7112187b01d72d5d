package shared

import (
	"context"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/relay"
)

// TestStoppedMidway pauses a server while it holds a lock in Postgres. The lock must not block another server's writes for long.
// The pause comes while the server is sending a write that is too large to fit in the socket buffers.
// When the server resumes, it may report success only if its write was committed.
func TestStoppedMidway(t *testing.T) {
	db := pg.Run(t, pg.Options{})
	line := newValve(t, db.Address())
	var d deployment
	for _, address := range []string{line.Addr().String(), db.Address()} {
		p := launch.Run(t, launch.Options{Flags: []string{
			"--datastore=" + strings.Replace(db.URL(database), db.Address(), address, 1), "--max-request-bytes=100000000",
		}})
		d.servers = append(d.servers, p)
	}
	stopped, other := pb.NewKVClient(d.servers[0].Dial(t, launch.FailFast)), pb.NewKVClient(d.servers[1].Dial(t, launch.FailFast))
	put := func(c pb.KVClient, value string) error {
		ctx, cancel := context.WithTimeout(t.Context(), requestTimeout)
		defer cancel()
		_, err := c.Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: []byte(value)})
		return err
	}
	if err := put(stopped, "before"); err != nil {
		t.Fatal(err)
	}
	large := strings.Repeat("v", 50<<20)
	wrote := make(chan error, 1)
	go func() { wrote <- put(stopped, large) }()
	<-line.full
	if err := d.servers[0].Pause(); err != nil {
		t.Fatal(err)
	}
	close(line.open)
	const holding = `SELECT count(*) FROM pg_stat_activity a JOIN pg_locks l USING (pid)
		WHERE a.state = 'active' AND a.wait_event = 'ClientRead' AND l.locktype = 'transactionid' AND l.granted`
	if err := db.Await(t.Context(), holding, "1"); err != nil {
		t.Fatal(err)
	}
	began := time.Now()
	if err := put(other, "after"); err != nil {
		t.Errorf("a write by the other server: %v", err)
	}
	t.Logf("the other server has written %v later", time.Since(began).Round(time.Millisecond))
	if err := d.servers[0].Resume(); err != nil {
		t.Fatal(err)
	}
	err := <-wrote
	t.Logf("the write of the server that was stopped: %v", err)
	for i, c := range []pb.KVClient{stopped, other} {
		resp, rerr := c.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")}, grpc.MaxCallRecvMsgSize(2*len(large)))
		if rerr != nil {
			t.Fatal(rerr)
		}
		// The large write can succeed only if its server retries it, and a retry comes after the other server's write.
		// So the key must have the large value if and only if the large write succeeded.
		if kv := resp.Kvs[0]; (len(kv.Value) == len(large)) != (err == nil) || kv.Version != int64(2+len(kv.Value)/len(large)) {
			t.Errorf("server %d has a value of %d bytes, version %d", i, len(kv.Value), kv.Version)
		}
	}
}

// valve is a TCP proxy that stalls a connection after valveLimit bytes. To report the stall, it closes the channel valve.full.
// It forwards data again when the test closes the channel valve.open.
type valve struct {
	net.Listener
	full, open chan struct{}
}

func newValve(t *testing.T, to string) *valve {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	v := &valve{Listener: l, full: make(chan struct{}), open: make(chan struct{})}
	stall := sync.OnceFunc(func() {
		close(v.full)
		<-v.open
	})
	(&relay.Relay{Dial: relay.To(to), Before: func(_ context.Context, p relay.Piece) {
		if p.Reaches(valveLimit) {
			stall()
		}
	}}).Start(t, l)
	return v
}

// valveLimit is the number of bytes after which the proxy stalls a connection. Only the test's large write reaches this limit.
const valveLimit = 1 << 20
